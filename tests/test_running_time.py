"""Tests of the reactor proxy whose timers leave out the node's pauses."""

from twisted.internet.task import Clock
from twisted.trial import unittest

from txvbcast.monotonic import GAP_S_MAX, RunningTimeReactor

STEP_S = 0.125


class RunningTimeTests(unittest.TestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.timeouts = RunningTimeReactor(self.clock)
        self.timeouts.start_sampling()
        self.fired: list[str] = []
        self.timer = self.timeouts.callLater(10, self.fired.append, "timeout")

    def run_for(self, seconds: float) -> None:
        self.clock.pump([STEP_S] * round(seconds / STEP_S))

    def assert_fires_in(self, seconds: float) -> None:
        self.run_for(seconds - STEP_S)
        self.assertEqual(self.fired, [])
        self.run_for(STEP_S)
        self.assertEqual(self.fired, ["timeout"])

    def test_timer_is_punctual_without_a_pause(self) -> None:
        self.assert_fires_in(10)

    def test_pause_beyond_the_deadline_does_not_count(self) -> None:
        self.run_for(4)
        self.clock.advance(3600)
        self.assert_fires_in(6 - GAP_S_MAX)

    def test_pauses_that_end_before_the_deadline_do_not_count(self) -> None:
        self.clock.pump([4, 4])
        self.assert_fires_in(10 - 2 * GAP_S_MAX)

    def test_reset_after_a_pause_restarts_the_whole_delay(self) -> None:
        self.clock.advance(3600)
        self.timer.reset(10)
        self.assert_fires_in(10)

    def test_timer_that_was_postponed_can_be_cancelled(self) -> None:
        self.clock.advance(3600)
        self.timer.cancel()
        self.timeouts.stop_sampling()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_all_time_counts_after_sampling_has_stopped(self) -> None:
        self.timeouts.stop_sampling()
        self.clock.advance(10)
        self.assertEqual(self.fired, ["timeout"])
