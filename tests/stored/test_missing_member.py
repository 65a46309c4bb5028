"""A log below the lowest supported level takes no writes until every member has started or has been removed."""

import json
import shutil
from functools import partial
from typing import Final

from tests.cli.invocation import vbcast
from tests.stored.contents import NODES
from tests.stored.stored_case import StoredCase, fixture_of
from tests.tiers import extended, thorough
from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.wire.levels import GAP_LEVEL
from txvbcast.wire.messages import LEVEL

PRESENT: Final = (1, 2)
#: The end of the reason for the wait.
NAMING: Final = "upgrade and start, or remove, node 3"


class MissingMemberCase(StoredCase):
    """Base class for tests in which nodes 1 and 2 start without node 3."""

    def vbcast(self, *words: object) -> str:
        """Run a command against node 1, and return its output."""
        return vbcast("--node", self.cluster[1].api.address, *words).stdout

    def begin_wait(self) -> None:
        """Start nodes 1 and 2 after an upgrade, and wait until they have a master."""
        self.unpack_original()
        self.start(*PRESENT)

        def is_serving(node_id: int) -> bool:
            status = self.cluster[node_id].status()
            return status is not None and status["state"] == "normal" and status["quorum"]["ok"]

        self.wait("both nodes serve", lambda: all(map(is_serving, PRESENT)))

    def assert_writes_fail(self) -> None:
        def fails_with_the_reason(node_id: int, mode: str) -> bool:
            path = f"/v1/kv/app/meanwhile{node_id}?mode={mode}&timeout_ms=500"
            status, problem = self.ports.request(node_id, path, b"value", "PUT")
            self.assertEqual((status, problem["type"]), (503, "urn:txvbcast:error:no-quorum"))
            return NAMING in problem["detail"]  # during the handback, the reason is the lack of a master

        for node_id, mode in zip(PRESENT, ("broadcast", "2pc"), strict=True):
            self.wait("a failed write names the missing member", partial(fails_with_the_reason, node_id, mode))

    def assert_wait_is_reported(self) -> None:
        for node_id in PRESENT:
            self.assertEqual(self.cluster[node_id].status()["level"], self.fixture.level)
            checks = [("/readyz", False)] + [("/readyz", True), ("/health", True)] * ("etcd" in self.fixture.features)
            for path, etcd in checks:
                status, body = self.ports.request(node_id, path, etcd=etcd)
                self.assertEqual(status, 503, (path, etcd, body))
                self.assertIn(NAMING, str(body))
            self.assertIn(NAMING, self.cluster[node_id].log.read_text())
        self.assertEqual(self.diagnosis()["state"], "problem")

    def diagnosis(self) -> dict[str, str]:
        """Return the finding of ``vbcast doctor`` that names the missing member."""
        result = vbcast("--node", self.cluster[1].api.address, "--json", "doctor", standalone_mode=False)
        self.assertEqual(result.return_value, ExitCode.REFUSED)
        (finding,) = [each for each in json.loads(result.stdout)["findings"] if NAMING in each["detail"]]
        return finding

    def assert_recovered(self, node_ids: tuple[int, ...], level: int = LEVEL) -> None:
        """Check that these nodes have the stored data, and none of the failed writes, and that they take writes."""
        self.wait_risen(node_ids, level)
        self.assert_contents(self.fixture.cluster, node_ids)
        self.assert_writable(self.fixture.cluster, node_ids)
        self.assertEqual(self.ports.call(node_ids[0], "/v1/kv?prefix=app/meanwhile")["items"], [])
        self.assertEqual(json.loads(self.vbcast("--json", "check-corruption"))["result"], "ok")


class _WaitTests:
    def test_reads_and_backups_work_and_writes_wait_until_a_late_member_starts(self) -> None:
        self.begin_wait()
        self.assert_contents(self.fixture.cluster, PRESENT, submits=False)  # also with the users' tokens and passwords
        self.assert_writes_fail()
        self.assert_wait_is_reported()
        backup = self.cluster.directory / "backup"
        self.vbcast("backup", backup)
        self.start(3)
        self.assert_recovered(NODES)
        self.assertEqual([entry for entry in self.new_members_entries() if entry.founding], [])

        self.cluster.stop()
        self.restore(backup.read_bytes())
        self.start(*NODES)
        self.assert_recovered(NODES)

    def test_wait_ends_when_the_member_returns_with_an_empty_directory(self) -> None:
        self.begin_wait()
        self.assert_writes_fail()
        shutil.rmtree(self.cluster[3].data_dir)
        self.start(3)
        self.assert_recovered(NODES)


class _RemovalTests:
    def test_wait_ends_when_the_member_is_removed(self) -> None:
        self.begin_wait()
        self.assert_writes_fail()
        self.vbcast("members", "remove", 3)
        self.assert_recovered(PRESENT)

    def test_copies_bootstrap_without_a_wait_when_the_third_disk_is_declared_lost(self) -> None:
        self.unpack_copy()
        self.start(*PRESENT)

        def is_linked() -> bool:
            status = self.cluster[1].status()
            return status is not None and status["members"][1]["linked"]

        self.wait("nodes 1 and 2 are linked", is_linked)
        self.vbcast("members", "replace", 3)
        self.assert_recovered(PRESENT, GAP_LEVEL)  # a higher level needs the replacement, which may have a hold
        self.assertTrue(self.new_members_entries()[0].founding)


@thorough
class Level1Tests(_WaitTests, MissingMemberCase):
    fixture = fixture_of(1)

    def test_member_cannot_be_removed_but_a_forced_quorum_ends_the_wait(self) -> None:
        self.begin_wait()
        self.assert_writes_fail()
        self.assertIn("vbcast members force-quorum", self.diagnosis()["advice"])
        refusal = self.assertRaises(CommandError, self.cluster[1].api.send, "DELETE", "/v1/members/3")
        self.assertIn("force-quorum", str(refusal))
        self.cluster.stop_nodes()
        vbcast("members", "force-quorum", self.cluster[1].config, "--yes")
        self.start(1)
        self.assert_recovered((1,))


@thorough
class Level7Tests(_WaitTests, _RemovalTests, MissingMemberCase):
    fixture = fixture_of(7)


@thorough
class Level15Tests(_WaitTests, _RemovalTests, MissingMemberCase):
    fixture = fixture_of(15)


@extended
class Level17Tests(_WaitTests, _RemovalTests, MissingMemberCase):
    fixture = fixture_of(17)
