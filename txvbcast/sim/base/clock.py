"""Deterministic virtual clocks for the simulated world and its nodes."""

import heapq
import itertools
from collections.abc import Callable
from typing import Any

import attrs

#: Tolerance for rounding errors in sums of delays.
CLOCK_ERROR_S = 1e-9


@attrs.define(eq=False, slots=True)
class Call:
    """A scheduled call. It implements the subset of ``IDelayedCall`` that nodes use."""

    at_s: float
    function: Callable[..., Any] | None
    args: tuple[Any, ...]

    def cancel(self) -> None:
        """Cancel the call."""
        self.function = None

    def active(self) -> bool:
        """Return whether the call is still pending."""
        return self.function is not None

    def run(self) -> None:
        """Run the call now, unless it was cancelled or has already run."""
        function, self.function = self.function, None
        if function is not None:
            function(*self.args)


class SimClock:
    """The virtual clock of a simulated world. Calls that are due at the same time run in FIFO order."""

    def __init__(self) -> None:
        self._now_s = 0.0
        self._heap: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._order = itertools.count()
        self.calls = 0

    def seconds(self) -> float:
        """Return the seconds since the simulation started."""
        return self._now_s

    def post(self, delay_s: float, function: Callable[..., object], *args: Any) -> None:
        """Call ``function`` after ``delay_s`` seconds. The call cannot be cancelled."""
        at_s = self._now_s + delay_s if delay_s > 0.0 else self._now_s
        heapq.heappush(self._heap, (at_s, next(self._order), function, args))

    def callLater(self, delay_s: float, function: Callable[..., Any], *args: Any) -> Call:
        """Call ``function`` after ``delay_s`` seconds, unless it is cancelled."""
        call = Call(self._now_s + delay_s, function, args)
        self.post(delay_s, call.run)
        return call

    def arguments_of(self, function: Callable[..., object]) -> list[tuple[Any, ...]]:
        """Return the arguments of the pending calls of ``function``, in the order in which they are due."""
        return [args for _, _, each, args in sorted(self._heap) if each == function]

    def run(self, until_s: float) -> None:
        """Advance the clock to ``until_s``, running every call that is due by then."""
        heap = self._heap
        while heap and heap[0][0] <= until_s:
            self._now_s, _, function, args = heapq.heappop(heap)
            self.calls += 1
            function(*args)
        self._now_s = max(self._now_s, until_s)


class DiskClock:
    """The clock of a node's store, on which no operation completes while the disk is stalled.

    :ivar busy_until_s: the local time at which the last of the operations in progress is due.
    """

    def __init__(self, clock: NodeClock, is_stalled: Callable[[], bool]) -> None:
        self._clock = clock
        self._is_stalled = is_stalled
        self.busy_until_s = 0.0
        self._waiting: list[Call] = []

    def seconds(self) -> float:
        """Return the node's local time."""
        return self._clock.seconds()

    def callLater(self, delay_s: float, function: Callable[..., Any], *args: Any) -> Call:
        """Call ``function`` after ``delay_s`` seconds or, if the disk is stalled then, when it resumes."""
        call = Call(self.seconds() + delay_s, function, args)
        self.busy_until_s = max(self.busy_until_s, self.seconds() + delay_s)
        self._clock.callLater(delay_s, self._due, call)
        return call

    def resume(self) -> None:
        """Complete the operations that have waited for the end of a stall."""
        waiting, self._waiting = self._waiting, []
        for call in waiting:
            self._clock.callLater(0.0, self._due, call)

    def _due(self, call: Call) -> None:
        if self._is_stalled():
            self._waiting.append(call)
        else:
            call.run()


class NodeClock:
    """The clock of one node's process, which postpones scheduled calls while the process is frozen.

    When the process resumes, overdue calls run before any network input, as in a real event loop. A hypervisor may also
    stop the guest's clock. The guest then cannot see the pause, and its calls are delayed by the length of the pause.

    :ivar run_call: runs a call that is due. A CPU quota replaces it.
    """

    def __init__(self, world: SimClock) -> None:
        self._world = world
        self._behind_s = 0.0
        self._frozen_at_s: float | None = None
        self._overdue: list[tuple[float, Call]] = []
        self._dead = False
        self.run_call: Callable[[Call], None] = Call.run

    @property
    def is_running(self) -> bool:
        """Whether the process is neither frozen nor dead."""
        return self._frozen_at_s is None and not self._dead

    def seconds(self) -> float:
        """Return the node's local time, which excludes pauses during which its clock was stopped."""
        return self._world.seconds() - self._behind_s

    def callLater(self, delay_s: float, function: Callable[..., Any], *args: Any) -> Call:
        """Call ``function`` after ``delay_s`` seconds or, if the process is frozen then, when it resumes."""
        due_s = self.seconds() + delay_s
        call = Call(due_s, function, args)
        self._world.post(delay_s, self._due, due_s, call)
        return call

    def _due(self, due_s: float, call: Call) -> None:
        if self._dead or call.function is None:
            return
        if self._frozen_at_s is not None:
            self._overdue.append((due_s, call))
        elif due_s > self.seconds() + CLOCK_ERROR_S:
            self._world.post(due_s - self.seconds(), self._due, due_s, call)
        else:
            self.run_call(call)

    def pending(self) -> list[Callable[..., Any]]:
        """Return the function of each scheduled call."""
        return [call.function for _, call in (*self._overdue, *self._world.arguments_of(self._due)) if call.function]

    def freeze(self) -> None:
        """Postpone all scheduled calls until :meth:`thaw`, as if the process were paused."""
        self._frozen_at_s = self._world.seconds()

    def thaw(self, clock_stood: bool = False) -> None:
        """Resume running calls. If ``clock_stood`` is true, local time did not advance during the pause."""
        if self._frozen_at_s is None:
            return
        if clock_stood:
            self._behind_s += self._world.seconds() - self._frozen_at_s
        self._frozen_at_s = None
        overdue, self._overdue = self._overdue, []
        for due_s, call in overdue:
            self._due(due_s, call)

    def move_to(self, world: SimClock) -> None:
        """Freeze the process, and take its scheduled calls to another world's clock."""
        if self._frozen_at_s is None:
            self.freeze()
        self._overdue += self._world.arguments_of(self._due)
        self._world = world

    def kill(self) -> None:
        """Discard all pending and future calls, because the process has died."""
        self._dead = True
        self._overdue.clear()
