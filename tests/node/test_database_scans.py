"""Tests of comparing databases in periodic corruption checks, in simulated clusters."""

from itertools import pairwise

import attrs
from msgspec import UNSET
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from tests.node.database import StreamingTable, Table
from tests.node.test_database_cluster import DatabaseCase
from txvbcast.cli.diagnostics.data_checks import of_corruption_check, of_data
from txvbcast.config import ProtocolConfig
from txvbcast.core.base.inputs import ScanChanged
from txvbcast.core.replication import missed_scans
from txvbcast.core.replication.database_results import DATABASES_MAX, DatabaseResults, _compared
from txvbcast.node.databases import database_scans
from txvbcast.wire.datagram import encode_datagram
from txvbcast.wire.limits import DATAGRAM_FILL_BYTES
from txvbcast.wire.messages import (
    ChangeMember,
    DatabaseDifference,
    DatabaseResult,
    HeartbeatReply,
    MemberChange,
    SnapshotChecksum,
    Standing,
)

NODES = 1, 2, 3
BETWEEN_ALL = "the database of resource manager table differs between node 1, node 2, node 3"


class ScanCase(DatabaseCase):
    config = ProtocolConfig(1, (), check_interval_s=1.0)
    table = StreamingTable

    def status(self, node=1):
        return self.driver(node).check_status() or {"seq": 0, "reason": ""}

    def next_check(self):
        """Wait for a check that begins after this call, and return its result."""
        seq = self.driver(1).applied
        self.until(lambda: self.status()["seq"] > seq)
        self.world.run(0.3)
        return self.status()

    def scans(self, node=1):
        return self.databases[node].calls.count("checksum")


class DifferenceTests(ScanCase):
    """The three databases have three contents, so that no node stops."""

    def diverge(self):
        for node in (2, 3):
            self.databases[node].rows.append(b"stray%d" % node)
        self.assert_reported()

    def assert_reported(self, nodes=NODES):
        self.assertEqual(self.next_check()["result"], "undecided")
        for node in nodes:
            (finding,) = of_corruption_check(self.status(node))
            self.assertEqual(finding.state, "problem")
            self.assertIn(BETWEEN_ALL, finding.detail)

    def test_difference_ends_with_the_repair(self):
        self.diverge()
        for database in self.databases.values():
            database.rows.clear()
        self.next_check()
        for node in NODES:
            self.assertIn("found no difference", of_corruption_check(self.status(node))[0].detail)
            self.write(node)

    def test_each_node_logs_its_tables_only_if_they_differ(self):
        with capturedLogs() as events:
            self.next_check()
            self.diverge()
        lines = [line for line in map(formatEvent, events) if "table 'rows' has checksum" in line]
        self.assertEqual(sorted(line[-9:] for line in lines), ["(rows: 0)", "(rows: 1)", "(rows: 1)"])

    def test_difference_outlasts_checks_that_leave_its_database_out(self):
        self.diverge()
        self.databases[3].failing = {"compute"}
        self.assert_reported()
        self.assertEqual(self.outcome(self.driver(1).check_corruption(5.0))["not_compared"], ["table"])
        self.databases[3].failing, self.databases[3].columns = set(), "other"
        self.assert_reported()
        self.world.crash(3)
        self.assert_reported((1, 2))

    def test_difference_outlasts_a_restart_of_each_node(self):
        self.diverge()
        for database in self.databases.values():
            database.failing = {"checksum"}
        for node in NODES:
            self.world.crash(node)
            self.world.disks[node].comparisons = b""
            self.world.restart(node)
            self.until(self.world.settled)
            self.assert_reported()

    def test_check_on_demand_names_the_database_and_emits_one_event_on_each_node(self):
        self.next_check()
        for node in (2, 3):
            self.databases[node].rows.append(b"stray%d" % node)
        events = []
        self.driver(2).events.subscribe(events.append)
        reason = self.outcome(self.driver(2).check_corruption(5.0))["reason"]
        self.assertIn(BETWEEN_ALL, reason)
        self.assertNotIn("IScannableRows", reason)
        self.assertEqual([each["reason"] for each in events if each["kind"] == "state_differs"], [reason])

    def test_difference_ends_without_a_member_only_if_that_was_removed(self):
        known = DatabaseResult(7, 5, DatabaseDifference(5, 3, NODES, (3,)))
        sums = dict.fromkeys((1, 2), SnapshotChecksum(0, 9, 1, 1))
        self.assertIs(_compared(known, sums, [1, 2, 3]).difference, UNSET)
        self.assertEqual(_compared(known, sums, [1, 2]).difference.differing, ())

    def test_writes_pauses_restarts_and_changed_columns_cause_no_difference(self):
        with capturedLogs() as events:
            for node in NODES:
                other = node % 3 + 1
                for step in range(100):
                    self.world.clock.post(step / 20, lambda k=other: self.send(k))
                self.world.freeze(node)
                self.world.run(2.5)
                self.world.thaw(node)
                self.world.run(1.5)
                self.world.crash(node)
                self.databases[node].columns = "more"
                self.world.restart(node)
                self.world.run(3.0)
        self.assertEqual([line for line in map(formatEvent, events) if "differ" in line], [])
        self.assertEqual((self.next_check()["result"], self.status()["not_compared"]), ("ok", []))

    def send(self, node):
        self.driver(node).submit("table", b"%d" % next(self.numbers)).addErrback(lambda _: None)


class TieTests(SynchronousTestCase):
    """An earlier check has blamed node 1 alone."""

    def blamed(self, checksums, members=NODES, compared=NODES, places=()):
        known = DatabaseResult(7, 5, DatabaseDifference(5, len(compared), compared, (1,)))
        sums = {node: SnapshotChecksum(0, 9, dict(places).get(node, 1), each) for node, each in checksums.items()}
        return _compared(known, sums, list(members)).difference.differing

    def test_intact_nodes_that_still_agree_are_not_blamed(self):
        five = 1, 2, 3, 4, 5
        self.assertEqual(self.blamed({1: 10, 2: 20}), (1,))
        self.assertEqual(self.blamed({1: 10, 2: 20, 3: 20}, five, five), (1,))

    def test_intact_nodes_that_disagree_are_blamed(self):
        self.assertEqual(self.blamed({2: 20, 3: 30}), NODES)

    def test_member_with_other_columns_counts_as_missing(self):
        self.assertEqual(self.blamed({1: 10, 2: 20, 3: 30}, places={3: 2}), (1,))

    def test_tie_blames_both_once_the_missing_member_is_removed(self):
        self.assertEqual(self.blamed({1: 10, 2: 20}, members=(1, 2)), (1, 2))

    def test_new_member_is_blamed_only_if_it_differs_from_the_intact_node(self):
        self.assertEqual(self.blamed({1: 10, 2: 20, 4: 20}, members=(1, 2, 3, 4)), (1,))
        self.assertEqual(self.blamed({1: 10, 2: 20, 4: 10}, members=(1, 2, 3, 4)), (1, 4))

    def test_majority_replaces_the_verdict(self):
        self.assertEqual(self.blamed({1: 10, 2: 20, 4: 10, 5: 10}, members=(1, 2, 3, 4, 5)), (2,))


class OverdueTests(ScanCase):
    def causes(self, nodes=NODES):
        return [self.driver(node).view.database_results.comparison("table")["overdue"] for node in nodes]

    def assert_stays(self, causes, seconds, nodes=NODES):
        for _ in range(20 * seconds):
            self.world.run(0.05)
            self.assertEqual(self.causes(nodes), [causes] * len(nodes))

    def assert_overdue(self, cause, text, nodes=NODES):
        self.until(lambda: all(self.causes(nodes)), 10.0)
        self.assert_stays([cause], 2, nodes)
        for node in nodes:
            findings = of_data(self.driver(node).status())
            self.assertEqual({each.state for each in findings}, {"warning"})
            self.assertIn(text, findings[-1].detail)

    def set_interval(self, interval_s):
        for node in NODES:
            self.driver(node).reconfigure(attrs.evolve(self.driver(node).config, check_interval_s=interval_s))

    def change_columns_of_node_3(self):
        self.databases[3].columns = "other"
        self.assert_overdue("schema", "differ from the others on node 3")

    def test_other_columns_are_reported_on_each_node_until_a_check_is_complete(self):
        seq = self.next_check()["seq"]
        self.change_columns_of_node_3()
        self.assert_overdue("schema", f"the last complete one was at seq {seq}")
        self.databases[3].columns = self.databases[1].columns
        self.outcome(self.driver(2).check_corruption(5.0))
        self.assert_stays([], 2)
        self.assertEqual([each.state for each in of_data(self.driver(2).status())], ["ok"])

    def test_failing_scan_of_the_master_is_reported(self):
        self.databases[1].failing = {"compute"}
        self.assert_overdue("scan", "did not run on node 1")

    def test_scans_that_fail_on_all_nodes_are_reported(self):
        for database in self.databases.values():
            database.failing = {"checksum"}
        self.assert_overdue("scan", "node 1, node 2, node 3")

    def test_failed_master_is_reported_until_it_returns(self):
        self.world.crash(1)
        self.assert_overdue("absent", "on node 1", (2, 3))
        self.world.restart(1)
        self.until(lambda: self.world.settled() and not any(self.causes()))
        self.assert_stays([], 2)

    def test_report_outlasts_a_restart_of_each_node_without_another_scan(self):
        self.change_columns_of_node_3()
        self.patch(DatabaseResults, "is_scan_due", False)
        self.world.run(1.0)
        for node in NODES:
            self.world.crash(node)
            self.world.restart(node)
            self.until(self.world.settled)
            self.assert_overdue("schema", "on node 3")

    def test_master_that_gives_no_cause_hides_nothing(self):
        self.patch(DatabaseResults, "_explain", lambda *_: None)
        self.assert_stays([], 6)
        self.databases[3].columns = "other"
        self.assert_overdue("unknown", "no cause")

    def test_rolling_change_with_a_check_after_each_step_is_not_reported(self):
        self.next_check()
        for node in NODES:
            self.databases[node].columns = "more"
            self.assert_stays([], 1)
        self.assertEqual(self.status()["not_compared"], [])

    def test_spacing_after_an_incomplete_scan_is_not_reported(self):
        self.databases[3].columns = "other"
        self.databases[3].held.add("compute")
        self.assert_stays([], 6)
        self.databases[3].release()
        self.assert_stays([], 10)

    def test_checks_on_demand_count_once_per_interval(self):
        self.set_interval(10.0)
        self.databases[3].columns = "other"
        for expected in ([], ["schema"]):
            for _ in range(7):
                self.outcome(self.driver(1).check_corruption(5.0))
                self.world.run(1.7)
            self.assertEqual(self.causes(), [expected] * 3)

    def test_nothing_is_overdue_without_periodic_checks(self):
        self.change_columns_of_node_3()
        self.set_interval(0.0)
        self.assert_stays([], 1)

    def test_nothing_is_overdue_once_only_one_member_has_the_database(self):
        self.databases[1].failing = {"checksum"}
        self.assert_overdue("scan", "on node 1")
        for node in (3, 2):
            self.outcome(self.driver(1).change_member(ChangeMember(MemberChange.REMOVE, node)))
        self.assert_stays([], 5, (1,))

    def test_scans_are_limited_and_those_beyond_the_log_are_ignored(self):
        received = DatabaseResult(7, scan_seqs=tuple(range(1, 99)), incomplete=missed_scans.left_out(98, {}, NODES, ()))
        self.assertEqual(missed_scans.merged(DatabaseResult(7), received, 9), DatabaseResult(7, scan_seqs=(6, 7, 8, 9)))


class UnscannableTests(ScanCase):
    table = Table

    def test_manager_without_checksums_is_never_overdue(self):
        self.world.run(6.0)
        status = self.driver(1).status()
        self.assertEqual((status["database_comparisons"], [each.state for each in of_data(status)]), ([], ["ok"]))


class ScanTests(ScanCase):
    def hold_scan(self):
        self.databases[3].held.add("compute")
        self.until(lambda: self.databases[3].waiting)

    def test_other_data_is_compared_while_a_scan_fails_or_hangs(self):
        for fault in (self.databases[3].failing, self.databases[3].held):
            fault.add("compute")
            for _ in range(2):
                status = self.next_check()
                self.assertEqual((status["result"], status["not_compared"]), ("ok", ["table"]))
                (finding,) = of_corruption_check(status)
                self.assertNotIn("no difference", finding.detail)
                self.assertIn("not compared on all nodes: table", finding.detail)

    def test_slowest_node_scans_for_a_hundredth_of_the_time_and_the_others_with_it(self):
        began = []
        for _ in range(3):
            self.hold_scan()
            began.append(self.world.clock.seconds())
            self.world.run(0.1)
            self.databases[3].release()
        for earlier, later in pairwise(began):
            self.assertTrue(10 <= later - earlier < 13, began)
        self.assertEqual(self.scans(1), self.scans(3))

    def test_pause_does_not_count_as_scanning(self):
        self.patch(database_scans, "TICK_S", 0.05)
        self.hold_scan()
        self.world.freeze(3)
        self.world.run(5.0)
        self.world.thaw(3)
        self.databases[3].release()
        scans = self.scans(3)
        self.until(lambda: self.scans(3) > scans, 15.0)

    def test_endless_scan_is_given_up(self):
        self.patch(database_scans, "SCAN_S_MAX", 2.0)
        self.hold_scan()
        self.until(lambda: not self.world.nodes[3].table.views, 3.0)

    def test_returning_node_does_not_scan_for_each_check_that_it_missed(self):
        self.world.crash(3)
        self.world.run(15.0)
        scans = self.scans(3)
        self.world.restart(3)
        self.until(self.world.settled)
        self.assertLessEqual(self.scans(3) - scans, 3)

    def test_results_are_limited_and_take_turns_in_datagrams(self):
        results = self.driver(2).view.database_results
        sums = tuple((f"rm{number}", SnapshotChecksum(0, 1, 2**31, 2**62)) for number in range(DATABASES_MAX + 9))
        results.on_scan(ScanChanged(0.0, sums))
        sent = set()
        for beat in range(DATABASES_MAX):
            reply = results.add_to(HeartbeatReply(1, beat, 1, 1, 1, Standing.NORMAL, 1, "disk"))
            self.assertLessEqual(len(encode_datagram(2, "cluster", reply)), DATAGRAM_FILL_BYTES)
            sent |= {each.database for each in reply.databases}
        self.assertEqual(len(sent), DATABASES_MAX)
