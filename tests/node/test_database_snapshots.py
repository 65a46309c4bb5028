"""Tests of dumping databases, of their initial rows, and of comparing them, in simulated clusters."""

from functools import partial

import attrs
from twisted.internet.defer import succeed
from twisted.internet.task import deferLater

from tests.node.database import Database, StreamingTable, Table
from tests.node.test_database_cluster import DatabaseCase, NodeWithStore, WorldWithStores
from txvbcast.config import ProtocolConfig, QueueConfig
from txvbcast.core.base.inputs import EntriesCorrupt, InitialRows
from txvbcast.core.base.membership_table import NEW_DISK
from txvbcast.core.queue.fetch_sources import SPARED_ENTRIES
from txvbcast.core.queue.new_disks import must_wait
from txvbcast.errors import Committed, StoreError
from txvbcast.node.formats.snapshot_format import Loaded
from txvbcast.node.managers import manager_snapshots
from txvbcast.node.managers.manager_snapshots import FAILURES_MAX
from txvbcast.node.snapshots.free_space import FreeSpace, InsufficientSpace
from txvbcast.node.snapshots.snapshotter import SNAPSHOT_RETRY_S
from txvbcast.sim.node import SimNode
from txvbcast.store.memory import Disk
from txvbcast.store.space import required_bytes
from txvbcast.wire.kv import put_payload
from txvbcast.wire.messages import ChangeMember, Fetch, MemberChange, Mode, Role

EVERY = 100_000


class DumpCase(DatabaseCase):
    config = ProtocolConfig(1, (), state_bytes=EVERY, queue=QueueConfig(max_bytes=1))
    table = StreamingTable

    def dumps(self, node=3):
        return self.databases[node].calls.count("snapshot")

    def snapshot(self, node=3):
        return self.driver(node).snapshotter.to_json()

    def grow_log(self, times=1):
        """Make snapshots fall due, with writes to the key-value store."""
        for _ in range(times):
            payload = put_payload(f"k{next(self.numbers)}", bytes(EVERY))
            self.assertIsInstance(self.outcome(self.driver(1).submit("kv", payload)), Committed)
            self.world.run(0.5)

    def fail_rewrite(self):
        """Make one rewrite of node 3 fail. No regular snapshot is due."""
        self.settle()
        self.databases[3].failing.add("snapshot")
        self.assertIsInstance(self.outcome(self.driver(3).rewrite_snapshot()), StoreError)
        self.databases[3].failing.clear()
        self.assertIn("snapshot failed", self.snapshot()["problem"])

    def restart_empty(self, node=3):
        """Restart a node with an empty database, and check that its own disk brings it back."""
        self.world.crash(node)
        self.databases[node] = Database()
        self.world.restart(node)
        self.settle()
        self.assertEqual(self.driver(node).snapshotter.receiver.incoming, None)
        self.assertEqual(self.databases[node].calls.count("restore"), 1)

    def replace_disk(self, node=3):
        if self.world.nodes[node].running:
            self.world.crash(node)
        self.world.change_disk(node, Disk(f"{NEW_DISK}second-{node}"))
        self.databases[node] = Database()
        self.world.restart(node)


class UnchangedDatabaseTests(DumpCase):
    def test_database_is_dumped_again_only_after_a_commit_or_a_restart(self):
        self.write(1)
        self.grow_log(4)
        self.assertEqual((self.dumps(), self.snapshot()["seq"]), (2, self.driver(3).applied))
        self.restart_empty()
        self.grow_log(3)
        self.assertEqual(self.dumps(), 1)

    def test_member_that_is_behind_receives_the_earlier_dump_after_merges(self):
        self.world.crash(3)
        self.write(1, mode=Mode.BROADCAST)
        self.grow_log(12)
        self.databases[3] = Database()
        self.world.restart(3)
        self.settle()
        self.assertEqual((self.dumps(1), self.dumps(2), len(self.databases[3].rows)), (2, 2, 1))

    def test_full_snapshot_dumps_an_unchanged_database(self):
        self.write(1)
        self.grow_log()
        self.driver(3).resource_managers._snapshots.has_discarded = True
        self.grow_log()
        self.assertEqual(self.dumps(), 3)
        self.restart_empty()


class UnchangedDatabaseWithoutStreamsTests(UnchangedDatabaseTests):
    table = Table


class StreamTests(DumpCase):
    def begin_dump(self, *nodes):
        self.write(1)
        for node in nodes:
            self.databases[node].held.add("read")
        self.grow_log()
        self.assertEqual([len(self.world.nodes[node].table.views) for node in nodes], [1] * len(nodes))

    def test_entries_and_votes_continue_while_all_nodes_dump_and_stay_out_of_the_dump(self):
        self.begin_dump(1, 2, 3)
        seq = self.driver(3).applied
        self.write(3, 5)
        self.assertIsInstance(self.put(3), Committed)
        for database in self.databases.values():
            database.release()
        self.until(lambda: self.snapshot()["seq"] == seq)
        self.restart_empty()
        self.assertEqual(len(self.databases[3].rows), 6)

    def test_failed_streams_lose_no_row_of_the_other_managers(self):
        for failures in (1, 2, FAILURES_MAX, FAILURES_MAX + 2):
            self.write(1)
            self.databases[3].failing.add("read")
            self.grow_log(failures)
            self.assertIn("read failed", self.snapshot()["problem"])
            self.assertEqual(self.world.nodes[3].table.views, [])
            self.databases[3].failing.clear()
            self.until(lambda: self.snapshot()["seq"] == self.driver(3).applied, SNAPSHOT_RETRY_S + 1)
            self.assertIsNone(self.snapshot()["problem"])
            self.restart_empty()

    def test_failed_stream_leaves_no_file(self):
        self.write(1)
        self.grow_log()
        files = set(self.world.disks[3].files)
        self.databases[3].failing.add("read")
        self.outcome(self.driver(1).submit("table", b"x" * (1 << 20)))
        self.world.run(2.0)
        self.assertIn("read failed", self.snapshot()["problem"])
        self.assertEqual(set(self.world.disks[3].files), files)

    def send_snapshot_to_node_3(self):
        """Cut node 3 off until the master has compacted the entries that it lacks, and let it catch up."""
        self.world.network.part({3}, {1, 2})
        self.write(1, 3, Mode.BROADCAST)
        self.grow_log(4)
        self.until(lambda: self.driver(1).view.log_begin > self.driver(3).view.tail)
        self.world.network.heal()
        self.settle()

    def test_received_snapshot_cancels_a_dump(self):
        self.begin_dump(3)
        self.send_snapshot_to_node_3()
        self.assertEqual((self.databases[3].calls.count("restore"), self.world.nodes[3].table.views), (1, []))

    def test_halt_closes_the_view(self):
        self.begin_dump(3)
        self.driver(3).halt()
        self.assertEqual(self.world.nodes[3].table.views, [])

    def test_view_that_opens_after_a_halt_is_closed(self):
        self.write(1)
        self.databases[3].held.add("snapshot")
        self.grow_log()
        self.driver(3).halt()
        self.databases[3].release()
        self.assertEqual((self.dumps(), self.world.nodes[3].table.views), (2, []))

    def test_rewrite_includes_a_stream_and_fails_with_it(self):
        self.write(1)
        self.settle()
        self.databases[3].failing.add("read")
        self.assertIsInstance(self.outcome(self.driver(3).rewrite_snapshot()), StoreError)
        self.databases[3].failing.clear()
        self.put(3)
        self.assertIsNone(self.outcome(self.driver(3).rewrite_snapshot()))
        self.restart_empty()

    def test_failure_is_forgotten_when_a_rewrite_that_does_not_fit_replaces_its_retry(self):
        self.write(1)
        self.fail_rewrite()
        self.patch(self.driver(3).snapshotter._storage.files, "measure", lambda done: done(FreeSpace(1 << 20, 1 << 20)))
        self.assertIsInstance(self.outcome(self.driver(3).rewrite_snapshot()), InsufficientSpace)
        made = self.snapshot()["made"]
        self.world.run(SNAPSHOT_RETRY_S + 1)
        self.assertEqual((self.snapshot()["problem"], self.snapshot()["made"]), (None, made))

    def test_failure_is_forgotten_when_a_received_snapshot_cancels_its_retry(self):
        self.write(1)
        self.fail_rewrite()
        self.databases[3].held.add("read")
        self.until(lambda: self.world.nodes[3].table.views, SNAPSHOT_RETRY_S + 1)
        self.send_snapshot_to_node_3()
        self.assertEqual((self.databases[3].calls.count("restore"), self.snapshot()["problem"]), (1, None))


class SpacingTests(DumpCase):
    def make_database(self, node):
        return attrs.evolve(super().make_database(node), rows=[b"x" * (5 * EVERY + EVERY // 2)])

    def test_next_dump_waits_until_the_log_has_grown_by_the_size_of_the_last(self):
        self.until(lambda: self.snapshot()["made"])
        self.write(1)
        self.grow_log(5)
        self.world.run(2 * SNAPSHOT_RETRY_S)
        self.assertEqual(self.dumps(), 1)
        self.grow_log()
        self.assertEqual(self.dumps(), 2)
        self.restart_empty()

    def test_failure_is_forgotten_when_its_retry_comes_too_soon(self):
        self.until(lambda: self.snapshot()["made"])
        self.write(1)
        self.fail_rewrite()
        self.put(3)
        self.world.run(SNAPSHOT_RETRY_S - 1)
        self.assertIn("snapshot failed", self.snapshot()["problem"])
        self.world.run(2.0)
        self.assertEqual((self.snapshot()["problem"], self.dumps()), (None, 2))

    def test_failure_that_needs_a_restart_is_not_forgotten(self):
        self.until(lambda: self.snapshot()["made"])
        self.write(1)
        self.patch(manager_snapshots, "UNSAVED_TRANSACTIONS_MAX", 0)
        self.patch(manager_snapshots, "is_scannable", lambda rows: False)
        self.fail_rewrite()
        self.world.run(SNAPSHOT_RETRY_S + 1)
        self.assertIn("until it is restarted", self.snapshot()["problem"])

    def test_required_disk_space_allows_for_the_log_between_two_dumps(self):
        self.until(lambda: self.snapshot()["made"])
        snapshotter, config = self.driver(3).snapshotter, self.driver(3).config
        required = self.world.nodes[3].assembled.disk_monitor.to_json()["required_bytes"]
        self.assertGreater(required - required_bytes(snapshotter.data_bytes, config), 5 * EVERY)

    def test_snapshots_of_the_other_managers_do_not_wait_while_the_database_is_unchanged(self):
        self.grow_log()
        self.assertEqual((self.dumps(), self.snapshot()["seq"]), (1, self.driver(3).applied))

    def test_witness_copies_each_dump_once(self):
        self.patch(WorldWithStores, "node_class", NodeOrWitness)
        change = ChangeMember(MemberChange.ADD, 4, "node4", "127.0.0.1:8404", Role.WITNESS)
        self.outcome(self.world.change_member(1, change))
        self.until(lambda: self.world.disks[4].state)
        self.write(1)  # later snapshots need a new dump, which is not due
        copy = self.world.disks[4].state
        for _ in range(3):
            self.grow_log()
            self.world.run(10.0)
        self.assertEqual(self.world.disks[4].state, copy)

    def test_replacing_corrupt_entries_does_not_wait(self):
        self.write(1)
        self.settle()
        last = self.driver(3).applied
        self.driver(3)._step(EntriesCorrupt(0, last))
        self.until(lambda: self.driver(3).view.log_begin == last)


class NodeOrWitness(NodeWithStore):
    def make_resource_managers(self, config):
        return (SimNode if config.witness else NodeWithStore).make_resource_managers(self, config)


class InitialRowsCase(DumpCase):
    config = ProtocolConfig(1, ())
    held = failing = frozenset()

    def make_database(self, node):
        database = super().make_database(node)
        return attrs.evolve(database, rows=[b"initial"], held=set(self.held), failing=set(self.failing))

    def join(self, node=4, role=Role.LEARNER):
        if role is not Role.WITNESS:
            self.databases[node] = Database()
        change = ChangeMember(MemberChange.ADD, node, f"node{node}", f"127.0.0.1:{8400 + node}", role)
        self.assertIsNone(self.outcome(self.world.change_member(1, change)))

    def lose_quorum_of_disks(self):
        for node in (2, 3):
            self.world.crash(node)
        self.until(lambda: not self.driver(1).view.master)
        for node in (2, 3):
            self.replace_disk(node)
        self.world.run(2.0)
        for node in (2, 3):
            self.driver(1).replace_member(node).addErrback(lambda _: None)


class InitialRowsTests(InitialRowsCase):
    def test_all_nodes_snapshot_at_the_same_seq_and_keep_their_log(self):
        self.until(lambda: all(self.snapshot(node)["made"] for node in self.databases))
        self.assertEqual({(self.snapshot(k)["seq"], self.driver(k).view.log_begin) for k in self.databases}, {(2, 0)})

    def test_new_and_rebuilt_members_and_an_emptied_database_get_the_rows(self):
        self.write(1)
        self.join()
        self.settle()
        self.replace_disk(2)
        self.settle()
        self.restart_empty(3)
        self.assertEqual(self.databases[4].rows, [b"initial", b"0"])

    def test_members_whose_disks_were_lost_with_the_quorum_get_the_rows(self):
        self.write(1)
        self.settle()
        self.lose_quorum_of_disks()
        self.settle()
        self.assertEqual(self.databases[3].rows, [b"initial", b"0"])

    def test_rebuilt_member_does_not_fetch_from_a_witness(self):
        self.patch(WorldWithStores, "node_class", NodeOrWitness)
        self.join(role=Role.WITNESS)
        self.write(1, SPARED_ENTRIES + 10, Mode.BROADCAST)
        self.settle()
        self.replace_disk(2)
        self.settle()
        self.assertEqual(self.databases[2].rows[0], b"initial")

    def test_node_snapshots_a_database_that_its_snapshot_lacks_after_a_restart(self):
        self.write(1, 3)
        self.settle()
        self.world.crash(3)
        self.world.disks[3].state = ""  # as an earlier version leaves it
        self.world.restart(3)
        self.until(lambda: self.snapshot()["made"])
        self.restart_empty()


class OutdatedDumpTests(InitialRowsCase):
    def test_restart_dumps_again_only_if_the_layout_has_changed(self):
        self.write(1, 2)
        for columns, dumps in (("payload", 1), ("payload, more", 2), ("payload, more", 2)):
            self.settle()
            self.world.crash(3)
            self.databases[3].columns = columns
            self.world.restart(3)
            self.settle()
            self.world.run(1.0)
            self.assertEqual((self.dumps(), self.driver(3).snapshotter.extra.initial_rows), (dumps, InitialRows.SAVED))

    def test_received_snapshot_without_the_database_is_followed_by_one_dump(self):
        self.until(lambda: self.snapshot()["made"])
        snapshotter = self.driver(3).snapshotter
        snapshotter._dumps.on_adopted(Loaded())
        snapshotter.extra.report()
        self.world.run(5.0)
        self.assertEqual(
            (self.dumps(), self.snapshot()["made"], snapshotter.extra.initial_rows), (2, 2, InitialRows.SAVED)
        )


class InitialRowsWithoutStreamsTests(InitialRowsTests):
    table = Table


class SlowFirstSnapshotTests(InitialRowsCase):
    table = Table

    def delay(self, node):
        is_snapshot = self.databases[node].calls[-1] == "snapshot"
        return deferLater(self.world.nodes[node].clock, 8.0) if is_snapshot else None

    def settle(self):
        self.until(lambda: not self.driver(1).is_starting)

    def test_no_write_waits_for_a_manager_without_streams(self):
        self.until(lambda: self.driver(1).view.master)
        self.write(1)
        self.assertEqual((self.dumps(1), self.snapshot(1)["seq"]), (1, 2))


class PendingFirstSnapshotTests(InitialRowsCase):
    held = frozenset({"read"})

    def test_new_member_waits_for_the_first_snapshot_but_writes_do_not(self):
        self.write(1)
        self.join()
        self.world.run(20.0)
        self.write(2)
        self.assertEqual(self.databases[4].calls, ["start"])
        for database in self.databases.values():
            database.release()
        self.settle()
        self.assertEqual(self.databases[4].rows, [b"initial", b"0", b"1"])

    def test_writes_do_not_wait_with_the_members_whose_disks_were_lost_with_the_quorum(self):
        self.lose_quorum_of_disks()
        self.until(lambda: self.driver(1).view.master)
        self.write(1)
        self.databases[1].release()
        self.settle()

    def test_candidates_voters_and_bootstrap_members_never_wait(self):
        self.join()
        self.world.run(2.0)
        replica = self.driver(1).replica
        journal, epoch = replica.journal, replica.journal.log_epoch
        waits = partial(must_wait, replica.context, journal)
        self.assertEqual([waits(peer, Fetch(epoch, epoch, 1, 2)) for peer in (2, 4)], [False, True])
        self.assertEqual([waits(4, Fetch(epoch + 1, epoch, 1, 2)), waits(4, Fetch(epoch, epoch, 3, 4))], [False] * 2)
        members = tuple(attrs.evolve(member, voter=True) for member in journal.table.members)
        journal.dispatched_table = attrs.evolve(journal.table, members=members)
        self.assertFalse(waits(4, Fetch(epoch, epoch, 1, 2)))


class FailedFirstSnapshotTests(InitialRowsCase):
    failing = frozenset({"snapshot"})

    def test_new_member_waits_until_an_attempt_succeeds(self):
        self.join()
        self.world.run(2 * SNAPSHOT_RETRY_S)
        self.assertEqual(self.databases[4].calls, ["start"])
        self.databases[1].failing.clear()
        self.databases[2].failing.clear()
        self.databases[3].failing.clear()
        self.settle()


class UnsupportedSnapshotTests(InitialRowsCase):
    table = Table
    failing = frozenset({"snapshot"})

    def test_nobody_waits_for_a_manager_without_streams_that_provides_no_snapshots(self):
        self.patch(Table, "snapshot", lambda table: succeed(b""))
        self.write(1)
        self.join()
        self.until(lambda: self.databases[4].rows == [b"0"])
        self.assertIs(self.driver(1).snapshotter.extra.initial_rows, InitialRows.NONE)

    def test_backup_does_not_warn_if_the_manager_provides_no_snapshots(self):
        self.patch(Table, "snapshot", lambda table: succeed(b""))
        wait = self.driver(1).database_guard.dump_waits.for_backup()
        self.until(wait.is_over)
        self.assertEqual(wait.warning(), "")

    def test_failed_dump_is_not_repeated_and_a_backup_warns_at_once_even_in_an_outage(self):
        self.stop_databases(1)
        self.world.run(SNAPSHOT_RETRY_S + 1)
        wait = self.driver(1).database_guard.dump_waits.for_backup()
        self.assertEqual((wait.is_over(), self.dumps(1), self.dumps(2)), (True, 1, 1))
        self.assertRegex(wait.warning(), "initial rows of resource manager table may be missing .*snapshot failed")
        self.assertIn("snapshot failed", self.snapshot(1)["problem"])


class ComparisonTests(DumpCase):
    def check(self):
        report = self.outcome(self.driver(1).check_corruption(5.0))
        self.assertEqual([node.table.views for node in self.world.nodes.values()], [[]] * 3)
        return report["result"], report["not_compared"]

    def test_equal_databases_agree_while_later_entries_are_applied(self):
        self.databases[3].held.add("compute")
        self.world.clock.post(0.5, self.driver(1).submit, "table", b"later")
        self.world.clock.post(1.0, lambda: self.assertEqual(self.databases[3].rows, [b"later"]))
        self.world.clock.post(1.5, self.databases[3].release)
        self.assertEqual(self.check(), ("ok", []))

    def test_difference_without_a_majority_is_undecided_and_stops_nobody(self):
        for node in (2, 3):
            self.databases[node].rows.append(b"stray%d" % node)
        self.assertEqual(self.check(), ("undecided", []))
        self.world.run(5.0)
        self.put(3)

    def test_database_with_other_columns_or_a_fault_is_named_and_changes_no_verdict(self):
        self.databases[3].rows.append(b"stray")
        for failing in ("checksum", "compute"):
            self.databases[3].failing = {failing}
            self.assertEqual(self.check(), ("ok", ["table"]))
        self.databases[3].failing, self.databases[3].columns = set(), "other"
        self.assertEqual(self.check(), ("ok", ["table"]))
        self.stop_databases(3)
        self.assertEqual(self.check(), ("ok", ["table"]))

    def test_later_check_cancels_an_unfinished_one(self):
        self.databases[3].held.add("compute")
        self.assertEqual(self.outcome(self.driver(1).check_corruption(1.0))["result"], "incomplete")
        self.databases[3].held.clear()
        self.assertEqual(self.check(), ("ok", []))
