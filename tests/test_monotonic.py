"""Tests of monotonic timers on a reactor whose clock is stepped."""

import queue
from collections.abc import Callable

from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.patience import WAIT_S
from txvbcast.monotonic import MonotonicReactor, with_monotonic_timers


class WallClock(Clock):
    def __init__(self) -> None:
        super().__init__()
        self.from_thread: queue.Queue[Callable[[], None]] = queue.Queue()
        self.callFromThread = self.from_thread.put


class MonotonicReactorTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.wall, self.now_s = WallClock(), 0.0
        self.reactor = MonotonicReactor(self.wall)
        self.reactor.seconds = lambda: self.now_s
        self.addCleanup(self.reactor.stop_watching)
        self.fired: list[float] = []

    def fire(self) -> None:
        self.fired.append(self.now_s)

    def run_for(self, seconds: int) -> None:
        for _ in range(seconds):
            self.now_s += 1
            self.wall.advance(1)

    def test_forward_step_fires_no_timer_early(self) -> None:
        self.reactor.callLater(3, self.fire)
        self.wall.advance(3600)
        self.run_for(5)
        self.assertEqual(self.fired, [3])

    def test_backward_step_delays_no_timer_even_if_it_only_undoes_a_forward_step(self) -> None:
        self.reactor.callLater(3, self.fire)
        self.wall.pump([3600, -3600])
        self.reactor.callLater(2, self.fire)
        self.reactor.start_watching()
        self.wall.from_thread.get(timeout=WAIT_S)()
        self.run_for(5)
        self.assertEqual(self.fired, [2, 3])

    def test_timers_can_be_moved_and_cancelled(self) -> None:
        sooner, later, cancelled = timers = [self.reactor.callLater(delay_s, self.fire) for delay_s in (3, 3, 9)]
        sooner.reset(1)
        later.delay(1)
        cancelled.cancel()
        self.run_for(5)
        self.assertEqual((self.fired, self.wall.getDelayedCalls()), ([1, 4], []))
        self.assertFalse(any(timer.active() for timer in timers))

    def test_proxy_provides_the_interfaces_of_the_reactor(self) -> None:
        self.assertTrue(IReactorTime.providedBy(self.reactor))

    def test_simulated_clock_is_used_as_it_is(self) -> None:
        self.assertIs(with_monotonic_timers(self.wall), self.wall)
