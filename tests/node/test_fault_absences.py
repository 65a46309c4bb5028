"""Every member knows which fault has caused an absence, and for how long it has lasted."""

from typing import Any

from tests.node.test_database_cluster import COMPACTING, DatabaseCase
from txvbcast.core.base.absence_policy import Policy
from txvbcast.core.base.notice import Notice
from txvbcast.node.absence.deferrable_changes import Absence
from txvbcast.node.absence.policy import OPERATOR, STALL
from txvbcast.wire.messages import Mode


class FaultCase(DatabaseCase):
    def seen(self, field: str) -> list[Any]:
        """Return a field of member 3 in the status of each node."""
        return [self.driver(k).status()["members"][2][field] for k in (1, 2, 3)]

    def announce(self, source: str, policy: Policy, through: int = 3) -> Absence:
        fault = source if policy is STALL else ""
        notice = Notice("storage", {}, source, False, 5.0, 3, 60.0, policy=policy, fault=fault)
        absence = self.driver(through).absences.hold(notice)
        self.world.run(0.5)
        return absence


class FaultTests(FaultCase):
    def test_database_outage_is_named_beside_the_released_fields(self) -> None:
        self.stop_databases(3)
        self.assertEqual(self.seen("fault"), ["database"] * 3)
        self.assertEqual((self.seen("kind"), self.seen("source")), (["storage"] * 3, ["self"] * 3))
        self.assertEqual(self.seen("expected_ms"), [10_000] * 3)
        event = [each for each in self.driver(1).events.since(0) if each["kind"] == "node_inactive"][-1]
        self.assertEqual((event["fault"], event["reason"]), ("database", "announced an absence (storage)"))
        self.databases[3].come_back()
        self.settle()
        self.assertEqual((self.seen("fault"), self.seen("absent_ms")), ([None] * 3, [None] * 3))

    def test_only_the_nodes_own_report_is_a_fault(self) -> None:
        for policy, fault in ((STALL, "disk"), (OPERATOR, None)):
            absence = self.announce("disk", policy)
            self.assertEqual(self.seen("fault"), [fault] * 3)
            absence.end("done")
            self.settle()

    def test_planned_change_neither_hides_a_fault_nor_prolongs_it(self) -> None:
        for through in (3, 1):
            self.stop_databases(3)
            absence = self.announce("backup", OPERATOR, through)
            self.assertEqual(self.seen("fault"), ["database"] * 3)
            self.databases[3].come_back()
            self.until(lambda: self.seen("fault") == [None] * 3, 5)
            self.assertEqual(self.seen("standing"), ["inactive"] * 3)
            absence.end("done")
            self.settle()

    def test_restarted_member_learns_of_a_fault_that_overlaps_a_planned_change(self) -> None:
        self.announce("backup", OPERATOR)
        self.announce("disk", STALL)
        self.world.crash(2)
        self.world.restart(2)
        self.until(lambda: self.world.nodes[2].driver.view.is_normal and self.seen("fault") == ["disk"] * 3, 10)

    def test_duration_of_an_absence_includes_its_extensions(self) -> None:
        self.stop_databases(3)
        self.world.run(12.0)
        self.assertEqual([absent_ms // 1000 for absent_ms in self.seen("absent_ms")], [12] * 3)

    def test_fault_is_not_reported_while_the_member_is_unlinked(self) -> None:
        for is_planned in (False, True):
            self.setUp()
            if is_planned:
                self.driver(3).absences.begin("reboot", expected_s=1200.0)
            self.stop_databases(3)
            self.assertEqual(self.seen("fault"), ["database"] * 3)
            self.world.crash(3)
            self.world.run(3.0)
            member = self.driver(1).status()["members"][2]
            shown = [member[field] for field in ("standing", "linked", "fault", "unplanned", "kind")]
            self.assertEqual(shown, ["inactive", False, None, not is_planned, "reboot" if is_planned else "storage"])


class CatchUpTests(FaultCase):
    def return_with_a_lag(self) -> None:
        absence = self.announce("backup", OPERATOR)
        self.databases[3].held.add("commit")
        self.write(1, 3)
        absence.end("done")
        self.world.run(15.0)

    def recover(self) -> list[bool]:
        """Let node 3 return, and return the flag ``catch_up`` of each absence that its database has caused."""
        self.databases[3].come_back()
        self.settle()
        self.assertEqual((self.seen("fault"), self.seen("unplanned")), ([None] * 3, [False] * 3))
        return [each["catch_up"] for each in self.driver(3).latest_absences(9) if each["source"] == "database"]

    def test_lag_after_a_planned_absence_is_no_fault(self) -> None:
        self.return_with_a_lag()
        self.assertEqual((self.seen("fault"), self.seen("unplanned")), ([None] * 3, [True] * 3))
        self.assertEqual((self.seen("standing"), self.seen("kind")), (["inactive"] * 3, ["storage"] * 3))
        self.assertEqual([each for each in self.driver(1).events.since(0) if "fault" in each], [])
        self.assertEqual(self.recover(), [True])

    def test_outage_makes_the_rest_of_a_catch_up_a_fault(self) -> None:
        self.return_with_a_lag()
        self.stop_databases(3)
        self.assertEqual(self.seen("fault"), ["database"] * 3)
        self.databases[3].status.available()
        self.world.run(2.0)
        self.assertEqual(self.seen("fault"), ["database"] * 3)
        self.assertEqual(self.recover(), [False])
        self.return_with_a_lag()
        self.assertEqual(self.seen("fault"), [None] * 3)

    def test_overloaded_backlog_makes_a_catch_up_a_fault(self) -> None:
        self.return_with_a_lag()
        progress = self.driver(3).view.apply_progress
        progress.bytes_max = progress.waiting_bytes
        self.world.run(0.5)
        self.assertEqual(self.seen("fault"), ["database"] * 3)


class RestoreTests(FaultCase):
    config = COMPACTING

    def test_restoring_a_snapshot_is_no_fault(self) -> None:
        self.databases[3].held.add("restore")
        self.world.network.part({3}, {1, 2})
        self.write(1, 30, Mode.BROADCAST)
        self.put(1)
        self.until(lambda: self.driver(1).view.log_begin > self.driver(3).view.tail)
        self.world.run(5.0)
        self.world.network.heal()
        self.until(lambda: self.seen("unplanned") == [True] * 3)
        self.assertEqual(self.seen("fault"), [None] * 3)
