"""The CPU time of a simulated process, which a cgroup's quota can limit, and a hypervisor's throttle inflate."""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any

from txvbcast.runtime.clock import Clock, Timer
from txvbcast.runtime.sleeper import WAKEUPS_MAX, Wakeup
from txvbcast.sim.base.clock import Call, NodeClock

#: The CPU time of one step of the protocol, and of sending one message.
STEP_S = 0.0001


class Cpu:
    """Runs a process's timers and input in order. Once a period's quota is used, they wait for the next period.

    A call is never interrupted. The following periods pay for what it has used beyond the quota.

    :ivar used_s: the CPU time so far, to which the process adds the cost of its work.
    :ivar waiting: the calls that wait for the CPU.
    """

    def __init__(self, clock: NodeClock) -> None:
        self.used_s = 0.0
        self.waiting: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._clock = clock
        self._quota = self._period_s = self._allowed_s = self._queued_s = self._stopped_s = 0.0
        self._refill: Call | None = None
        self._charged_s = 0.0
        self._charged_since_s: float | None = None

    def limit(self, quota: float, period_s: float) -> None:
        """Allow the fraction ``quota`` of each period, or with 0 any amount."""
        self._quota, self._period_s = quota, period_s
        if quota and self._refill is None:
            self._clock.run_call, self._allowed_s = self._run_timer, self.used_s
            self._begin_period(self._clock.seconds())

    def charge(self, is_charged: bool) -> None:
        """Begin or end a stop during which the CPU clock keeps running, as a guest's does. It uses no quota."""
        now_s = self._clock.seconds()
        if self._charged_since_s is not None:
            self._charged_s += now_s - self._charged_since_s
        self._charged_since_s = now_s if is_charged else None

    def clock_s(self) -> float:
        """Return the CPU time that the process reads."""
        return self.used_s + self._charged_s

    def queued_s(self) -> float:
        """Return the total time for which the process has waited for the CPU. A pause does not count."""
        return self._queued_s

    def run(self, function: Callable[..., object], *args: Any) -> None:
        """Call ``function`` as soon as the quota permits."""
        if not self.waiting:
            if not self._quota or self.used_s < self._allowed_s:
                function(*args)
                return
            self._stopped_s = self._clock.seconds()
        self.waiting.append((function, args))

    def _run_timer(self, call: Call) -> None:
        if call is self._refill:
            call.run()
        else:
            self.run(call.run)

    def _begin_period(self, due_s: float) -> None:
        now_s = self._clock.seconds()
        self._allowed_s = min(self._allowed_s, self.used_s) + self._quota * self._period_s
        self._refill = self._clock.callLater(self._period_s, self._begin_period, now_s + self._period_s)
        if self.waiting:
            self._queued_s += max(0.0, due_s - self._stopped_s)
            self._stopped_s = now_s
        while self.waiting and self._clock.is_running and (not self._quota or self.used_s < self._allowed_s):
            function, args = self.waiting.popleft()
            function(*args)


class TimerSleeper:
    """The sleeper of a simulated process. Work takes no simulated time, so only stops and quotas delay a timer."""

    def __init__(self, clock: Clock) -> None:
        self.wakeups: deque[Wakeup] = deque(maxlen=WAKEUPS_MAX)
        self._clock = clock
        self._timer: Timer | None = None

    def start(self, delays_s: Iterator[float]) -> None:
        """Sleep for each of ``delays_s`` in turn, unless the sleeper has already started."""
        if self._timer is None:
            self._sleep(delays_s)

    def stop(self) -> None:
        """Cancel the current sleep."""
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None

    def _sleep(self, delays_s: Iterator[float]) -> None:
        delay_s = next(delays_s)
        self._timer = self._clock.callLater(delay_s, self._wake, self._clock.seconds(), delay_s, delays_s)

    def _wake(self, began_s: float, delay_s: float, delays_s: Iterator[float]) -> None:
        now_s = self._clock.seconds()
        overdue_s = now_s - began_s - delay_s
        self.wakeups.append(Wakeup(now_s, now_s - began_s, overdue_s, overdue_s))
        self._sleep(delays_s)
