"""This version opens the data of the clusters that releases have recovered."""

import json
import shutil
import sqlite3
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from tests.cli.invocation import vbcast
from tests.released.trees import unpack_earlier
from tests.stored.contents import NODES, create_seats, install_plugin, read_seats
from tests.stored.recovered_contents import (
    EXTERNAL,
    RECOVERED,
    VOTED,
    add_managers,
    install_book,
    read_all,
    read_book,
    run_instance,
    write_all,
)
from tests.stored.stored_case import Fixture, StoredCase
from tests.tiers import extended
from txvbcast.store.recovery_mark import MARK_NAME
from txvbcast.store.sqlite import dump, inspect
from txvbcast.wire.external_messages import Resumption, encode_state_message


def recovered_by(version: str) -> Fixture:
    return Fixture(RECOVERED / version, **json.loads((RECOVERED / version / "expected.json").read_text()))


class RecoveredCase(StoredCase):
    fixture = recovered_by("0.13.0")

    def add_managers(self, directory: Path) -> None:
        add_managers(directory, self.fixture.features)

    def start(self, *node_ids: int) -> None:
        install_book(self.cluster.directory)
        super().start(*node_ids)

    def write_and_compare(self, words: Iterable[str], word: str) -> list[str]:
        """Commit ``word``, check that every manager and instance has it after ``words``, and return them all."""
        expected = sorted([*words, word])
        write_all(self.ports, word)
        for name in EXTERNAL:
            self.assertEqual(run_instance(self.ports, name, word), "")
            self.assertEqual(sorted(read_book(self.cluster.directory / f"{name}.json")), expected)
        for node_id in NODES:
            self.assertEqual(read_all(self.ports, node_id), dict.fromkeys(("kv", "seats", "book"), expected))
        return expected


class OpeningTests(RecoveredCase):
    def test_directories_hold_what_the_fixture_claims(self) -> None:
        self.fixture.unpack(directory := Path(self.mktemp()).absolute())
        entries = list(dump(directory / "node1"))
        (jump,) = [entry.seq for entry in entries if entry.members and entry.members.min_revision]
        resumption = encode_state_message(Resumption())
        (resumed,) = [entry.seq for entry in entries if entry.flight and resumption in entry.flight.items]
        positions = {name: json.loads((directory / f"{name}.json").read_text())[0] for name in (*EXTERNAL, "old")}
        self.assertLess(positions["mail"], jump)
        self.assertLess(jump, min(resumed, positions["orders"], positions["old"]))
        record = json.loads((directory / "node1" / MARK_NAME).read_text())
        self.assertEqual((record["managers"]["book"], list(record["refused"])), (jump, ["orders"]))
        self.assertTrue(any(b"resumed" in path.read_bytes() for path in directory.glob("node1/states/*")))
        self.assertEqual(self.fixture.cluster["book"], ["first", "last", "replaced", "restored"])

    def test_restart_keeps_all_data_and_the_seqs(self) -> None:
        self.unpack_original()
        self.start(*NODES)
        self.wait_risen()
        self.write_and_compare(self.fixture.cluster["book"], "upgraded")
        self.assertEqual([entry for entry in self.new_members_entries() if entry.founding or entry.gap], [])
        vbcast("--node", self.cluster[1].api.address, "check-corruption")

    def test_restored_backup_has_all_data_and_refuses_an_instance_that_has_more(self) -> None:
        self.restore(self.fixture.backup_bytes())
        self.fixture.unpack(old := Path(self.mktemp()).absolute())
        shutil.copy(old / "orders.json", self.cluster.directory)  # it predates the backup
        self.start(*NODES)
        self.wait_risen()
        self.write_and_compare(self.fixture.backup["book"], "again")
        shutil.copy(old / "book1.json", self.cluster.directory / "later.json")
        self.assertIn("a recovery has skipped", run_instance(self.ports, "orders", "none", "later"))

    @extended
    def test_sql_database_in_a_new_gap_stops_its_node_at_every_start_until_it_is_emptied(self) -> None:
        self.unpack_copy()
        directory, node = self.cluster.directory, self.cluster[3]
        with closing(sqlite3.connect(directory / "seats3.db")) as database, database:
            database.execute("INSERT INTO seats VALUES ('discarded', 'bob')")
            database.execute(
                "UPDATE txvbcast_position SET applied_seq = ?, seq = ?", (self.last_seq, self.last_seq + 1)
            )
        self.start(1, 2)
        for _ in range(2):
            self.start(3)
            self.cluster.wait("node 3 exits", lambda: node.process.poll() is not None)
            self.assertRegex(node.log.read_text(), "manager seats .* has skipped the seqs .* create its tables again")
            self.assertIn(["discarded", "bob"], read_seats(directory, 3))
            node.log.unlink()
        for path in directory.glob("seats3.db*"):
            path.unlink()
        create_seats(directory, 3)
        self.start(3)
        self.wait_risen()
        self.write_and_compare(self.fixture.cluster["book"], "emptied")


class GapTests(RecoveredCase):
    """The first recovery's gap is only in the snapshots. The second one's is also in the log of node 1."""

    fixture = recovered_by("0.14.0")

    def assert_instances_are_checked(self, old: Path) -> None:
        """Check that a new instance receives the voted transaction, and that a position in either gap is refused."""
        directory = self.cluster.directory
        self.assertEqual(run_instance(self.ports, VOTED, "yes", "new"), "")
        (directory / "first-gap.json").write_text("[1000000, []]")
        (directory / "second-gap.json").write_text((old / "old.json").read_text())
        for name in "first-gap", "second-gap":
            self.assertIn("a recovery has skipped", run_instance(self.ports, "orders", "none", name))

    def test_directories_hold_what_the_fixture_claims(self) -> None:
        self.fixture.unpack(directory := Path(self.mktemp()).absolute())
        entries = list(dump(directory / "node1"))
        (gap,) = [entry.members.gap for entry in entries if entry.members and entry.members.gap]
        positions = {name: json.loads((directory / f"{name}.json").read_text())[0] for name in (*EXTERNAL, "old")}
        order = [10**12, positions["mail"], gap.first, positions["old"], gap.last, positions["orders"]]
        self.assertEqual(order, sorted(order))
        self.assertLess(gap.last, inspect(directory / "node2")["begin"])
        labels = [label for entry in entries if entry.flight for label in entry.flight.labels]
        self.assertEqual([label.rm for label in labels if label.instances], [VOTED])
        self.assertTrue(any(b"former" in path.read_bytes() for path in directory.glob("node2/states/*")))

    def test_restart_keeps_all_data_and_both_gaps(self) -> None:
        self.unpack_original()
        self.start(*NODES)
        self.wait_risen()
        self.write_and_compare(self.fixture.cluster["book"], "restarted")
        self.assertEqual([entry for entry in self.new_members_entries() if entry.founding or entry.gap], [])
        self.assert_instances_are_checked(self.cluster.directory)
        vbcast("--node", self.cluster[1].api.address, "check-corruption")

    def test_restored_backup_has_all_data_and_both_gaps(self) -> None:
        self.restore(self.fixture.backup_bytes())
        self.fixture.unpack(old := Path(self.mktemp()).absolute())
        shutil.copy(old / "mail.json", self.cluster.directory)  # it lies between the gaps
        self.start(*NODES)
        self.wait_risen()
        self.write_and_compare(self.fixture.backup["book"], "again")
        self.assert_instances_are_checked(old)


@extended
class HeldTests(RecoveredCase):
    """Node 1 runs the last release with a hold at the fixture's level, and takes the writes."""

    def test_upgraded_nodes_keep_the_level_in_a_bootstrap_apply_the_writes_and_roll_back(self) -> None:
        install_plugin(released := Path(self.mktemp()).absolute())
        install_book(released)
        unpack_earlier(released)
        self.unpack_copy()
        holder = self.cluster[1]
        holder.program = released
        holder.config.write_text(f"{holder.config.read_text()}\nhold_level: {self.fixture.level}\n")
        self.start(*NODES)
        self.wait_risen((1,), self.fixture.level)
        self.wait("all serve", lambda: all((self.cluster[k].status() or {}).get("state") == "normal" for k in NODES))
        self.assertIn("remove hold_level on node 1", self.cluster[2].status()["level_wait"])
        self.assertTrue(any(entry.founding for entry in self.new_members_entries()))
        words = self.write_and_compare(self.fixture.cluster["book"], "upgraded")
        for node_id in 2, 3:
            self.cluster[node_id].stop()
            self.cluster[node_id].program = released
            self.start(node_id)
            self.wait_risen((node_id,), self.fixture.level)
        self.write_and_compare(words, "rolled-back")
        vbcast("--node", holder.api.address, "check-corruption")
