"""Tests of the poller's interval, backoff and timeouts."""

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock
from twisted.trial import unittest

from txvbcast.adapters import polling
from txvbcast.adapters.polling import BACK_OFF_S_MAX, RETRY_AFTER_S_MAX, PlatformUnreachable, Poller


class PollerTests(unittest.TestCase):
    """A poller on a fake clock, with polls that the test completes."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.polls: list[Deferred[None]] = []
        self.problems: list[str] = []
        self.poller = Poller(self.clock, self.poll, 2.0, 10.0, self.problems.append)
        # Remove the jitter from the backoff.
        self.patch(polling, "back_off_s", lambda failures: min(2.0**failures, BACK_OFF_S_MAX))
        self.poller.start()

    async def poll(self) -> None:
        """Wait until the test completes this poll."""
        self.polls.append(Deferred())
        await self.polls[-1]

    def fail(self, error: Exception) -> None:
        """Fail the poll in progress."""
        self.polls[-1].errback(error)

    def waited_s(self) -> float:
        """Advance the clock to the next poll, and return how long that took."""
        before, start_s = len(self.polls), self.clock.seconds()
        for _ in range(10_000):
            if len(self.polls) > before:
                return self.clock.seconds() - start_s
            self.clock.advance(1 / 32)
        raise AssertionError("no further poll was started")

    def test_first_poll_runs_immediately(self) -> None:
        self.assertEqual(len(self.polls), 1)

    def test_next_poll_follows_success_after_interval(self) -> None:
        self.polls[-1].callback(None)
        self.assertEqual(self.waited_s(), 2.0)
        self.assertEqual(self.problems, [])

    def test_no_poll_starts_while_one_is_in_progress(self) -> None:
        self.clock.advance(9.0)
        self.assertEqual(len(self.polls), 1)

    def test_backoff_grows_to_limit_and_resets_on_success(self) -> None:
        waits = []
        for _ in range(7):
            self.fail(PlatformUnreachable("no"))
            waits.append(self.waited_s())
        self.assertEqual(waits, [1.0, 2.0, 4.0, 8.0, BACK_OFF_S_MAX, BACK_OFF_S_MAX, BACK_OFF_S_MAX])
        self.assertEqual(self.problems, ["no"] * 7)
        self.polls[-1].callback(None)
        self.waited_s()
        self.fail(PlatformUnreachable("no"))
        self.assertEqual(self.waited_s(), 1.0)

    def test_retry_after_is_honoured_within_limits(self) -> None:
        for wish_s, expected_s in (
            (7.0, 7.0),
            (0.0, 0.125),
            (1e9, RETRY_AFTER_S_MAX),
            (float("inf"), RETRY_AFTER_S_MAX),
        ):
            self.fail(PlatformUnreachable("later", wish_s))
            self.assertEqual(self.waited_s(), expected_s)

    def test_slow_poll_times_out(self) -> None:
        self.clock.advance(10.0)
        self.assertEqual(self.problems, ["no response within 10s"])
        self.assertEqual(self.waited_s(), 1.0)

    def test_timeout_is_reported_even_if_poll_handles_cancellation(self) -> None:
        async def stubborn() -> None:
            try:
                await Deferred()
            except CancelledError:
                if self.problems:
                    raise OSError("cut") from None

        poller = Poller(self.clock, stubborn, 2.0, 5.0, self.problems.append)
        poller.start()
        self.clock.advance(5.0)
        self.assertEqual(self.problems, ["no response within 5s"])
        self.clock.advance(1.0)
        self.clock.advance(5.0)
        self.assertEqual(self.problems.count("no response within 5s"), 2)
        poller.stop()

    def test_bug_is_logged_reported_and_retried(self) -> None:
        self.fail(ZeroDivisionError("oops"))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertEqual(self.problems, ["bug in the adapter (see this node's log): oops"])
        self.assertEqual(self.waited_s(), 1.0)

    def test_stop_between_polls_cancels_timer(self) -> None:
        self.polls[-1].callback(None)
        self.poller.stop()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_stop_during_first_poll_reports_nothing(self) -> None:
        self.poller.stop()
        self.assertEqual((self.problems, self.clock.getDelayedCalls()), ([], []))

    def test_stop_during_later_poll_reports_nothing(self) -> None:
        self.polls[-1].callback(None)
        self.waited_s()
        self.poller.stop()
        self.assertEqual((self.problems, self.clock.getDelayedCalls()), ([], []))

    def test_lost_callback_may_stop_poller(self) -> None:
        poller = Poller(self.clock, self.poll, 2.0, 5.0, lambda _problem: poller.stop())
        poller.start()
        self.fail(PlatformUnreachable("no"))
        self.poller.stop()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_stop_is_idempotent(self) -> None:
        self.poller.stop()
        self.poller.stop()
        self.assertEqual(self.clock.getDelayedCalls(), [])


class BackOffTests(unittest.TestCase):
    """The real backoff delays."""

    def test_delays_grow_from_one_second_to_limit(self) -> None:
        pauses_s = [polling.back_off_s(failures) for failures in range(20)]
        self.assertTrue(1.0 <= pauses_s[0] <= 2.0, pauses_s)
        self.assertLessEqual(max(pauses_s), BACK_OFF_S_MAX)
        self.assertGreaterEqual(pauses_s[-1], BACK_OFF_S_MAX - 1.0)
