"""Tests of absence slots, deadlines and proxy announcements, in a simulated cluster."""

from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial import unittest

from tests.simulation.world import World
from txvbcast.config import InactivityConfig, ProtocolConfig, QuorumConfig
from txvbcast.core.base.notice import Notice
from txvbcast.interfaces import Clearance
from txvbcast.node.absence.absences import Absences
from txvbcast.node.absence.deferrable_changes import Absence
from txvbcast.node.absence.policy import OPERATOR


class AbsencesCase(unittest.SynchronousTestCase):
    """A settled cluster of three nodes."""

    config = ProtocolConfig(node_id=1, members=())

    def setUp(self) -> None:
        self.world = World(1, 3, config=self.config)
        self.until(self.world.quiet, "everything is settled")
        self.clearances: dict[int, Clearance] = {}

    def until(self, condition: Any, what: str) -> None:
        """Run the simulation until ``condition`` holds."""
        self.world.run_until(condition, 30.0, what)

    def absences(self, node_id: int) -> Absences:
        return self.world.nodes[node_id].driver.absences

    def hold(self, node_id: int, hold_s: float = 10.0, **more: Any) -> Absence:
        """Report a deferrable change, and store its clearance in ``clearances``."""
        driver = self.world.nodes[node_id].driver
        held = driver.absences.hold(
            Notice("migrate_out", {}, "test", True, hold_s, expected_s=2.0, **more, policy=OPERATOR)
        )
        held.go.addCallback(lambda go: self.clearances.__setitem__(node_id, go))
        return held

    def standing(self, node_id: int, of: int) -> str:
        """Return the standing of member ``of``, as node ``node_id`` sees it."""
        members = self.world.nodes[node_id].driver.status()["members"]
        return str(next(member["standing"] for member in members if member["node_id"] == of))


class AbsenceSlotTests(AbsencesCase):
    """Tests with the default of one absence at a time."""

    def test_only_absence_is_announced_and_confirmed(self) -> None:
        held = self.hold(2)
        self.until(lambda: 2 in self.clearances, "the answer")
        self.assertEqual(self.clearances[2], Clearance(confirmed=True))
        self.assertEqual((held.confirmed, held.unsafe, held.announced_s, held.over), (True, "", 2.0, False))
        held.end("done")
        self.until(self.world.quiet, "everything is settled")
        self.assertTrue(held.over)
        self.assertEqual([record["outcome"] for record in self.absences(2).documents()], ["done"])

    def test_confirmation_waits_for_the_drain(self) -> None:
        drained: Deferred[None] = Deferred()
        asked = []
        self.absences(2).wait_for_drain = lambda *arguments: asked.append(arguments) or drained
        self.hold(2)
        self.until(lambda: self.absences(2).documents()[-1]["confirmed"], "the cluster's response")
        later_s = self.absences(2).clock.seconds() + 0.2
        self.until(lambda: self.absences(2).clock.seconds() > later_s, "some time has passed")
        self.assertEqual((self.clearances, asked), ({}, [(2, 0.5, 0.0)]))
        drained.callback(None)
        self.until(lambda: 2 in self.clearances, "the answer")
        self.assertEqual(self.clearances[2], Clearance(confirmed=True))

    def delayed(self, delay_s: float, hold_s: float) -> tuple[float, float, float]:
        """Announce 2 s, and return the drain's limit, its delay and the resulting expected duration."""
        asked = []
        self.absences(2).drain_delay_s = lambda: delay_s
        self.absences(2).wait_for_drain = lambda *arguments: asked.append(arguments) or Deferred()
        held = self.hold(2, hold_s)
        self.until(lambda: bool(asked), "the cluster's response")
        return asked[0][1], asked[0][2], held.announced_s

    def test_drain_delay_that_fits_into_the_margin_leaves_the_estimate(self) -> None:
        limit_s, delay_s, expected_s = self.delayed(0.4, 10.0)
        self.assertEqual((limit_s, expected_s), (0.5, 2.0))
        self.assertAlmostEqual(delay_s, 0.4, places=1)

    def test_long_drain_delay_prolongs_the_absence(self) -> None:
        _, delay_s, expected_s = self.delayed(4.0, 10.0)
        self.assertAlmostEqual(delay_s, 4.0, places=1)
        self.assertAlmostEqual(expected_s, 6.0)
        self.world.run(4.0)
        self.world.nodes[2].freeze()
        self.world.run(2.0)
        self.assertEqual(self.standing(1, 2), "inactive")

    def test_drain_delay_leaves_time_for_the_drain_before_the_deadline(self) -> None:
        limit_s, delay_s, _ = self.delayed(30.0, 1.6)
        self.assertAlmostEqual(delay_s, 0.8, places=1)
        self.assertAlmostEqual(limit_s, 0.4, places=1)

    def test_second_of_two_simultaneous_absences_waits_for_the_first(self) -> None:
        changes = {node_id: self.hold(node_id) for node_id in (2, 3)}
        self.until(lambda: bool(self.clearances), "the first answer")
        self.world.run(2.0)
        ((first, go),) = self.clearances.items()
        second = 5 - first
        self.assertEqual(go, Clearance(confirmed=True))
        self.assertEqual(self.standing(1, second), "normal")
        self.assertIn(f"node {first} is inactive", self.absences(second).refusal(policy=OPERATOR))
        changes[first].end("done")
        self.until(lambda: second in self.clearances, "the second answer")
        self.assertEqual(self.clearances[second], Clearance(confirmed=True))
        self.assertEqual(self.standing(1, first), "normal")

    def test_change_is_announced_and_cleared_at_its_deadline(self) -> None:
        self.hold(2)
        self.until(lambda: 2 in self.clearances, "the first answer")
        asked_s = self.world.clock.seconds()
        held = self.hold(3, hold_s=1.5)
        self.until(lambda: 3 in self.clearances, "the answer at the deadline")
        self.assertAlmostEqual(self.world.clock.seconds() - asked_s, 1.5, 1)
        self.assertFalse(self.clearances[3].confirmed)
        self.assertIn("node 2 is inactive", self.clearances[3].unsafe)
        self.assertTrue(held.is_in_effect)
        self.until(lambda: self.standing(1, 3) == "inactive", "the announcement")

    def test_change_whose_deadline_has_passed_is_still_announced(self) -> None:
        self.hold(2, hold_s=-1.0)
        self.until(lambda: 2 in self.clearances, "the answer")
        self.until(lambda: self.standing(1, 2) == "inactive", "the announcement")

    def test_change_cancelled_while_queued_is_never_announced(self) -> None:
        self.hold(2)
        self.until(lambda: 2 in self.clearances, "the first answer")
        held = self.hold(3)
        self.world.run(0.5)
        held.update({"remaining_bytes": 1})
        held.end("cancelled")
        self.until(lambda: 3 in self.clearances, "the answer")
        self.assertFalse(self.clearances[3].confirmed)
        self.world.run(5.0)
        self.assertEqual((held.record, self.absences(3).documents()), (None, []))

    def test_clearance_is_kept_for_later_callers(self) -> None:
        held = self.hold(2)
        self.until(lambda: 2 in self.clearances, "the answer")
        self.assertEqual(self.successResultOf(held.go), Clearance(confirmed=True))

    def test_non_deferrable_change_is_announced_immediately(self) -> None:
        self.hold(2)
        self.until(lambda: 2 in self.clearances, "the first answer")
        self.world.nodes[3].driver.absences.hold(Notice("freeze", {}, "test", False, policy=OPERATOR))
        self.assertEqual([record["kind"] for record in self.absences(3).documents()], ["freeze"])

    def test_changes_begun_during_a_core_step_get_their_own_ids_and_can_end(self) -> None:
        driver = self.world.nodes[2].driver
        begun: list[Absence] = []

        def begin(event: object) -> None:
            unsubscribe()
            for kind in ("snapshot", "memory"):
                begun.append(driver.absences.hold(Notice(kind, {}, "test", False, policy=OPERATOR)))
            begun[0].end("cancelled")

        unsubscribe = driver.events.subscribe(begin)
        self.hold(2)
        self.until(lambda: len(begun) == 2 and begun[1].confirmed, "the answer")
        kinds = {record["change_id"]: (record["kind"], record["outcome"]) for record in driver.absences.documents()}
        self.assertEqual(kinds[begun[0].change_id], ("snapshot", "cancelled"))
        self.assertEqual(kinds[begun[1].change_id], ("memory", None))

    def test_new_facts_update_the_estimate_unless_the_difference_is_small(self) -> None:
        held = self.world.nodes[2].driver.absences.hold(Notice("migrate_out", {}, "test", True, policy=OPERATOR))
        held.go.addCallback(lambda go: self.clearances.__setitem__(2, go))
        self.until(lambda: 2 in self.clearances, "the answer")
        held.update({"remaining_bytes": 60e9, "bandwidth_bytes_per_s": 1e9})
        (record,) = self.absences(2).documents()
        self.assertEqual((record["announced_ms"], record["basis"]), (5000, "formula"))
        self.assertGreater(int(str(record["expected_ms"])), 60_000)
        self.until(lambda: self.expected_ms(1, 2) == 60_000, "the new estimate")
        held.update({"remaining_bytes": 59e9})
        self.assertEqual(self.absences(2).documents()[0]["expected_ms"], record["expected_ms"])

    def expected_ms(self, node_id: int, of: int) -> int:
        """Return how long node ``node_id`` expects member ``of`` to be absent."""
        members = self.world.nodes[node_id].driver.status()["members"]
        return int(next(member["expected_ms"] or 0 for member in members if member["node_id"] == of))

    def test_halt_clears_queued_and_later_changes_unconfirmed(self) -> None:
        self.hold(2)
        self.until(lambda: 2 in self.clearances, "the first answer")
        self.hold(3)
        driver = self.world.nodes[3].driver
        self.world.run(0.2)
        driver.halt()
        late = driver.absences.hold(Notice("freeze", {}, "test", False, policy=OPERATOR))
        self.world.run(0.1)  # well before the deadline
        self.assertEqual(self.clearances[3].confirmed, False)
        self.assertEqual(self.successResultOf(late.go), Clearance(confirmed=False, unsafe="this node has stopped"))


class ConcurrentAbsenceTests(AbsencesCase):
    """Tests with two absence slots and a planned floor of one voter."""

    config = ProtocolConfig(
        node_id=1, members=(), inactivity=InactivityConfig(at_once=2), quorum=QuorumConfig(planned_floor=1)
    )

    def test_two_absences_are_confirmed_when_at_once_is_two(self) -> None:
        self.hold(2)
        self.hold(3)
        self.until(lambda: len(self.clearances) == 2, "both answers")
        self.assertEqual(self.clearances, {2: Clearance(confirmed=True), 3: Clearance(confirmed=True)})

    def test_last_normal_voter_is_refused_with_a_reason(self) -> None:
        for node_id in (2, 3):
            self.hold(node_id)
        self.until(lambda: len(self.clearances) == 2, "both answers")
        self.assertIn("without node 1 only 0 of 1 voters would be normal", self.absences(1).refusal(policy=OPERATOR))


class RefusalTests(AbsencesCase):
    """Tests of whether the cluster can afford an absence now."""

    def test_any_node_allows_any_member_in_a_settled_cluster(self) -> None:
        for node_id in (1, 2, 3):
            self.assertEqual(
                [self.absences(node_id).refusal(of, 60.0, policy=OPERATOR) for of in (None, 1, 2, 3)], [""] * 4
            )

    def test_absence_longer_than_the_maximum_is_refused(self) -> None:
        self.assertIn("longer than inactivity.max (1h)", self.absences(1).refusal(2, 3601.0, policy=OPERATOR))

    def test_unknown_member_raises_value_error(self) -> None:
        with self.assertRaises(ValueError) as caught:
            self.absences(1).refusal(4, policy=OPERATOR)
        self.assertIn("node 4 is not a member; the members are: 1, 2, 3", str(caught.exception))

    def test_absence_is_refused_without_a_master(self) -> None:
        self.world.network.isolate(3)
        self.until(lambda: not self.world.nodes[3].driver.replica.master, "the loss of the master")
        self.assertIn("no master is known", self.absences(3).refusal(policy=OPERATOR))


class ProxyAnnouncementTests(AbsencesCase):
    def announce_for(self, announcer: int, member: int, expected_s: float = 3.0) -> Absence:
        """Announce on node ``announcer`` that ``member`` is frozen."""
        driver = self.world.nodes[announcer].driver
        held = driver.absences.hold(Notice("freeze", {}, "test", False, None, member, expected_s, policy=OPERATOR))
        held.go.addCallback(lambda go: self.clearances.__setitem__(announcer, go))
        return held

    def test_running_member_stays_inactive_until_the_announcer_ends_the_change(self) -> None:
        held = self.announce_for(2, 3)
        self.until(lambda: 2 in self.clearances, "the answer")
        self.assertEqual(self.clearances[2], Clearance(confirmed=True))
        self.assertEqual([self.standing(node_id, 3) for node_id in (1, 2, 3)], ["inactive"] * 3)
        (own,) = self.absences(3).documents()
        self.assertEqual((own["member"], own["source"], own["outcome"]), (3, "node 2: test", None))
        self.world.run(2.0)
        self.assertEqual(self.standing(1, 3), "inactive")
        held.end("done")
        self.until(self.world.quiet, "everything is settled")
        self.assertEqual([self.absences(node_id).documents()[0]["outcome"] for node_id in (2, 3)], ["done", "done"])

    def test_history_lists_an_unconfirmed_announcement_only_if_it_is_a_watchers_revert(self) -> None:
        self.world.crash(1)
        self.world.crash(3)
        driver, revert = self.world.nodes[2].driver, "libvirt-watcher host1 revert [hypervisor]"
        for source in ("libvirt-watcher suspend [hypervisor]", "nightly revert", revert):
            held = driver.absences.hold(Notice("suspend", {}, source, False, None, 3, policy=OPERATOR))
            self.world.run(1.0)
            held.end("done")
            self.world.run(0.1)
        listed = [(each["source"], each["confirmed"]) for each in driver.history()["absences"]]
        self.assertEqual(listed, [(revert, False)])

    def test_frozen_member_is_not_failed_during_the_announced_time(self) -> None:
        self.world.freeze(3)
        self.announce_for(2, 3, 5.0)
        self.until(lambda: 2 in self.clearances, "the answer")
        self.world.run(4.0)
        self.assertEqual(self.standing(1, 3), "inactive")
        self.world.thaw(3)
        self.until(self.world.quiet, "everything is settled")
        self.assertEqual([event for _, _, event in self.world.events if event["kind"] == "node_failed"], [])

    def test_silent_member_fails_once_the_announcement_ends(self) -> None:
        self.world.freeze(3)
        held = self.announce_for(2, 3, 60.0)
        self.until(lambda: 2 in self.clearances, "the answer")
        held.end("done")
        self.until(lambda: self.standing(1, 3) == "failed", "the failure")

    def test_earlier_announcer_accepts_an_announcement_about_itself(self) -> None:
        for member in (2, 1):
            held = self.announce_for(3, member)
            self.until(lambda: 3 in self.clearances, "the answer")
            held.end("done")
            self.until(self.world.quiet, "everything is settled")
            del self.clearances[3]
        self.announce_for(2, 3)
        self.until(lambda: 2 in self.clearances, "the answer")
        self.assertEqual(len(self.absences(3).documents()), 3)

    def test_unended_announcement_expires_on_both_nodes(self) -> None:
        self.announce_for(2, 3, 0.5)
        self.until(lambda: 2 in self.clearances, "the answer")
        self.until(self.world.quiet, "everything is settled")
        outcomes = {self.absences(node_id).documents()[0]["outcome"] for node_id in (2, 3)}
        self.assertLessEqual(outcomes, {"overdue", "done"})
        self.assertIn("overdue", outcomes)

    def test_detected_pause_is_reported_with_its_evidence(self) -> None:
        self.world.nodes[2].driver.was_paused(2.0, "its marker has moved")
        self.until(self.world.quiet, "everything is settled")
        reasons = [str(event["reason"]) for _, node_id, event in self.world.events if node_id == 2]
        self.assertIn("this node was paused for about 2.0 s: its marker has moved", reasons)


class LearningTests(AbsencesCase):
    """Tests of the absence history, and of the estimates learned from it."""

    def test_duration_is_learned_per_kind_and_source(self) -> None:
        driver = self.world.nodes[2].driver
        for _ in range(5):
            held = driver.absences.hold(Notice("snapshot", {}, "test", False, policy=OPERATOR))
            self.world.run(3.0)
            held.end("done")
            self.until(self.world.quiet, "everything is settled")
        driver.absences.hold(Notice("snapshot", {}, "test", False, policy=OPERATOR))
        record = self.absences(2).documents()[-1]
        self.assertEqual((record["announced_ms"], record["basis"]), (3000, "learned"))
        other = driver.absences.hold(Notice("snapshot", {}, "somebody else", False, policy=OPERATOR))
        self.assertEqual((other.announced_s, self.absences(2).documents()[-1]["basis"]), (10.0, "fixed"))

    def test_history_survives_a_restart(self) -> None:
        held = self.hold(2)
        self.until(lambda: 2 in self.clearances, "the answer")
        held.end("done")
        self.until(self.world.quiet, "everything is settled")
        before = self.world.nodes[2].driver.history()
        self.world.crash(2)
        self.world.restart(2)
        self.until(self.world.quiet, "everything is settled")
        self.assertEqual(self.world.nodes[2].driver.history(), before)
        self.assertEqual([(past["kind"], past["outcome"]) for past in before["absences"]], [("migrate_out", "done")])

    def test_absence_that_spans_a_restart_is_recorded_and_learned(self) -> None:
        for number in range(5):
            held = self.world.nodes[2].driver.absences.hold(Notice("reboot", {}, "test", True, 10.0, policy=OPERATOR))
            held.go.addCallback(lambda go: self.clearances.__setitem__(2, go))
            self.until(lambda: self.clearances.pop(2, None), "the answer")
            self.world.run(1.0)
            self.world.crash(2)
            self.world.run(30.0)
            self.world.restart(2)
            self.until(self.world.quiet, "everything is settled")
            history = self.world.nodes[2].driver.history()
            self.assertEqual(len(history["absences"]), number + 1)
        for past in history["absences"]:
            self.assertEqual((past["kind"], past["source"], past["outcome"]), ("reboot", "test", "done"))
            self.assertEqual((past["announced_ms"], past["basis"], past["confirmed"]), (120_000, "fixed", True))
            self.assertTrue(31_000 <= past["actual_ms"] < 33_000, past)
        self.world.nodes[2].driver.absences.hold(Notice("reboot", {}, "test", False, policy=OPERATOR))
        record = self.absences(2).documents()[-1]
        self.assertEqual((record["basis"], 31_000 <= record["announced_ms"] < 33_000), ("learned", True), record)

    def test_ended_absence_and_unannounced_restart_add_no_record(self) -> None:
        held = self.hold(2)
        self.until(lambda: 2 in self.clearances, "the answer")
        held.end("done")
        self.until(self.world.quiet, "everything is settled")
        for _ in range(2):
            self.world.crash(2)
            self.world.run(30.0)
            self.world.restart(2)
            self.until(self.world.quiet, "everything is settled")
        (past,) = self.world.nodes[2].driver.history()["absences"]
        self.assertLess(past["actual_ms"], 5000)

    def test_platform_estimate_that_is_always_too_short_is_replaced(self) -> None:
        """A later update from the platform counts from that moment, and is used again."""
        driver = self.world.nodes[2].driver
        for _ in range(5):
            driver.absences.hold(Notice("freeze", {"expected_s": 2.0}, "test", False, policy=OPERATOR))
            self.world.freeze(2)
            self.world.run(7.0)
            self.world.thaw(2)
            self.until(self.world.quiet, "everything is settled")
        self.assertEqual({record["outcome"] for record in self.absences(2).documents()}, {"overdue"})
        held = driver.absences.hold(Notice("freeze", {"expected_s": 2.0}, "test", False, policy=OPERATOR))
        record = self.absences(2).documents()[-1]
        self.assertEqual((record["announced_ms"], record["basis"]), (7000, "learned"))
        self.world.run(6.0)
        held.update({"expected_s": 4.0})
        record = self.absences(2).documents()[-1]
        self.assertEqual((record["expected_ms"], record["basis"]), (10_000, "platform"))


class EndBySourceTests(AbsencesCase):
    """Ending node 3's absences by their source."""

    def begin(self, through: int, source: str) -> None:
        begun = self.absences(through).begin("snapshot", 300.0, source=source, member=3)
        self.until(lambda: begun.called and self.standing(1, 3) == self.standing(2, 3) == "inactive", "the response")

    def sources(self) -> list[object]:
        return [each["source"] for each in self.absences(3).in_progress()]

    def test_any_node_ends_what_any_node_has_announced(self) -> None:
        for announcer in (1, 2, 3):
            for ender in (1, 2, 3):
                self.begin(announcer, "backup")
                ended = self.absences(ender).end_from(3, "backup")
                self.assertEqual(ended, None if announcer == 3 != ender else True, (announcer, ender))
                self.until(lambda: self.world.quiet() and not self.absences(announcer).in_progress(), "the return")  # noqa: B023
                self.assertEqual((self.sources(), self.standing(1, 3)), ([], "normal"))
                self.assertIs(self.absences(ender).end_from(3, "backup"), False)
        self.world.check()

    def test_absences_from_other_sources_continue(self) -> None:
        self.begin(2, "backup")
        self.begin(3, "migration")
        for source in ("up", "self", "backup [eve]"):
            self.absences(1).end_from(3, source)
        self.world.run(1)
        self.assertEqual(self.sources(), ["node 2: backup", "migration"])
        self.absences(1).end_from(3, "backup", "failed")
        self.world.run(1)
        self.assertEqual((self.sources(), self.standing(1, 3)), (["migration"], "inactive"))
        self.assertEqual(self.absences(3).documents()[0]["outcome"], "failed")

    def test_request_that_a_partition_has_lost_is_repeated_on_a_new_link(self) -> None:
        self.begin(3, "backup")
        self.world.network.isolate(3)
        self.world.network.break_link(1, 3, "partitioned")
        self.world.run(2)
        self.absences(1).end_from(3, "backup")
        self.world.run(2)
        self.assertEqual(self.sources(), ["backup"])
        self.world.network.heal()
        self.world.run(5)
        self.assertEqual((self.sources(), self.standing(1, 3)), ([], "normal"))

    def test_request_reaches_a_frozen_member_and_spares_a_later_absence(self) -> None:
        self.begin(3, "backup")
        self.world.freeze(3)
        self.world.run(2)
        self.absences(1).end_from(3, "backup")
        self.world.run(3)
        self.world.thaw(3)
        self.until(lambda: self.standing(1, 3) == "normal" and self.world.quiet(), "the return")
        self.begin(3, "backup")
        self.world.freeze(3)
        self.world.run(5)
        self.world.thaw(3)
        self.world.run(5)
        self.assertEqual(self.sources(), ["backup"])

    def test_queued_absence_is_never_announced(self) -> None:
        self.begin(3, "backup")
        queued = self.hold(2)
        self.assertIs(self.absences(2).end_from(None, "test", "cancelled"), True)
        self.assertEqual((queued.over, self.absences(2).queued(), self.absences(2).documents()), (True, [], []))
