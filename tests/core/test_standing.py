"""Tests of the state machines for a member's standing and for a node's own."""

from typing import Any

import msgspec
from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import context, effects, examples, only, signals, standing
from tests.properties import given
from tests.simulation.reports.state_tables import STATE_TABLES, Decision
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.base.effects import Notify
from txvbcast.core.base.signals import OwnStandingChanged, PeerChanged
from txvbcast.core.base.states import OwnState
from txvbcast.core.node_states.standing import OwnStanding, Peer
from txvbcast.wire.messages import AbsenceOver, Inactive, Standing, StandingEntry

NORMAL, INACTIVE = Standing.NORMAL, Standing.INACTIVE
CATCHING_UP, FAILED = Standing.CATCHING_UP, Standing.FAILED


def inactive(
    change_id: int = 1, revision: int = 1, incarnation: int = 1, kind: str = "freeze", expected_ms: int = 4000
) -> Inactive:
    """Return an absence announcement from node 3."""
    return Inactive(3, incarnation, change_id, revision, kind, expected_ms, epoch=0, stored=0)


def logged(to: Standing, change_id: int = 1, incarnation: int = 1) -> StandingEntry:
    """Return a standing entry about node 3."""
    return standing(3, to, True, incarnation, change_id, kind="reboot", expected_ms=9000, source="master")


class PeerTests(unittest.TestCase):
    """Node 1's view of node 3, at second 50."""

    def setUp(self) -> None:
        self.context = context()
        self.context.now_s = 50.0
        self.peer = Peer.make(self.context, 3)

    @property
    def seen(self) -> tuple[Standing, float | None]:
        """The peer's standing and the deadline of its announcement."""
        return (self.peer.core.standing, self.peer.core.deadline_s)

    def apply_entries(self, *entries: StandingEntry, deadline_s: float = 70.0) -> list[Any]:
        """Apply these entries, and return the resulting signals."""
        for each in entries:
            self.peer.on_entry(each, deadline_s)
        return signals(self.context)

    def test_new_peer_is_normal(self) -> None:
        self.assertEqual(self.seen, (NORMAL, None))

    def test_announcement_takes_effect_before_the_log_records_it(self) -> None:
        self.assertTrue(self.peer.on_announcement(inactive(), 60.0))
        core = self.peer.core
        self.assertEqual(self.seen, (INACTIVE, 60.0))
        self.assertEqual((core.kind, core.source, core.expected_ms), ("freeze", "self", 4000))
        self.assertEqual((core.announced_s, core.since_s, core.absence), (50.0, 50.0, (1, 1)))
        self.assertEqual(signals(self.context), [PeerChanged(3, INACTIVE, None)])

    def test_each_standing_change_is_signalled_once_with_its_entry(self) -> None:
        self.peer.on_announcement(inactive(), 60.0)
        away, catching_up, normal = logged(INACTIVE), logged(CATCHING_UP), logged(NORMAL)
        reported = [*signals(self.context), *self.apply_entries(away, catching_up, normal)]
        self.assertEqual(
            reported,
            [PeerChanged(3, INACTIVE, None), PeerChanged(3, CATCHING_UP, catching_up), PeerChanged(3, NORMAL, normal)],
        )
        self.assertEqual(self.seen, (NORMAL, None))

    def test_since_changes_only_with_the_standing(self) -> None:
        self.peer.on_announcement(inactive(), 60.0)
        self.context.now_s = 52.0
        self.apply_entries(logged(INACTIVE))
        self.assertEqual(self.peer.core.since_s, 50.0)
        self.apply_entries(logged(CATCHING_UP))
        self.assertEqual(self.peer.core.since_s, 52.0)

    def test_duplicate_and_stale_announcements_are_ignored(self) -> None:
        self.assertTrue(self.peer.on_announcement(inactive(2, 5, 3), 60.0))
        for late in (inactive(2, 5, 3), inactive(2, 4, 3), inactive(1, 9, 3), inactive(9, 9, 2)):
            self.assertFalse(self.peer.on_announcement(late, 99.0))
        self.assertEqual(self.seen, (INACTIVE, 60.0))
        self.assertEqual(len(signals(self.context)), 1)

    def test_new_estimate_moves_the_deadline_without_a_signal(self) -> None:
        self.peer.on_announcement(inactive(), 60.0)
        signals(self.context)
        self.context.now_s = 55.0
        self.assertTrue(self.peer.on_announcement(inactive(1, 2, expected_ms=20_000), 90.0))
        core = self.peer.core
        self.assertEqual((self.seen, core.expected_ms, core.announced_s), ((INACTIVE, 90.0), 20_000, 55.0))
        self.assertEqual(signals(self.context), [])

    def announce_and_miss_a_proxy_announcement(self) -> None:
        """Let node 3 announce an absence until second 500, and a proxy a later one until 60 that it never adopts."""
        self.peer.on_announcement(inactive(1), 500.0)
        self.peer.on_announcement(msgspec.structs.replace(inactive(2, revision=0), source="node 2: operator"), 60.0)
        self.apply_entries(logged(INACTIVE))
        self.assertEqual(self.seen, (INACTIVE, 500.0))

    def test_return_leaves_only_the_deadline_of_a_later_proxy_announcement(self) -> None:
        self.announce_and_miss_a_proxy_announcement()
        self.apply_entries(logged(CATCHING_UP), logged(NORMAL))
        self.assertEqual(self.seen, (INACTIVE, 60.0))
        self.context.now_s = 60.0
        self.peer.on_tick(NORMAL)
        self.assertEqual(self.seen, (NORMAL, None))

    def test_return_takes_effect_at_once_if_the_later_proxy_announcement_has_expired(self) -> None:
        self.announce_and_miss_a_proxy_announcement()
        self.context.now_s = 60.0
        self.apply_entries(logged(NORMAL))
        self.assertEqual(self.seen, (NORMAL, None))

    def test_missed_announcement_is_learned_from_the_log(self) -> None:
        away = logged(INACTIVE)
        self.assertEqual(self.apply_entries(away), [PeerChanged(3, INACTIVE, away)])
        core = self.peer.core
        self.assertEqual((self.seen, core.announced_s), ((INACTIVE, 70.0), 50.0))
        self.assertEqual((core.kind, core.source, core.expected_ms), ("reboot", "master", 9000))

    def test_announcement_after_its_entry_sets_the_deadline_at_any_revision(self) -> None:
        self.peer.on_announcement(inactive(1, 7), 60.0)
        self.apply_entries(logged(INACTIVE), logged(CATCHING_UP), logged(NORMAL))
        self.apply_entries(logged(INACTIVE, incarnation=2))
        self.assertEqual(self.seen, (INACTIVE, 70.0))
        self.assertTrue(self.peer.on_announcement(inactive(1, 1, incarnation=2), 65.0))
        self.assertEqual(self.seen, (INACTIVE, 65.0))

    def test_entry_for_an_announced_absence_keeps_the_announced_deadline(self) -> None:
        self.peer.on_announcement(inactive(expected_ms=4000), 60.0)
        self.apply_entries(logged(INACTIVE))
        self.assertEqual((self.seen, self.peer.core.expected_ms), ((INACTIVE, 60.0), 4000))

    def test_late_entry_does_not_bring_back_the_kind_of_an_ended_change(self) -> None:
        self.peer.on_announcement(inactive(kind="reboot"), 60.0)
        self.peer.on_announcement(inactive(revision=2, kind="freeze"), 55.0)
        self.apply_entries(logged(INACTIVE))
        self.assertEqual((self.peer.core.kind, self.peer.core.source), ("freeze", "self"))

    def test_entry_about_an_older_absence_does_not_override_an_announcement(self) -> None:
        self.peer.on_announcement(inactive(2), 60.0)
        signals(self.context)
        self.assertEqual(self.apply_entries(*map(logged, Standing)), [])
        self.assertEqual(self.seen, (INACTIVE, 60.0))
        self.apply_entries(logged(NORMAL, 2))
        self.assertEqual(self.seen, (NORMAL, None))

    def test_any_entry_is_followed_when_no_announcement_is_in_effect(self) -> None:
        self.apply_entries(logged(FAILED, 2))
        self.apply_entries(logged(CATCHING_UP, 1))
        self.assertEqual((self.seen, self.peer.core.absence), ((CATCHING_UP, None), (1, 2)))
        self.apply_entries(logged(NORMAL, 2), logged(CATCHING_UP, 1))
        self.assertFalse(self.peer.on_announcement(inactive(2), 60.0), "the log records that absence as ended")

    def test_later_absence_known_only_from_the_log_gets_its_own_deadline(self) -> None:
        """Found by simulation (invariant 11): a master marked a member failed within its announced time."""
        self.peer.on_announcement(inactive(1), 60.0)
        self.apply_entries(logged(INACTIVE, 2), deadline_s=90.0)
        self.assertEqual((self.seen, self.peer.core.absence), ((INACTIVE, 90.0), (1, 2)))
        self.apply_entries(logged(INACTIVE, 2), deadline_s=95.0)  # this entry removes its vote
        self.assertEqual(self.seen, (INACTIVE, 90.0))

    def test_failed_entry_ends_the_announcement_but_a_new_estimate_is_accepted(self) -> None:
        self.peer.on_announcement(inactive(), 60.0)
        self.apply_entries(logged(FAILED))
        self.assertEqual(self.seen, (FAILED, None))
        self.assertFalse(self.peer.on_announcement(inactive(), 80.0))
        self.assertTrue(self.peer.on_announcement(inactive(1, 2), 90.0))
        self.assertEqual(self.seen, (INACTIVE, 90.0))

    def test_announcement_of_an_ended_absence_is_ignored(self) -> None:
        for back in (CATCHING_UP, NORMAL):
            self.setUp()
            self.apply_entries(logged(INACTIVE, 2), logged(back, 2))
            self.assertFalse(self.peer.on_announcement(inactive(1, 8), 60.0))
            self.assertFalse(self.peer.on_announcement(inactive(2, 9), 60.0))
            self.assertIs(self.peer.core.standing, back)
            self.assertTrue(self.peer.on_announcement(inactive(3, 10), 60.0))
            self.assertEqual(self.seen, (INACTIVE, 60.0))

    def test_new_absence_during_catch_up_outlasts_the_old_normal_entry(self) -> None:
        self.peer.on_announcement(inactive(), 60.0)
        self.apply_entries(logged(INACTIVE), logged(CATCHING_UP))
        self.assertTrue(self.peer.on_announcement(inactive(2, 2), 90.0))
        self.apply_entries(logged(NORMAL))
        self.assertEqual(self.seen, (INACTIVE, 90.0))

    def test_normal_entry_restores_the_default_timeouts(self) -> None:
        self.apply_entries(logged(INACTIVE), logged(CATCHING_UP))
        self.assertEqual(self.seen, (CATCHING_UP, 70.0))
        self.apply_entries(logged(NORMAL))
        self.assertEqual(self.seen, (NORMAL, None))

    def test_normal_message_restores_the_default_timeouts_before_the_entry(self) -> None:
        self.apply_entries(logged(INACTIVE), logged(CATCHING_UP))
        self.peer.machine.returned()
        self.assertEqual(self.seen, (CATCHING_UP, None))
        self.apply_entries(logged(NORMAL))
        self.assertEqual(self.seen, (NORMAL, None))

    def test_normal_message_does_not_end_an_announced_absence(self) -> None:
        self.peer.on_announcement(inactive(), 60.0)
        self.peer.machine.returned()
        self.assertEqual(self.seen, (INACTIVE, 60.0))

    def test_replayed_log_leaves_no_deadline_from_finished_absences(self) -> None:
        self.apply_entries(
            logged(INACTIVE), logged(CATCHING_UP), logged(NORMAL), logged(INACTIVE, 2), logged(CATCHING_UP, 2)
        )
        self.apply_entries(logged(NORMAL, 2))
        self.assertEqual(self.seen, (NORMAL, None))


anything = st.one_of(
    st.builds(lambda to, k: logged(to, k), st.sampled_from(list(Standing)), st.integers(0, 3)),
    st.builds(lambda k, revision: inactive(k, revision), st.integers(1, 3), st.integers(0, 5)),
)


class PeerPropertyTests(unittest.TestCase):
    @examples(200)
    @given(st.lists(anything, max_size=12))
    def test_deadline_absence_and_signals_stay_consistent_in_any_order(
        self, inputs_seen: list[StandingEntry | Inactive]
    ) -> None:
        shared = context()
        peer = Peer.make(shared, 3)
        now = NORMAL
        for each in inputs_seen:
            before = peer.core.absence
            if isinstance(each, Inactive):
                peer.on_announcement(each, 60.0)
            else:
                peer.on_entry(each, 70.0)
            self.assertGreaterEqual(peer.core.absence, before)
            for reported in only(PeerChanged, signals(shared)):
                self.assertIsNot(reported.standing, now)
                now = reported.standing
            self.assertIs(peer.core.standing, now)
            if now is INACTIVE:
                self.assertIsNotNone(peer.core.deadline_s)
            if now in (NORMAL, FAILED):
                self.assertIsNone(peer.core.deadline_s)


OWN = next(chart for chart in STATE_TABLES if chart.name == "OwnMachine")
#: The inputs that the machine does not send to itself.
OUTSIDE = [name for name in OWN.inputs if not name.startswith("_")]


class OwnStandingTests(unittest.TestCase):
    """A node that has just started."""

    def setUp(self) -> None:
        self.context = context()
        self.own = OwnStanding.make(self.context)

    def reported(self) -> list[tuple[object, ...]]:
        """Return (before, state, reason) of each new event, and assert that matching signals were sent."""
        notices = only(Notify, effects(self.context))
        self.assertEqual(signals(self.context), [OwnStandingChanged(OwnState(each.facts["state"])) for each in notices])
        self.assertEqual({(each.kind, each.node_id) for each in notices} - {("own_standing", 1)}, set())
        return [(each.facts["before"], each.facts["state"], each.reason) for each in notices]

    def go(self, *inputs: str) -> str:
        """Send these inputs to the machine, and return its state."""
        for name in inputs:
            arguments = ("was paused",) if name == "recheck" else ()
            getattr(self.own.machine, name)(*arguments)
        return self.own.state.value

    def test_new_node_is_returning_until_it_is_marked_otherwise(self) -> None:
        self.assertEqual((self.own.state.value, self.reported()), ("returning", []))
        self.assertEqual(self.go("marked_absent", "recheck"), "returning")
        self.assertEqual(self.go("marked_catching_up", "marked_normal"), "normal")
        self.assertEqual(
            self.reported(),
            [
                ("returning", "catching_up", "fetching missed entries"),
                ("catching_up", "normal", "fetched all missed entries"),
            ],
        )

    def test_planned_absence_ignores_pauses_and_the_log_until_it_ends(self) -> None:
        self.go("marked_normal", "change_began")
        self.assertEqual(
            self.go("recheck", "marked_absent", "marked_catching_up", "marked_normal", "change_began"), "leaving"
        )
        self.reported()
        self.own.core.announced = True
        self.assertEqual(self.go("cleared"), "inactive")
        self.assertEqual(
            self.go("recheck", "marked_absent", "marked_catching_up", "marked_normal", "change_began"), "inactive"
        )
        self.assertEqual(self.go("changes_over"), "returning")
        self.assertFalse(self.own.core.announced)
        self.assertEqual(
            self.reported(),
            [
                ("leaving", "inactive", "finished draining flights and handing over mastership, if any"),
                ("inactive", "returning", "the VM change ended"),
            ],
        )
        self.assertEqual(self.go("marked_normal"), "normal")

    def test_change_that_ends_unannounced_returns_straight_to_normal(self) -> None:
        self.go("marked_normal", "change_began")
        self.reported()
        self.assertEqual(self.go("changes_over"), "normal")
        self.assertEqual(self.reported(), [("leaving", "normal", "the VM change ended before it was announced")])
        self.assertIn(CoverageProbe.CHANGE_OVER_BEFORE_ANNOUNCED, self.context.reached)

    def test_change_that_ends_after_its_announcement_moves_node_to_returning(self) -> None:
        self.go("marked_normal", "change_began")
        self.own.core.announced = True
        self.reported()
        self.assertEqual(self.go("changes_over"), "returning")
        self.assertFalse(self.own.core.announced)
        self.assertEqual(self.reported(), [("leaving", "returning", "the VM change ended")])
        self.assertEqual(self.go("marked_normal"), "normal")

    def test_change_before_the_return_moves_node_straight_to_inactive(self) -> None:
        reason = "an absence began before this node had returned from the previous one"
        for before in ((), ("marked_catching_up",)):
            self.setUp()
            state = self.go(*before)
            self.reported()
            self.assertEqual(self.go("change_began"), "inactive")
            self.assertEqual(self.reported(), [(state, "inactive", reason)])

    def test_unannounced_pause_moves_node_to_returning(self) -> None:
        reason = "this node was paused and is checking its standing with the master"
        for before in ("marked_normal", "marked_catching_up"):
            self.setUp()
            state = self.go(before)
            self.reported()
            self.assertEqual(self.go("recheck"), "returning")
            self.assertEqual(self.reported(), [(state, "returning", reason)])

    def test_being_marked_absent_moves_node_to_returning(self) -> None:
        for before in ("marked_normal", "marked_catching_up"):
            self.setUp()
            state = self.go(before)
            self.reported()
            self.assertEqual(self.go("marked_absent"), "returning")
            self.assertEqual(self.reported(), [(state, "returning", "the cluster has marked this node absent")])

    def test_normal_node_marked_as_catching_up_starts_catching_up(self) -> None:
        self.assertEqual(self.go("marked_normal", "marked_catching_up"), "catching_up")

    def test_repeated_marking_emits_no_event(self) -> None:
        for name, state in (("marked_normal", "normal"), ("marked_catching_up", "catching_up")):
            self.setUp()
            self.go(name)
            self.reported()
            self.assertEqual((self.go(name), self.reported()), (state, []))

    @examples()
    @given(st.lists(st.tuples(st.sampled_from(OUTSIDE), st.booleans()), max_size=15))
    def test_reported_state_always_follows_the_state_table(self, steps: list[tuple[str, bool]]) -> None:
        self.setUp()
        table = {(cell.state, cell.input): cell for cell in OWN.cells}
        for name, announced in steps:
            cell = table[self.own.state.value, name]
            if cell.decision is Decision.FORBIDDEN:
                continue
            self.own.core.announced = announced and cell.state == "leaving"
            to = cell.to
            if (cell.state, name) == ("leaving", "changes_over"):
                to = "returning" if announced else "normal"
            self.assertEqual(self.go(name), to)


class UnloggedProxyAnnouncementTests(unittest.SynchronousTestCase):
    def test_announcement_expires_after_a_late_entry_about_the_members_own_earlier_absence(self) -> None:
        peer = Peer.make(context(), 3)
        peer.on_announcement(Inactive(3, 1, 7, 0, "snapshot", 1000, 0, 0, "node 2"), 1.0)
        peer.on_over(AbsenceOver(3, 1, 7))
        for to in (Standing.INACTIVE, Standing.NORMAL):
            peer.on_entry(StandingEntry(3, to, True, 1, 6, source="self"), 1.0)
        peer.core.context.now_s = 2.0
        peer.on_tick(Standing.NORMAL)
        self.assertIs(peer.core.standing, Standing.NORMAL)
