"""Every member knows which fault has caused an absence, and for how long it has lasted."""

from __future__ import annotations

from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from tests.node.test_database_cluster import DatabaseCase
from txvbcast.core.absences.absence import AbsenceProtocol
from txvbcast.node.absence.deferrable_changes import Absence, Notice
from txvbcast.node.absence.policy import PLATFORM, STALL, Policy


class FaultTests(DatabaseCase):
    def seen(self, field: str) -> list[Any]:
        """Return a field of member 3 in the status of each node."""
        return [self.driver(k).status()["members"][2][field] for k in (1, 2, 3)]

    def announce(self, source: str, policy: Policy, through: int = 3) -> Absence:
        absence = self.driver(through).absences.hold(Notice("storage", {}, source, False, 5.0, 3, 60.0, policy=policy))
        self.world.run(0.5)
        return absence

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
        for policy, fault in ((STALL, "disk"), (PLATFORM, None)):
            absence = self.announce("disk", policy)
            self.assertEqual(self.seen("fault"), [fault] * 3)
            absence.end("done")
            self.settle()

    def test_member_of_version_0_7_0_has_a_fault_of_its_disk_or_database(self) -> None:
        announcement = AbsenceProtocol._announcement
        self.patch(AbsenceProtocol, "_announcement", lambda protocol: replace(announcement(protocol), fault=UNSET))
        self.stop_databases(3)
        self.assertEqual(self.seen("fault")[:2], ["disk_or_database"] * 2)

    def test_planned_change_neither_hides_a_fault_nor_prolongs_it(self) -> None:
        for through in (3, 1):
            self.stop_databases(3)
            absence = self.announce("backup", PLATFORM, through)
            self.assertEqual(self.seen("fault"), ["database"] * 3)
            self.databases[3].come_back()
            self.until(lambda: self.seen("fault") == [None] * 3, 5)
            self.assertEqual(self.seen("standing"), ["inactive"] * 3)
            absence.end("done")
            self.settle()

    def test_restarted_member_learns_of_a_fault_that_overlaps_a_planned_change(self) -> None:
        self.announce("backup", PLATFORM)
        self.announce("disk", STALL)
        self.world.crash(2)
        self.world.restart(2)
        self.until(lambda: self.world.nodes[2].driver.view.is_normal and self.seen("fault") == ["disk"] * 3, 10)

    def test_duration_of_an_absence_includes_its_extensions(self) -> None:
        self.stop_databases(3)
        self.world.run(12.0)
        self.assertEqual([absent_ms // 1000 for absent_ms in self.seen("absent_ms")], [12] * 3)
