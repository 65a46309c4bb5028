"""The virtual clock of a client program, with Twisted's interface for timers."""

from collections.abc import Callable
from typing import Any

from twisted.internet.base import DelayedCall
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from zope.interface import implementer

from txvbcast.sim.base.clock import CLOCK_ERROR_S, Call, NodeClock


@implementer(IReactorTime)
class ProcessClock:
    """An ``IReactorTime`` provider whose timers wait while its process is paused."""

    def __init__(self, process: NodeClock) -> None:
        self._process = process
        self._timers: dict[DelayedCall, Call] = {}

    def seconds(self) -> float:
        """Return the virtual time, which also passes during a pause."""
        return self._process.seconds()

    def callLater(self, delay: float, callable: Callable[..., Any], *args: object, **kwargs: object) -> IDelayedCall:
        """Call ``callable`` after ``delay`` seconds of virtual time."""
        timer = DelayedCall(self.seconds() + delay, callable, args, kwargs, self._cancel, self._reset, self.seconds)
        self._set(timer)
        return timer

    def getDelayedCalls(self) -> list[IDelayedCall]:
        """Return the pending timers."""
        return list(self._timers)

    def _set(self, timer: DelayedCall) -> None:
        self._timers[timer] = self._process.callLater(timer.getTime() - self.seconds(), self._fire, timer)

    def _cancel(self, timer: DelayedCall) -> None:
        self._timers.pop(timer).cancel()

    def _reset(self, timer: DelayedCall) -> None:
        self._cancel(timer)
        self._set(timer)

    def _fire(self, timer: DelayedCall) -> None:
        if timer.getTime() > self.seconds() + CLOCK_ERROR_S:  # a DelayedCall does not report that it was postponed
            self._set(timer)
            return
        del self._timers[timer]
        timer.called = 1
        timer.func(*timer.args, **timer.kw)
