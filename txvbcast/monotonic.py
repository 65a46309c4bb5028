"""Run a Twisted reactor, or only a node's own timers, on the monotonic clock or on the node's running time."""

import math
import threading
import time
from collections.abc import Callable
from types import ModuleType
from typing import Any, Final

from twisted.internet.base import DelayedCall, ReactorBase
from twisted.internet.interfaces import IReactorTime
from zope.interface import directlyProvides, providedBy

from txvbcast.runtime.clock import aligned_delay_s

#: The interval between checks for a backward step of the wall clock, and thus the time by which a step delays a timer.
POLL_INTERVAL_S: Final = 0.05
#: The smallest backward step that is corrected.
STEP_S: Final = 0.01
#: The interval at which the running time is sampled, and the most that one gap between two samples adds to it.
SAMPLE_INTERVAL_S: Final = 0.2
GAP_S_MAX: Final = 0.25


class _MonotonicSeconds:
    """A replacement for ``reactor.seconds`` that starts at the wall-clock time and advances with CLOCK_MONOTONIC."""

    def __init__(self) -> None:
        self._offset_s = time.time() - time.monotonic()

    def read(self) -> float:
        return time.monotonic() + self._offset_s


def uses_monotonic_time(reactor: IReactorTime) -> bool:
    """Return whether :func:`use_monotonic_time` has been called for ``reactor``."""
    return isinstance(getattr(reactor.seconds, "__self__", None), _MonotonicSeconds)


def use_monotonic_time(reactor: IReactorTime | ModuleType) -> None:
    """Make ``reactor`` measure its delays with CLOCK_MONOTONIC instead of the wall clock.

    Twisted's reactors use the wall clock.  When an operator, NTP or a resumed virtual machine steps that clock, every
    timer fires at once or none fires for hours.

    This replaces ``reactor.seconds`` for the whole application.  It still returns seconds since the epoch, but differs
    from ``time.time`` by any later step of the wall clock and by any time that the machine spends suspended.

    Call this before the first timer is set.  A second call does nothing.

    :param reactor: the reactor. Type checkers take ``twisted.internet.reactor`` for a module.
    :raises RuntimeError: if a timer is already pending.
    """
    clock: Any = reactor
    if uses_monotonic_time(clock):
        return
    if clock.getDelayedCalls():
        raise RuntimeError("use_monotonic_time must be called before the first timer is set")
    # Every Twisted reactor reads the time through its own ``seconds``, so an instance attribute is enough.
    clock.seconds = _MonotonicSeconds().read


def with_monotonic_timers(reactor: Any) -> Any:
    """Return a :class:`MonotonicReactor` for a reactor that uses the wall clock, and any other reactor as it is."""
    uses_wall_clock = isinstance(reactor, ReactorBase) and not uses_monotonic_time(reactor)
    return MonotonicReactor(reactor) if uses_wall_clock else reactor


class _RetimedReactor:
    """A proxy for a reactor, whose timers follow the clock ``seconds``. The reactor is not modified.

    Each timer is backed by one of the reactor's, which is set again if it fires early.
    """

    def __init__(self, reactor: Any, seconds: Callable[[], float]) -> None:
        self.seconds = seconds
        self._reactor = reactor
        self._timers: dict[DelayedCall, DelayedCall] = {}  # each with the reactor's timer that backs it
        directlyProvides(self, providedBy(reactor))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reactor, name)

    def callLater(self, delay: float, callable: Callable[..., object], *args: object, **kwargs: object) -> DelayedCall:
        """Call ``callable`` after ``delay`` seconds on this object's clock."""
        timer = DelayedCall(self.seconds() + delay, callable, args, kwargs, self._cancel, self._reset, self.seconds)
        self._set(timer, delay)
        return timer

    def connectTCP(self, *args: Any, **kwargs: Any) -> Any:
        """Connect as the reactor does, but measure the timeout with this object's timers."""
        reactor = self._reactor
        while isinstance(reactor, _RetimedReactor):
            reactor = reactor._reactor
        return type(reactor).connectTCP(self, *args, **kwargs)

    def _set(self, timer: DelayedCall, delay_s: float) -> None:
        self._timers[timer] = self._reactor.callLater(delay_s, self._fire, timer)

    def _cancel(self, timer: DelayedCall) -> None:
        self._timers.pop(timer).cancel()

    def _reset(self, timer: DelayedCall) -> None:
        self._cancel(timer)
        self._set(timer, max(0.0, timer.getTime() - self.seconds()))

    def _fire(self, timer: DelayedCall) -> None:
        left_s = timer.getTime() - self.seconds()
        if left_s > 0:
            self._set(timer, left_s)
            return
        del self._timers[timer]
        timer.called = 1
        timer.func(*timer.args, **timer.kw)


class MonotonicReactor(_RetimedReactor):
    """A proxy for a reactor, whose timers are not affected by steps of the wall clock.

    After a forward step, the reactor's timers fire early and are set again. After a backward step, nothing would wake
    the reactor, so a thread detects the step and has all timers set again.
    """

    def __init__(self, reactor: Any) -> None:
        super().__init__(reactor, _MonotonicSeconds().read)
        self._lead_s = -math.inf  # the furthest that the reactor's clock was ahead when a timer was set
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="txvbcast-clock", daemon=True)

    def start_watching(self) -> None:
        """Start the thread that detects backward steps. A second call does nothing."""
        if self._thread.ident is None:
            self._thread.start()

    def stop_watching(self) -> None:
        """End that thread, if it is running."""
        if self._thread.is_alive():
            self._stopped.set()
            self._thread.join()

    def _set(self, timer: DelayedCall, delay_s: float) -> None:
        super()._set(timer, delay_s)
        self._lead_s = max(self._lead_s, self._timers[timer].getTime() - delay_s - self.seconds())

    def _watch(self) -> None:
        while not self._stopped.wait(POLL_INTERVAL_S):
            if self.seconds() + self._lead_s - self._reactor.seconds() > STEP_S:
                self._lead_s = -math.inf  # report each step once, even if the reactor is busy
                self._reactor.callFromThread(self._reset_all)

    def _reset_all(self) -> None:
        for timer in sorted(self._timers, key=DelayedCall.getTime):
            self._reset(timer)


class RunningTimeReactor(_RetimedReactor):
    """A proxy for a reactor, whose clock and timers are suspended while the event loop does not run.

    Use it for every timeout that judges a peer, a client or a connection, since the node could not have received
    anything during its own pause. A pause of any length counts as :data:`GAP_S_MAX` at most. Do not use it for the
    deadlines of requests, locks, leases or credentials, which others measure too.

    Outside :meth:`start_sampling` and :meth:`stop_sampling`, all time counts.
    """

    def __init__(self, reactor: Any) -> None:
        super().__init__(reactor, self._running_s)
        self._paused_s = 0.0
        self._sampled_s = 0.0
        self._next_sample: DelayedCall | None = None

    def start_sampling(self) -> None:
        """Start leaving out pauses. A second call does nothing."""
        if self._next_sample is None:
            self._sample()

    def stop_sampling(self) -> None:
        """Cancel the timer that samples the time."""
        if self._next_sample is not None:
            self._next_sample.cancel()
            self._next_sample = None

    def callLater(self, delay: float, callable: Callable[..., object], *args: object, **kwargs: object) -> DelayedCall:
        """Call ``callable`` after ``delay`` seconds of running time."""
        if delay:
            return super().callLater(delay, callable, *args, **kwargs)
        timer: DelayedCall = self._reactor.callLater(0, callable, *args, **kwargs)
        return timer

    def _sample(self) -> None:
        self._running_s()
        delay_s = aligned_delay_s(self._sampled_s, SAMPLE_INTERVAL_S)
        self._next_sample = self._reactor.callLater(delay_s, self._sample)

    def _running_s(self) -> float:
        now_s: float = self._reactor.seconds()
        if self._next_sample is not None and now_s - self._sampled_s > GAP_S_MAX:
            self._paused_s += now_s - self._sampled_s - GAP_S_MAX
        self._sampled_s = now_s
        return now_s - self._paused_s
