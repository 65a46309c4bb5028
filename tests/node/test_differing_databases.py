"""Tests of the stop, the refusal and the repair of databases that differ, in simulated clusters."""

import attrs
from twisted.logger import capturedLogs, formatEvent

from tests.node.database import StreamingTable
from tests.node.test_database_cluster import COMPACTING, DatabaseCase, WorldWithStores
from tests.node.test_database_snapshots import NodeOrWitness
from txvbcast.cli.diagnostics.data_checks import of_data
from txvbcast.config import ProtocolConfig
from txvbcast.core.base.membership_table import NEW_DISK
from txvbcast.core.replication.database_results import DatabaseResults
from txvbcast.errors import Aborted, Committed, StateDiffers
from txvbcast.store.memory import Disk
from txvbcast.wire.kv import put_payload
from txvbcast.wire.messages import ChangeMember, MemberChange, Mode, Role

UNDECIDED = "no majority shows which is right"
BEGAN = "began with other rows"


class DifferingCase(DatabaseCase):
    """A cluster without periodic checks.

    :ivar stops: the error with which each node has stopped itself.
    """

    config = ProtocolConfig(1, (), check_interval_s=0.0)
    table = StreamingTable

    def setUp(self):
        self.stops = stops = {}

        class Node(NodeOrWitness):
            def on_halt(self, error):
                if not isinstance(error, StateDiffers):
                    return super().on_halt(error)
                stops[self.node_id] = str(error)
                return self.world.crash(self.node_id)

        self.patch(WorldWithStores, "node_class", Node)
        super().setUp()
        self.world.run(0.5)

    def make_database(self, node):
        return attrs.evolve(super().make_database(node), rows=[b"initial"])

    def damage(self, *nodes):
        for node in nodes:
            self.databases[node].rows.append(b"stray%d" % node)

    def check(self, node=1):
        report = self.outcome(self.driver(node).check_corruption(5.0))
        self.world.run(1.0)
        return report

    def doubt(self, node):
        return self.driver(node).database_guard.source_health.doubt("table")

    def assert_refuses(self, nodes, words=UNDECIDED):
        for node in nodes:
            for mode in Mode:
                error = self.submit(node, mode)
                self.assertIs(type(error), Aborted)
                self.assertIn(words, str(error))
                self.assertIn("docs/operations/databases.md#differing-databases", str(error))
            self.assertIsInstance(self.put(node), Committed)
            findings = of_data(self.driver(node).status())
            self.assertEqual({each.state for each in findings}, {"problem"})
            self.assertIn(words, findings[-1].detail)

    def assert_repaired(self, nodes, rows):
        """Require that these nodes have ``rows``, and take transactions again without a check on demand."""
        self.until(lambda: all(self.is_normal(node) and not self.doubt(node) for node in nodes))
        self.world.run(2.0)
        self.assertEqual([self.databases[node].rows for node in nodes], [rows] * len(nodes))
        for node in nodes:
            self.write(node)
            self.assertNotIn("problem", [each.state for each in of_data(self.driver(node).status())])
        report = self.check(nodes[0])
        self.assertEqual((report["result"], report["not_compared"]), ("ok", []))

    def is_normal(self, node):
        return node in self.world.nodes and self.world.nodes[node].running and self.driver(node).view.is_normal

    def take_down(self, *nodes):
        for node in nodes:
            self.world.crash(node)
        self.world.run(2.0)

    def restart_all(self):
        nodes = [node.node_id for node in self.world.alive]
        self.take_down(*nodes)
        for node in nodes:
            self.world.restart(node)

    def rebuild(self, node, keeps_database=False):
        if self.world.nodes[node].running:
            self.take_down(node)
        if not keeps_database:
            self.databases[node] = super().make_database(node)
        self.world.change_disk(node, Disk(f"{NEW_DISK}rebuilt{node}"))
        self.world.restart(node)

    def remove(self, node):
        self.assertIsNone(self.outcome(self.driver(1).change_member(ChangeMember(MemberChange.REMOVE, node))))
        self.take_down(node)

    def add(self, node, role=Role.MEMBER):
        self.databases[node] = super().make_database(node)
        change = ChangeMember(MemberChange.ADD, node, f"node{node}", f"127.0.0.1:{8400 + node}", role)
        self.assertIsNone(self.outcome(self.world.change_member(1, change)))


class OutvotedTests(DifferingCase):
    def assert_stops(self, bad, others):
        self.write(1)
        self.damage(bad)
        rows = list(self.databases[bad].rows)
        with capturedLogs() as events:
            report = self.check(others[0])
        self.assertEqual(report["result"], "outvoted")
        self.assertEqual([each["node_id"] for each in report["nodes"] if each["result"] != "ok"], [bad])
        self.assertEqual(list(self.stops), [bad])
        self.assertIn("its rows are unchanged: keep them", self.stops[bad])
        self.assertEqual(sum("table 'rows' has checksum" in formatEvent(each) for each in events), 3)
        self.world.run(2.0)
        for node in others:
            self.write(node)
            self.assertIn(f"on node {bad}; that stops node {bad}", self.driver(node).check_status()["reason"])
        self.assertEqual(self.databases[bad].rows, rows)

    def test_outvoted_member_stops_with_its_rows_and_the_others_continue(self):
        self.assert_stops(3, (1, 2))

    def test_outvoted_master_stops_once_the_others_know_why(self):
        self.assert_stops(1, (2, 3))

    def test_rebuild_ends_the_report(self):
        self.assert_stops(3, (1, 2))
        self.rebuild(3)
        self.assert_repaired((1, 2, 3), list(self.databases[1].rows))

    def test_node_that_keeps_its_wrong_rows_beside_a_new_disk_stops_again(self):
        self.write(1)
        self.damage(3)
        self.check()
        self.stops.clear()

        async def keep_rows(table, reader, seq):
            """Do as an SQL manager does if its database is at the dump's position."""

        self.table = type("SqlLike", (StreamingTable,), {"restore_stream": keep_rows, "txvbcast_last_seq": 0})
        self.rebuild(3, keeps_database=True)
        self.until(lambda: self.stops)
        self.assertEqual(list(self.stops), [3])

    def test_other_columns_and_failed_scans_stop_nobody_and_refuse_nothing(self):
        self.damage(3)
        for columns, failing in (("other", set()), ("payload", {"compute"})):
            self.databases[3].columns, self.databases[3].failing = columns, failing
            self.check()
            self.write(3)
        self.assertEqual(self.stops, {})

    def test_member_that_is_missing_decides_a_tie_when_it_returns(self):
        self.take_down(3)
        self.damage(2)
        self.assertEqual(self.check()["result"], "undecided")
        self.assert_refuses((1, 2))
        self.world.restart(3)
        self.until(lambda: self.stops)
        self.world.run(2.0)
        self.assertEqual(list(self.stops), [2])
        self.write(1)
        self.write(3)

    def test_check_repeats_for_a_member_whose_scan_has_failed_once_it_returns(self):
        self.databases[3].failing = {"checksum"}
        self.damage(2)
        self.check()
        self.write_nothing_for_a_while()
        self.take_down(3)
        self.databases[3].failing, self.databases[3].position = set(), (self.driver(1).applied + 1, -1)
        self.world.restart(3)
        self.until(lambda: self.stops)
        self.assertEqual(list(self.stops), [2])

    def write_nothing_for_a_while(self):
        applied = self.driver(1).applied
        self.world.run(5.0)
        self.assertEqual(self.driver(1).applied, applied)

    def test_majority_clears_a_database_while_the_other_one_of_the_tie_is_down(self):
        self.write(1)  # or a restart would reload the initial rows
        self.take_down(3)
        self.damage(2)
        self.check()
        self.take_down(2)
        self.world.restart(3)
        self.until(lambda: self.is_normal(3) and not self.doubt(1) and not self.doubt(3))
        self.write(1)
        self.world.restart(2)
        self.until(lambda: self.stops)
        self.assertEqual(list(self.stops), [2])

    def test_verdict_on_rows_that_were_replaced_meanwhile_stops_nobody(self):
        ignoring = self.patch(DatabaseResults, "_stop_if_outvoted", lambda *_: None)
        self.damage(3)
        self.check()
        self.take_down(3)
        ignoring.restore()
        self.databases[3].rows.remove(b"stray3")
        self.world.restart(3)
        self.assert_repaired((1, 2, 3), [b"initial"])
        self.assertEqual(self.stops, {})


class SnapshotTests(DifferingCase):
    config = attrs.evolve(COMPACTING, check_interval_s=0.0)

    def test_checksum_of_rows_that_a_snapshot_has_replaced_is_withdrawn(self):
        self.damage(3)
        silent = self.patch(DatabaseResults, "add_to", lambda self, message: message)
        self.check()
        self.world.freeze(3, loses_packets=True)
        self.world.run(2.0)
        self.write(1)
        while self.driver(1).view.log_begin <= self.driver(3).applied + 5:
            for node in (1, 2):
                self.outcome(self.driver(node).submit("kv", put_payload("large", bytes(5000))))
        self.world.thaw(3)
        self.until(lambda: self.is_normal(3) and self.databases[3].rows == self.databases[1].rows)
        silent.restore()
        self.world.run(2.0)
        self.assertEqual((self.stops, self.doubt(3)), ({}, ""))


class FiveNodeTests(DifferingCase):
    nodes = 5

    def test_two_nodes_are_outvoted_by_three(self):
        self.damage(1, 4)
        self.check(2)
        self.assertEqual(sorted(self.stops), [1, 4])
        self.world.run(2.0)
        self.write(2)

    def test_two_of_three_present_nodes_are_no_majority(self):
        self.take_down(4, 5)
        self.damage(3)
        self.assertEqual((self.check()["result"], self.stops), ("undecided", {}))
        self.assert_refuses((1, 2, 3))
        self.world.restart(5)
        self.until(lambda: self.stops)
        self.assertEqual(list(self.stops), [3])

    def test_node_that_was_not_compared_refuses_too(self):
        self.databases[4].failing = self.databases[5].failing = {"compute"}
        self.damage(3)
        self.check()
        self.assert_refuses((4,))


class PairTests(DifferingCase):
    nodes = 2

    def tie(self):
        self.damage(2)
        self.assertEqual((self.check()["result"], self.stops), ("undecided", {}))

    def test_tie_refuses_the_managers_transactions_without_asking_it(self):
        self.tie()
        self.assert_refuses((1, 2))
        self.assertEqual([each.calls.count("prepare") for each in self.databases.values()], [0, 0])

    def test_duplicate_of_a_committed_request_gets_its_result(self):
        first = self.outcome(self.driver(1).submit("table", b"row", request_id="once"))
        self.tie()
        self.assertEqual(self.outcome(self.driver(2).submit("table", b"row", request_id="once")), first)

    def test_transaction_that_was_ordered_before_the_verdict_is_applied_and_replayed(self):
        self.damage(2)
        self.databases[2].held.add("compute")
        checked = self.driver(1).check_corruption(5.0)
        self.world.run(0.5)
        self.databases[2].held.add("commit")
        self.write(1, mode=Mode.BROADCAST)
        self.databases[2].release("compute")
        self.assertEqual(self.outcome(checked)["result"], "undecided")
        self.take_down(2)
        self.databases[2].release()
        self.world.restart(2)
        self.until(lambda: self.databases[2].rows == [b"initial", b"stray2", b"0"])

    def test_difference_outlasts_a_restart_of_all_nodes(self):
        self.tie()
        for database in self.databases.values():
            database.failing = {"checksum"}
        self.restart_all()
        self.until(lambda: not self.driver(1).is_starting)
        self.assertIn(UNDECIDED, self.doubt(1))
        self.until(self.world.settled)
        self.assert_refuses((1, 2))

    def test_unreadable_record_of_comparisons_does_not_prevent_a_start(self):
        self.world.disks[1].comparisons = b"\xff{"
        self.restart_all()
        self.until(self.world.settled)
        self.write(1)

    def test_copy_of_a_disk_is_not_a_new_disk(self):
        self.tie()
        self.databases[2].failing = {"checksum"}
        self.driver(2).mark_disk_untrusted("a test")
        self.world.run(3.0)
        self.assertIn(UNDECIDED, self.doubt(1))

    def test_repair_by_removing_and_adding_the_other_member(self):
        self.tie()
        self.remove(2)
        self.add(3)
        self.assert_repaired((1, 3), [b"initial"])

    def test_repair_by_a_rebuild_beside_a_witness(self):
        self.add(3, Role.WITNESS)
        self.until(self.world.settled)
        self.tie()
        self.take_down(2)
        self.assert_refuses((1,))
        self.rebuild(2)
        self.assert_repaired((1, 2), [b"initial"])


class ThreeContentsTests(DifferingCase):
    def test_repair_by_removing_both_other_members(self):
        self.damage(2, 3)
        self.assertEqual((self.check()["result"], self.stops), ("undecided", {}))
        self.remove(3)
        self.assert_refuses((1, 2))
        self.remove(2)
        for node in (4, 5):
            self.add(node)
            self.until(lambda node=node: self.is_normal(node))
        self.assert_repaired((1, 4, 5), [b"initial"])


class InitialRowsTests(DifferingCase):
    """Node 2 begins without the initial row."""

    nodes = 2

    def make_database(self, node):
        database = super().make_database(node)
        return attrs.evolve(database, rows=[]) if node == 2 else database

    def settle(self):
        self.until(self.world.quiet)

    def test_other_initial_rows_refuse_until_a_check_finds_the_databases_equal(self):
        self.assert_refuses((1, 2), BEGAN)
        self.databases[2].rows.append(b"initial")
        self.assert_refuses((1, 2), BEGAN)
        self.assertEqual(self.check()["result"], "ok")
        self.write(1)

    def test_equal_databases_with_other_initial_rows_refuse_nothing_after_a_restart(self):
        self.patch(StreamingTable, "initial_rows", property(lambda table: str(id(table.database))))
        self.databases[2].rows.append(b"initial")
        self.check()
        self.write(1)
        self.restart_all()
        self.until(self.world.settled)
        self.write(1)

    def test_other_initial_rows_count_while_their_member_is_down(self):
        self.take_down(2)
        self.restart_all()
        self.world.run(1.0)
        self.assertIn(f"{BEGAN} on node 2", self.doubt(1))

    def test_repair_by_removing_and_adding_the_other_member(self):
        self.remove(2)
        self.add(3)
        self.assert_repaired((1, 3), [b"initial"])


class EqualDespiteInitialRowsTests(DifferingCase):
    """The databases are equal, but each reports other initial rows from its next start, and no check is remembered."""

    config = attrs.evolve(COMPACTING, check_interval_s=0.0)

    def setUp(self):
        super().setUp()
        self.write(1, 2)
        self.until(self.world.quiet)

    def upgrade(self):
        self.patch(StreamingTable, "initial_rows", property(lambda table: str(id(table.database))))
        self.restart_all()
        self.world.run(3.0)

    def test_master_compares_them_without_being_asked(self):
        self.upgrade()
        self.assert_repaired((1, 2, 3), list(self.databases[1].rows))

    def test_majority_ends_the_doubt_for_good_and_serves_the_member_that_is_behind(self):
        self.take_down(3)
        while self.driver(1).view.log_begin <= self.driver(3).applied + 5:
            self.outcome(self.driver(1).submit("kv", put_payload("large", bytes(5000))))
        self.upgrade()
        self.check()
        self.write(1)
        for node in (1, 2):
            self.databases[node].failing = {"checksum"}
        self.restart_all()
        self.world.run(3.0)
        self.write(1)
        for node in (1, 2):
            self.databases[node].failing = set()
        self.world.restart(3)
        self.assert_repaired((1, 2, 3), list(self.databases[1].rows))

    def test_member_that_the_majority_has_not_compared_is_checked_when_it_returns(self):
        self.take_down(3)
        self.damage(3)
        self.upgrade()
        self.write(1)
        self.world.restart(3)
        self.until(lambda: self.stops)
        self.assertEqual(list(self.stops), [3])
