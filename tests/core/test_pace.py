"""Tests of when a returning member has caught up with a log that keeps growing."""

from types import SimpleNamespace
from typing import Any

from twisted.trial import unittest

from tests.core.samples import context, standing
from txvbcast.core.base.membership_table import initial, with_standing
from txvbcast.core.terms.pace import Pace
from txvbcast.wire.messages import Standing

TICK_S = 0.125


class PaceTests(unittest.SynchronousTestCase):
    """Node 3 is catching up, while the log grows by one entry in each tick. The heartbeat timeout is 0.4 s."""

    def setUp(self) -> None:
        self.term: Any = SimpleNamespace(journal=SimpleNamespace(tail=100, committed=100, begin=0), stored={3: 0})
        self.set_standing(Standing.CATCHING_UP)
        self.pace = Pace(context(), 100, 100)
        self.wait(TICK_S)

    def set_standing(self, to: Standing) -> None:
        self.term.journal.table = with_standing(initial((1, 2, 3)), 1, standing(3, to))

    def wait(self, seconds: float) -> bool:
        """Let time pass, and return whether the member has caught up."""
        for _ in range(round(seconds / TICK_S)):
            self.pace.context.now_s += TICK_S
            self.term.journal.tail += 1
            self.term.journal.committed += 1
            self.pace.on_tick(self.term)
        return self.pace.has_caught_up(self.term, 3)

    def rounds(self, *durations_s: float) -> list[bool]:
        """Store the current log in each of these times, and return whether the member had caught up after each."""
        results = []
        for duration_s in durations_s:
            tail = self.term.journal.tail
            self.wait(duration_s - TICK_S)
            self.term.stored[3] = tail
            results.append(self.wait(TICK_S))
        return results

    def fetch(self, seconds: float, entries_per_tick: float) -> list[int]:
        """Store the log at a steady rate, and return the member's lag in entries whenever it had caught up."""
        lags, first = [], self.term.stored[3]
        for tick in range(1, round(seconds / TICK_S)):
            self.term.stored[3] = min(self.term.journal.tail, first + int(tick * entries_per_tick))
            if self.wait(TICK_S):
                lags.append(self.term.journal.tail - self.term.stored[3])
        return lags

    def test_absence_counts_as_no_round(self) -> None:
        self.set_standing(Standing.INACTIVE)
        self.wait(TICK_S)
        self.assertEqual(self.rounds(10, 10), [False, True])
        self.set_standing(Standing.CATCHING_UP)
        self.assertEqual([self.wait(0), self.wait(TICK_S), *self.rounds(10)], [False] * 3)

    def test_member_that_slowly_reduces_its_backlog_has_caught_up_only_at_its_end(self) -> None:
        self.assertLess(max(self.fetch(150, 1.1)) * TICK_S, 1.5)

    def test_member_whose_backlog_stays_the_same_has_not_caught_up(self) -> None:
        self.assertEqual(self.fetch(100, 1), [])

    def test_stall_does_not_excuse_a_backlog(self) -> None:
        self.assertEqual([self.fetch(30, 1), self.wait(6), self.fetch(100, 1)], [[], False, []])

    def test_member_for_which_commits_wait_keeps_pace_despite_its_backlog(self) -> None:
        self.term.journal.committed = 0
        self.assertNotEqual(self.fetch(40, 1), [])

    def test_member_that_needs_one_snapshot_after_another_has_not_caught_up(self) -> None:
        for _ in range(4):
            self.term.journal.begin = self.term.journal.tail
            self.assertEqual(self.rounds(5), [False])

    def test_member_with_the_log_of_the_previous_tick_has_caught_up(self) -> None:
        self.assertEqual(self.rounds(TICK_S), [True])
        self.assertFalse(self.wait(TICK_S))

    def test_member_that_gains_ground_has_caught_up_only_after_two_equal_rounds(self) -> None:
        self.assertEqual(self.rounds(4, 2, 1, 1), [False, False, False, True])

    def test_member_that_loses_ground_has_not_caught_up(self) -> None:
        self.assertEqual(self.rounds(1, 2, 4), [False, False, False])

    def test_short_rounds_may_differ_by_half_a_heartbeat_timeout(self) -> None:
        self.assertEqual(self.rounds(0.5, 0.625, 0.875), [False, True, False])

    def test_long_rounds_may_differ_by_an_eighth(self) -> None:
        self.assertEqual(self.rounds(7, 8, 9.25), [False, True, False])

    def test_member_whose_rounds_vary_without_a_trend_keeps_pace(self) -> None:
        self.assertEqual(self.rounds(1, 3, 2), [False, False, True])

    def test_member_that_stays_far_behind_has_not_caught_up(self) -> None:
        self.assertEqual(self.rounds(60, 60), [False, False])

    def test_member_that_stalls_no_longer_keeps_pace(self) -> None:
        self.rounds(1, 1)
        self.assertEqual([self.wait(1), self.wait(0.25)], [True, False])

    def test_inactive_member_keeps_pace_but_a_failed_one_does_not(self) -> None:
        self.set_standing(Standing.INACTIVE)
        self.wait(TICK_S)
        self.assertEqual(self.rounds(1, 1), [False, True])
        self.set_standing(Standing.FAILED)
        self.assertFalse(self.wait(TICK_S))
