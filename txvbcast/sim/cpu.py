"""The CPU time of a simulated process, which a quota can limit as in a cgroup."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from txvbcast.sim.clock import Call, NodeClock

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

    def limit(self, quota: float, period_s: float) -> None:
        """Allow the fraction ``quota`` of each period, or with 0 any amount."""
        self._quota, self._period_s = quota, period_s
        if quota and self._refill is None:
            self._clock.run_call, self._allowed_s = self._run_timer, self.used_s
            self._begin_period(self._clock.seconds())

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
