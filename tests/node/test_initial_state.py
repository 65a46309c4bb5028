"""Backups and new members get the initial state of a manager without a database, in simulated clusters."""

from __future__ import annotations

from twisted.logger import LogLevel

from tests.node.database import Table
from tests.node.dump_cases import TwoManagersCase
from tests.node.test_database_cluster import NodeWithStore
from tests.node.test_database_snapshots import InitialRowsCase
from tests.node.test_snapshotter import Sum, Unlisted
from txvbcast.node.managers.manager_snapshots import FAILURES_MAX
from txvbcast.sim.node import ObservedResourceManagers


class IncrementalSum(Unlisted):
    value = 0
    prepare, commit, abort = Sum.prepare, Sum.commit, Sum.abort

    def changed_rows(self):
        return {"value": self.value}

    def restore_rows(self, rows, seq):
        self.value = rows["value"]


class InitialStateCase(TwoManagersCase):
    """The founding nodes start with the value 1000, which no log entry has. No node runs a database."""

    without_table = frozenset({1, 2, 3, 4})
    manager = Sum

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

    def test_snapshot_and_log_of_a_backup_have_the_initial_state(self):
        self.add()
        self.assertEqual(self.back_up(), "")
        self.restart()
        self.assertEqual(self.sums[3].value, 1001)

    def test_node_does_not_tell_its_peers_that_it_has_a_database(self):
        self.assertFalse(self.driver(3).identity().has_database)

    def test_backup_prefers_the_node_to_a_witness(self):
        self.assertIs(self.driver(3).copy_gate.is_healthy(), True)


class IncrementalInitialStateTests(InitialStateTests):
    manager = IncrementalSum


class FailedSnapshotTests(InitialStateCase):
    def break_snapshots(self, result):
        def snapshots(value):
            if isinstance(result, Exception):
                raise result
            return result

        for each in self.sums.values():
            each.snapshots = snapshots

    def test_backup_warns_only_if_no_snapshot_has_the_manager(self):
        working = self.sums[3].snapshots
        self.break_snapshots(OSError("locked"))
        self.assertRegex(self.back_up(), "initial state of resource manager second may be missing .*locked")
        self.sums[3].snapshots = working
        self.assertEqual(self.back_up(), "")
        self.break_snapshots(OSError("locked"))
        self.assertEqual(self.back_up(), "")

    def test_manager_without_snapshots_is_copied_from_the_log_without_a_complaint(self):
        self.add()
        for result in (NotImplementedError(), b"", None) * FAILURES_MAX:
            self.break_snapshots(result)
            self.assertEqual((self.back_up(), self.snapshot()["problem"]), ("", None))
        self.assertFalse(self.driver(3).resource_managers.needs_full_snapshot)
        self.initial[4] = 1000
        self.join()
        self.assertEqual(self.caught_up(4), 1001)
        self.assertEqual([each for each in self.events if each["log_level"] is LogLevel.error], [])


class DatabaseBesideManagerWithoutSnapshotsTests(InitialRowsCase):
    table = Table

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

    def test_backup_warns_that_the_initial_rows_are_missing(self):
        wait = self.driver(1).dump_waits.for_backup()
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
