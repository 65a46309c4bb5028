"""Backups and new members get the initial state of a manager without a database, in simulated clusters."""

from twisted.internet.defer import Deferred
from twisted.logger import LogLevel

from tests.node.database import Database, StreamingTable, Table
from tests.node.dump_cases import TwoManagersCase
from tests.node.test_database_cluster import NodeWithStore, WorldWithStores
from tests.node.test_database_snapshots import DumpCase, InitialRowsCase, NodeOrWitness
from tests.node.test_snapshotter import Sum, Unlisted
from txvbcast.core.queue import catchup
from txvbcast.node.databases.extra_snapshots import ExtraSnapshots
from txvbcast.node.managers.manager_snapshots import FAILURES_MAX
from txvbcast.node.snapshots.snapshot_merge import DeltaMerger
from txvbcast.sim.node import ObservedResourceManagers
from txvbcast.wire.messages import Role, Standing


class IncrementalSum(Unlisted):
    value = saved = 0
    required_mode = Sum.required_mode
    prepare, commit, abort = Sum.prepare, Sum.commit, Sum.abort

    def changed_rows(self):
        """Use the value as the key, so that a row of another state would show."""
        saved, self.saved = self.saved, self.value
        return {} if saved == self.value else {f"{saved}": None, f"{self.value}": self.value}

    def restore_rows(self, rows, seq):
        self.saved = self.value = sum(rows.values())


class InitialStateCase(TwoManagersCase):
    """The founding nodes start with the value 1000, which no log entry has. No node runs a database."""

    without_table = frozenset({1, 2, 3, 4})
    manager = Sum
    config = DumpCase.config

    def setUp(self):
        self.sums, self.initial = {}, {1: 1000, 2: 1000, 3: 1000}
        super().setUp()

    def settle(self):
        self.until(self.world.quiet)

    def make_second(self, node):
        self.sums[node] = self.manager()
        self.sums[node].value = self.initial.pop(node, 0)
        return self.sums[node]

    def add(self):
        self.outcome(self.driver(1).submit("second", b"1"))
        self.settle()

    def add_witness(self):
        data_node = WorldWithStores.node_class

        class Node(data_node):
            def make_resource_managers(self, config):
                return (NodeOrWitness if config.witness else data_node).make_resource_managers(self, config)

        self.patch(WorldWithStores, "node_class", Node)
        self.join(role=Role.WITNESS)
        self.until(lambda: 4 in self.world.nodes and self.driver(4).view.is_normal)

    def caught_up(self, node):
        self.until(lambda: node in self.world.nodes and self.driver(node).view.is_normal)
        self.settle()
        return self.sums[node].value


class InitialStateTests(InitialStateCase):
    def test_new_and_rebuilt_members_get_the_initial_state(self):
        self.add()
        self.join()
        self.assertEqual(self.caught_up(4), 1001)
        self.replace_disk(2)
        self.assertEqual(self.caught_up(2), 1001)

    def test_members_whose_disks_were_lost_with_the_quorum_get_the_initial_state(self):
        self.add()
        self.lose_quorum_of_disks()
        self.assertEqual([self.caught_up(node) for node in (2, 3)], [1001, 1001])

    def test_snapshot_and_log_of_a_backup_have_the_initial_state(self):
        self.add()
        self.assertEqual(self.back_up(), "")
        self.restart()
        self.assertEqual(self.sums[3].value, 1001)

    def test_emptied_manager_gets_the_initial_state_from_the_first_snapshot(self):
        self.add()
        self.restart()
        self.assertEqual((self.sums[3].value, self.snapshot()["made"]), (1001, 0))

    def test_restart_keeps_and_saves_the_own_state_until_the_first_transaction(self):
        self.grow_log(4)
        self.assertGreater(self.driver(3).view.log_begin, 0)
        for value in (5, 7):
            for node in (1, 2, 3):
                self.initial[node] = value
                self.restart(node)
                self.assertEqual(self.sums[node].value, value)
        self.add()
        for _ in range(2):
            self.initial[3] = 9
            self.restart()
            self.assertEqual(self.sums[3].value, 8)
            self.grow_log()

    def test_member_that_has_received_the_state_does_not_keep_its_own(self):
        self.join()
        self.assertEqual(self.caught_up(4), 1000)
        for _ in range(2):
            self.restart(4)
            self.assertEqual(self.sums[4].value, 1000)
            self.assertEqual(self.back_up(4), "")

    def test_member_that_replaces_its_own_state_before_the_first_transaction_warns(self):
        self.join()
        self.caught_up(4)
        self.initial[4] = 5
        self.restart(4)
        self.assertEqual(self.sums[4].value, 1000)
        self.assertIn("replacing the state of resource manager second", self.logged())

    def test_member_whose_copy_changed_nothing_keeps_its_own_state_like_a_founder(self):
        self.initial[4] = 1000
        self.join()
        self.caught_up(4)
        for node in (1, 2, 3, 4):
            self.initial[node] = 5
            self.restart(node)
        self.add()
        self.assertEqual([each.value for each in self.sums.values()], [6] * 4)

    def test_member_that_starts_with_the_received_state_keeps_its_own_from_then_on(self):
        self.join()
        self.caught_up(4)
        for value in (1000, 5):
            self.initial[4] = value
            self.restart(4)
            self.assertEqual(self.sums[4].value, value)

    def test_outdated_snapshot_does_not_replace_the_own_state_after_a_transaction(self):
        patch = self.patch(ExtraSnapshots, "_wants_first_state", False)  # as if the nodes crashed before it
        for node in (1, 2, 3):
            self.initial[node] = 5
            self.restart(node)
        self.add()
        patch.restore()
        self.initial[3] = 5
        self.restart()
        self.assertEqual(self.sums[3].value, 6)
        self.restart()  # emptied, after a new snapshot
        self.assertEqual(self.sums[3].value, 6)

    def test_unused_manager_may_be_dropped_without_a_declaration(self):
        self.join()
        self.caught_up(4)
        self.has_second = self.declares = False
        for _ in range(2):
            for node in (3, 4):
                self.restart(node)
                self.assertEqual(self.driver(node).resource_managers.omitted, [])
                self.assertTrue(self.driver(node).view.is_normal)
            self.grow_log()

    def test_dropped_manager_is_omitted_from_its_first_transaction_on(self):
        self.has_second = self.declares = False
        self.restart()
        self.driver(1).submit("second", b"1")
        self.until(lambda: self.driver(3).resource_managers.omitted == ["second"])

    def test_snapshot_that_an_earlier_version_has_extended_replaces_the_own_state(self):
        patch = self.patch(self.driver(3).snapshotter.own_states, "rows", lambda seq: [])
        self.grow_log()
        patch.restore()
        self.restart()
        self.assertEqual(self.sums[3].value, 1000)

    def test_backup_of_a_witness_is_refused_until_it_has_a_snapshot(self):
        self.patch(catchup, "needs_snapshot", lambda *arguments: False)  # as for a founding member
        self.add_witness()
        self.assertRegex(self.back_up(4), "this witness lacks the initial rows of resource manager second")
        self.grow_log(2)
        self.until(lambda: self.snapshot(4)["seq"])
        self.assertEqual(self.back_up(4), "")

    def test_node_does_not_tell_its_peers_that_it_has_a_database(self):
        self.assertFalse(self.driver(3).peers.identity().has_database)

    def test_backup_prefers_the_node_to_a_witness(self):
        self.assertIs(self.driver(3).database_guard.copy_gate.is_healthy(), True)


class IncrementalInitialStateTests(InitialStateTests):
    manager = IncrementalSum


class AddedManagerTests(InitialStateCase):
    """The manager is added to a cluster that already has snapshots."""

    has_second = False

    def setUp(self):
        super().setUp()
        self.grow_log(2)
        self.has_second = True

    def test_initial_state_is_kept_and_saved_at_once(self):
        for node in (1, 2, 3):
            self.restart(node)
        self.add()
        self.restart(2)  # emptied
        self.grow_log(2)
        self.join()
        self.assertEqual([self.caught_up(node) for node in (1, 2, 3, 4)], [1001] * 4)

    def test_initial_state_can_be_changed_until_the_first_transaction(self):
        for value in (1000, 5):
            self.initial[3] = value
            self.restart(3)
            self.assertEqual(self.sums[3].value, value)

    def test_node_that_adds_the_manager_late_applies_its_transactions_to_the_initial_state(self):
        for node in (1, 2):
            self.restart(node)
        self.world.crash(3)
        self.until(lambda: self.driver(1).view.table[3].standing is Standing.FAILED)
        self.outcome(self.driver(1).submit("second", b"1"))
        self.world.restart(3)
        self.assertEqual(self.caught_up(3), 1001)


class AddedIncrementalManagerTests(AddedManagerTests):
    manager = IncrementalSum

    def test_state_without_rows_is_not_taken_for_an_added_manager(self):
        self.initial.clear()
        for node in (1, 2, 3):
            self.restart(node)
        self.outcome(self.driver(1).submit("second", b"0"))
        self.grow_log(2)
        self.initial[3] = 9
        self.restart(3)
        self.assertEqual(self.sums[3].value, 0)


class EmptyIncrementalManagerTests(InitialStateCase):
    manager = IncrementalSum

    def make_second(self, node):
        self.initial.clear()
        return super().make_second(node)

    def test_snapshot_without_rows_suffices_for_a_witness(self):
        self.add_witness()
        self.assertEqual(self.back_up(4), "")


class BusyMergerTests(InitialStateCase):
    def test_backup_does_not_wait_for_merges_of_the_key_value_store(self):
        self.patch(DeltaMerger, "_merge", lambda *arguments: Deferred())
        self.grow_log(4)
        self.assertTrue(self.driver(3).snapshotter._merger.is_busy)
        self.assertEqual([self.back_up(), self.back_up()], ["", ""])


class FailedSnapshotTests(InitialStateCase):
    result = None  # of snapshot() from the next start on

    def make_second(self, node):
        manager = super().make_second(node)
        if self.result is not None:
            self.break_snapshots(self.result)
        return manager

    def lose_first_snapshots(self, result):
        self.result = result
        for node in (1, 2, 3):
            self.world.crash(node)
            self.world.disks[node].state, self.initial[node] = "", 1000
            self.world.restart(node)
        self.settle()
        self.world.run(0.5)

    def break_snapshots(self, result):
        def snapshots(value):
            if isinstance(result, Exception):
                raise result
            return result

        for each in self.sums.values():
            each.snapshots = snapshots

    def test_backup_warns_only_if_no_snapshot_has_the_manager(self):
        working = self.sums[3].snapshots
        self.lose_first_snapshots(OSError("locked"))
        self.assertRegex(self.logged(), "no snapshot has the initial state of resource manager second yet: .*locked")
        self.assertRegex(self.back_up(), "initial state of resource manager second may be missing .*locked")
        self.sums[3].snapshots = working
        self.assertEqual(self.back_up(), "")
        self.break_snapshots(OSError("locked"))
        self.assertEqual(self.back_up(), "")

    def test_outdated_snapshot_is_in_no_copy_if_none_can_replace_it(self):
        self.result = NotImplementedError()
        for node in (1, 2, 3):
            self.initial[node] = 5
            self.restart(node)
        self.add()
        snapshotter = self.driver(3).snapshotter
        pinned = snapshotter.pin_snapshot()
        snapshotter.unpin_snapshot(pinned)
        self.assertEqual((self.back_up(), pinned.seq), ("", 0))
        self.initial[4] = 5
        self.join()
        self.assertEqual(self.caught_up(4), 6)

    def test_outdated_snapshot_that_the_log_needs_refuses_a_backup(self):
        self.grow_log(4)
        self.result, self.initial[3] = NotImplementedError(), 5
        self.restart()
        self.assertIn("initial state of resource manager second may be missing", self.back_up())

    def test_manager_without_snapshots_does_not_refuse_the_backup_of_a_witness(self):
        self.lose_first_snapshots(NotImplementedError())
        self.add_witness()
        self.assertEqual((self.back_up(4), self.snapshot(4)["seq"]), ("", 0))

    def test_manager_without_snapshots_is_copied_from_the_log_without_a_complaint(self):
        self.lose_first_snapshots(NotImplementedError())
        self.add()
        for result in (NotImplementedError(), b"", None) * FAILURES_MAX:
            self.break_snapshots(result)
            self.assertEqual((self.back_up(), self.snapshot()["problem"]), ("", None))
        self.assertFalse(self.driver(3).resource_managers.needs_full_snapshot)
        self.initial[4] = 1000
        self.join()
        self.assertEqual(self.caught_up(4), 1001)
        self.assertEqual([each for each in self.events if each["log_level"] is LogLevel.error], [])


class BesideManagerWithoutSnapshotsCase(InitialRowsCase):
    def setUp(self):
        make = NodeWithStore.make_resource_managers

        def with_second(node, config):
            second = Sum()
            second.name, second.snapshots = "second", lambda value: b""
            managers = [each.original for each in make(node, config)._managers.values()]
            return ObservedResourceManagers([*managers, second], node.observe_apply, lambda seq: None)

        self.patch(NodeWithStore, "make_resource_managers", with_second)
        super().setUp()

    def settle(self):
        self.until(self.world.quiet)


class EmptyDatabaseBesideManagerWithoutSnapshotsTests(BesideManagerWithoutSnapshotsCase):
    table = StreamingTable

    def make_database(self, node):
        return Database()

    def test_backup_and_new_member_get_the_log(self):
        self.write(1)
        waits = self.driver(1).database_guard.dump_waits
        wait = waits.for_backup()
        self.until(lambda: waits.check_backup() or wait.is_over())
        self.assertEqual(wait.warning(), "")
        self.join()
        self.until(lambda: self.databases[4].rows == [b"0"])


class EmptyDatabaseTests(InitialRowsCase):
    table = StreamingTable

    def make_database(self, node):
        return Database()

    def test_member_that_awaits_its_copy_reports_no_initial_data(self):
        self.join()
        self.until(lambda: 4 in self.world.nodes)
        self.assertEqual(self.driver(4).snapshotter.rules.initial_data(), {})


class DatabaseBesideManagerWithoutSnapshotsTests(BesideManagerWithoutSnapshotsCase):
    table = Table

    def test_backup_warns_that_the_initial_rows_are_missing(self):
        wait = self.driver(1).database_guard.dump_waits.for_backup()
        self.until(wait.is_over)
        self.assertIn("initial rows of resource manager table may be missing", wait.warning())


class BuiltInManagersTests(InitialStateCase):
    has_second = False

    def test_backups_and_new_members_cause_no_snapshot(self):
        self.put(1)
        self.assertTrue(self.request().is_over())
        self.join()
        self.until(lambda: 4 in self.world.nodes and self.driver(4).view.is_normal)
        self.assertEqual([self.snapshot(node)["seq"] for node in (1, 2, 3, 4)], [0] * 4)
