"""Tests of the end-of-turn callback queue, and of the clock for periodic timers."""

from itertools import pairwise

from twisted.internet.task import Clock
from twisted.trial import unittest

from txvbcast.runtime.clock import EndOfTurnQueue, PeriodicClock


class EndOfTurnQueueTests(unittest.TestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.turn = EndOfTurnQueue(self.clock)
        self.called: list[str] = []

    def queue(self, name: str) -> None:
        """Queue a callback that records ``name``."""
        self.turn.at_end(lambda: self.called.append(name))

    def test_callbacks_run_once_in_order_from_one_timer(self) -> None:
        self.queue("a")
        self.queue("b")
        self.turn.at_end_first(lambda: self.called.append("first"))
        self.assertEqual((self.called, len(self.clock.getDelayedCalls())), ([], 1))
        self.clock.advance(0)
        self.assertEqual((self.called, self.clock.getDelayedCalls()), (["first", "a", "b"], []))

    def test_nested_callbacks_run_in_the_same_turn_with_urgent_ones_first(self) -> None:
        self.turn.at_end(lambda: self.turn.at_end_first(lambda: self.called.append("disk")))
        self.turn.at_end(lambda: self.queue("later"))
        self.queue("links")
        self.clock.advance(0)
        self.assertEqual(self.called, ["disk", "links", "later"])

    def test_exception_propagates_and_the_remaining_callbacks_run_next(self) -> None:
        self.turn.at_end(lambda: [].pop())
        self.queue("b")
        with self.assertRaises(IndexError):
            self.clock.advance(0)
        self.clock.advance(0)
        self.assertEqual((self.called, self.clock.getDelayedCalls()), (["b"], []))

    def test_failure_to_set_the_timer_does_not_disable_the_queue(self) -> None:
        def overflow(*args: object) -> None:
            raise RecursionError

        patch = self.patch(self.clock, "callLater", overflow)
        self.assertRaises(RecursionError, self.queue, "a")
        patch.restore()
        self.queue("b")
        self.clock.advance(0)
        self.assertEqual(self.called, ["a", "b"])


class PeriodicClockTests(unittest.SynchronousTestCase):
    def test_timers_keep_their_intervals_and_come_to_share_wakeups(self) -> None:
        clock = Clock()
        periodic = PeriodicClock(clock)
        times: dict[float, list[float]] = {0.05: [], 0.25: []}

        def repeat(interval_s: float) -> None:
            times[interval_s].append(round(clock.seconds(), 5))
            periodic.callLater(interval_s, repeat, interval_s)

        for interval_s in times:
            clock.advance(0.037)
            repeat(interval_s)
        while clock.seconds() < 5:
            clock.advance(min(call.getTime() for call in clock.getDelayedCalls()) - clock.seconds())
        self.assertLessEqual(set(times[0.25][5:-1]), set(times[0.05]))
        for interval_s, fired in times.items():
            gaps = [round((after - before) / interval_s, 3) for before, after in pairwise(fired)]
            self.assertEqual((min(gaps), max(gaps), set(gaps[5:])), (0.8, 1, {1}))
