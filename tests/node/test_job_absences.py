"""Tests of the lifetime and the key of a job's absence, in a simulated cluster."""

from itertools import product

import attrs

from tests.node.test_absences import AbsencesCase
from tests.tiers import extended
from txvbcast.config import InactivityConfig, ProtocolConfig
from txvbcast.core.base.notice import Notice
from txvbcast.errors import NoQuorum
from txvbcast.node.absence import extension
from txvbcast.node.absence.absence_key import AbsenceKey
from txvbcast.node.absence.policy import OPERATOR


class JobCase(AbsencesCase):
    """Jobs for node 3, whose estimates and steps are 2 s."""

    config = ProtocolConfig(1, (), inactivity=InactivityConfig(max_s=15.0))
    member = 3

    def begin(self, through: int, expected_s: float | None = None, source: str = "job") -> AbsenceKey:
        self.patch(extension, "JOB_STEP_S", 2.0)
        notice = Notice("device", {}, source, True, 5.0, self.member, expected_s, policy=OPERATOR)
        absence = self.absences(through).hold(notice)
        self.until(lambda: absence.confirmed, "the confirmation")
        return self.absences(through).key_of(absence)

    def report(self, key: AbsenceKey, seconds: float) -> str:
        """Keep reporting the job, and return the last state."""
        for _ in range(round(seconds / 0.25)):
            self.world.run(0.25)
            state, key = self.absences(key.announcer).renew(key, "job")
        return state

    def restart(self, node_id: int) -> None:
        self.world.crash(node_id)
        self.world.restart(node_id)
        self.until(lambda: self.world.nodes[node_id].driver.view.is_normal, "the restart")


class LifetimeTests(JobCase):
    def test_absence_lasts_while_it_is_reported_and_then_expires_within_a_step(self) -> None:
        for through in (2, 3):
            key = self.begin(through)
            self.assertEqual((self.report(key, 8), self.standing(1, 3)), ("held", "inactive"))
            self.world.run(3.25)
            self.assertEqual((self.report(key, 0.25), self.standing(1, 3)), ("expired", "normal"))

    def test_absence_expires_at_the_maximum(self) -> None:
        key = self.begin(3)
        self.assertEqual([self.report(key, 14.5), self.report(key, 2)], ["held", "expired"])

    def test_maximum_of_a_replacement_counts_from_the_start_of_the_job(self) -> None:
        key, states = self.begin(2), []
        for quarter in range(1, 29):
            self.world.run(0.25)
            states.append(self.absences(2).renew(key, "job", elapsed_s=10 + quarter / 4)[0])
        self.assertEqual((states[17], states[-1]), ("held", "expired"))

    def test_explicit_duration_is_not_extended(self) -> None:
        self.assertEqual(self.report(self.begin(3, 2.0), 3.25), "expired")
        key = self.begin(3)
        self.absences(3).update(key.change_id, 2.0)
        self.assertEqual(self.report(key, 3.25), "expired")

    def test_proxy_reports_the_expiry_even_if_the_member_returns_before_its_next_tick(self) -> None:
        for shift_s in (0.007 * each for each in range(8)):
            self.restart(3)
            self.world.run(2 + shift_s)
            self.assertEqual(self.report(self.begin(1, 1 + shift_s), 2.5), "expired")

    def test_facts_still_change_an_estimate_that_was_extended(self) -> None:
        key = self.begin(3)
        self.report(key, 2)
        self.absences(3).find(key.change_id).update({"expected_s": 10.0})
        self.world.run(10)
        self.assertEqual((self.report(key, 0.25), self.standing(1, 3)), ("held", "inactive"))

    def test_absence_outlasts_a_pause_of_many_steps(self) -> None:
        for loses_packets in (False, True):
            key = self.begin(2)
            self.world.freeze(3, loses_packets)
            self.assertEqual((self.report(key, 8), self.standing(1, 3)), ("held", "inactive"))
            self.world.thaw(3)
            self.assertEqual((self.report(key, 4), self.standing(1, 3)), ("held", "inactive"))
            self.absences(2).end_by(key, "job", "done")
            self.world.run_until(lambda: self.standing(1, 3) == "normal", 2.0 if loses_packets else 1.0, "the return")

    def test_report_does_not_revive_an_absence_that_was_ended_through_another_node(self) -> None:
        self.begin(3, 15.0, "other")
        for ender in (1, 3):
            key = self.begin(2)
            self.absences(ender).end_from(3, "job")
            self.assertEqual(self.report(key, 2), "ended")
            self.assertEqual([each["source"] for each in self.absences(3).in_progress()], ["other"])


@extended
class PauseTests(JobCase):
    """Jobs for node 1, the preferred master, whose pause outlasts a step and costs it its links."""

    config = ProtocolConfig(1, (), inactivity=InactivityConfig(max_s=40.0))
    member = 1

    def pause(self, through: int, seconds: float = 12.0, loses_packets: bool = True) -> AbsenceKey:
        self.until(self.world.quiet, "everything is settled")
        key = self.begin(through)
        self.report(key, 0.5)
        self.world.freeze(1, loses_packets)
        if through == 1:
            self.world.run(seconds)
        else:
            self.report(key, seconds)
        return key

    def assert_stays_absent(self, key: AbsenceKey) -> None:
        self.world.thaw(1)
        for _ in range(20):
            self.assertEqual(self.report(key, 0.25), "held")
            self.assertNotEqual(self.world.nodes[3].driver.view.master, 1)
        self.assertEqual((self.standing(3, 1), self.absences(1).is_announced(1)), ("inactive", True))

    def assert_returns(self, key: AbsenceKey, state: str) -> None:
        self.assertEqual((self.report(key, 5), self.standing(3, 1)), (state, "normal"))

    def test_resumed_member_stays_absent_until_an_operator_ends_the_absence_by_its_id(self) -> None:
        for through, loses_packets in product((2, 3, 1), (False, True)):
            key = self.pause(through, loses_packets=loses_packets)
            self.assert_stays_absent(key)
            self.world.run(0.1)
            (change,) = self.absences(1).in_progress()
            self.absences(1).end(change["change_id"])
            self.assert_returns(key, "ended")

    def test_member_that_was_paused_before_the_announcement_stays_absent(self) -> None:
        for through in (2, 3):
            self.world.freeze(1, True)
            self.world.run(3)
            key = self.begin(through)
            self.report(key, 12)
            self.assert_stays_absent(key)
            self.absences(through).end_by(key, "job", "done")
            self.assert_returns(key, "ended")

    def test_absence_that_was_ended_during_the_pause_stays_ended(self) -> None:
        for through, before_s, after_s in ((2, 12.0, 0.1), (1, 0.5, 12.0)):
            key = self.pause(through, before_s)
            self.world.run(0.1)
            self.absences(3).end_from(1, "job")
            self.world.run(after_s)
            self.world.thaw(1)
            self.assert_returns(key, "ended")

    def test_absence_that_was_ended_by_its_key_through_a_third_node_is_not_repeated(self) -> None:
        _, key = self.absences(2).renew(self.pause(2), "job")
        self.world.run(0.1)
        self.absences(3).end_by(key, "job", "done")
        self.world.thaw(1)
        self.assert_returns(key, "ended")

    def test_absence_of_a_killed_job_expires_within_a_step_of_the_pause(self) -> None:
        for through in (2, 1):
            key = self.pause(through)
            self.world.thaw(1)
            self.world.run(3.25)
            self.assert_returns(key, "expired")

    def test_pause_beyond_the_maximum_ends_the_absence(self) -> None:
        for through in (2, 1):
            key = self.pause(through, 42.0)
            self.world.thaw(1)
            self.assertEqual(self.report(key, 0.25), "expired")

    def test_restart_of_the_member_ends_the_absence(self) -> None:
        key = self.pause(2)
        self.restart(1)
        self.assert_returns(key, "ended")


class KeyTests(JobCase):
    def test_key_ends_only_its_own_absence_through_any_node_after_a_restart(self) -> None:
        for ender, order in product((1, 2, 3), (1, -1)):
            first, second = [self.begin(2, 15.0), self.begin(2, 15.0)][::order]
            self.restart(2)
            for key, source, left in ((first, "job [eve]", 2), (first, "job", 1), (second, "job", 0)):
                self.assertEqual(self.absences(ender).end_by(key, source, "done"), "orphaned")
                self.world.run(0.3)
                self.assertEqual(len(self.absences(3).in_progress()), left)
            self.assertEqual(self.standing(1, 3), "normal")

    def test_key_from_before_a_revert_spares_the_absence_that_repeats_its_id(self) -> None:
        stale = self.begin(3)
        self.absences(3).end(stale.change_id)
        self.world.nodes[3].driver.replica.changes.id_count = 0
        self.assertEqual(self.begin(3).change_id, stale.change_id)
        self.absences(3).end_by(stale, "job", "done")
        self.assertEqual(len(self.absences(3).in_progress()), 1)

    def test_own_absence_is_ended_only_by_its_node_or_its_restart(self) -> None:
        key = self.begin(3)
        self.assertRaises(KeyError, self.absences(1).end_by, key, "job", "done")
        self.restart(3)
        self.assertEqual(self.report(key, 0.25), "ended")

    def test_key_of_a_future_absence_is_rejected(self) -> None:
        key = attrs.evolve(self.begin(2), number=10**17)
        self.assertRaises(NoQuorum, self.absences(1).end_by, key, "job", "done")

    def test_malformed_key_is_rejected(self) -> None:
        for text in ("", "1.2.3", "1.1.1.1.1.-1", "1.1.1.1.1.1.1", "1.1.1.1.1." + "9" * 19):
            self.assertRaises(ValueError, AbsenceKey.parse, text)
