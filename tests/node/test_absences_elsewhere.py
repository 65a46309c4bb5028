"""Tests that every node reports the same end of an absence, and can end it without knowing its source."""

from itertools import product

import msgspec

from tests.node.test_absences import AbsencesCase
from tests.simulation.machines.impairments import Machines
from txvbcast.core.base.notice import Notice
from txvbcast.node.absence.deferrable_changes import Absence
from txvbcast.node.absence.policy import OPERATOR
from txvbcast.wire.absence_sources import ANY_SOURCE
from txvbcast.wire.messages import INT64_MAX, AbsenceEnd


class ElsewhereCase(AbsencesCase):
    """Absences of node 3."""

    def confirmed(self, through: int, source: str = "backup", owner: str = "") -> Absence:
        notice = Notice("snapshot", {}, source, True, 5.0, 3, 60.0, policy=OPERATOR, owner=owner)
        absence = self.absences(through).hold(notice)
        self.until(lambda: absence.confirmed, "the confirmation")
        return absence


class ReportedEndTests(ElsewhereCase):
    """The log has only the first estimate of an absence, and no time."""

    def restart(self, node_id: int) -> None:
        self.world.crash(node_id)
        self.world.run(3.0)
        self.world.restart(node_id)
        self.world.run(3.0)

    def assert_remaining(self, expected_s: float, remaining_s: float) -> None:
        for node_id in (1, 2):
            row = self.world.nodes[node_id].driver.status()["members"][2]
            self.assertApproximates(row["expected_ms"], expected_s * 1000, 300)
            self.assertApproximates(row["remaining_ms"], remaining_s * 1000, 300)

    def test_nodes_that_restart_one_after_the_other_keep_the_end_of_a_frozen_member(self) -> None:
        for through in (2, 3):
            self.setUp()
            self.confirmed(through)
            self.world.freeze(3)
            self.restart(1)
            self.assert_remaining(60, 54)
            self.restart(2)
            self.assert_remaining(60, 48)

    def test_restarted_node_learns_the_latest_estimate_and_follows_later_ones(self) -> None:
        absence = self.confirmed(3)
        self.absences(3).update(absence.change_id, 200.0)
        self.restart(2)
        self.assert_remaining(200, 194)
        self.absences(3).update(absence.change_id, 400.0)
        self.world.run(1.0)
        self.assert_remaining(400, 399)

    def test_peers_impossible_report_does_not_make_the_next_hello_invalid(self) -> None:
        self.confirmed(3)
        ends = self.world.nodes[1].driver.peers.absence_ends
        (end,) = ends.report()
        huge = msgspec.structs.replace(end, revision=INT64_MAX, expected_ms=INT64_MAX, remaining_ms=INT64_MAX)
        ends.learn([huge, msgspec.structs.replace(huge, member=99)])
        (reported,) = msgspec.msgpack.decode(msgspec.msgpack.encode(ends.report()), type=list[AbsenceEnd])
        self.assertEqual(reported.member, 3)

    def test_report_does_not_apply_to_the_next_absence(self) -> None:
        absence = self.confirmed(3)
        self.restart(2)
        absence.end("done")
        self.until(lambda: self.world.quiet() and self.standing(1, 3) == "normal", "the return")
        self.confirmed(3)
        self.assert_remaining(60, 60)


class AnySourceTests(ElsewhereCase):
    """A request to end all of a member's planned absences."""

    def test_any_node_ends_the_absences_of_all_sources_and_announcers(self) -> None:
        for announcer, ender in product((1, 3), (1, 2, 3)):
            both = [self.confirmed(announcer), self.confirmed(3, "libvirt")]
            self.absences(ender).end_from(3, ANY_SOURCE)
            self.until(lambda: self.world.quiet() and self.standing(1, 3) == "normal", "the return")
            self.assertEqual([each.over for each in both], [True, True])
        self.world.check()

    def test_limited_user_ends_only_own_absences(self) -> None:
        own, other = self.confirmed(3, "backup [eve]", "eve"), self.confirmed(3, "libvirt")
        self.absences(2).end_from(3, ANY_SOURCE, "done", "eve")
        self.world.run(1.0)
        self.assertEqual((own.over, other.over), (True, False))

    def test_queued_absence_stays_queued(self) -> None:
        self.confirmed(3)
        queued = self.absences(1).hold(Notice("snapshot", {}, "backup", True, 5.0, 2, 60.0, policy=OPERATOR))
        for ender in (1, 3):
            self.absences(ender).end_from(2, ANY_SOURCE)
        self.world.run(1.0)
        self.assertEqual([each["change_id"] for each in self.absences(1).queued()], [queued.change_id])

    def test_absence_for_a_fault_continues(self) -> None:
        Machines(self.world).change(3, disk_hangs=True)
        for number in range(60):
            self.world.submit(1, b"k=%d" % number)
            self.world.run(0.05)
        (before,) = self.absences(3).in_progress()
        for ender in (2, 3):
            self.absences(ender).end_from(3, ANY_SOURCE)
        self.world.run(0.5)
        self.assertEqual([each["change_id"] for each in self.absences(3).in_progress()], [before["change_id"]])
