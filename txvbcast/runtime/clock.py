"""Event loop helpers: clock interfaces, callbacks that run at the end of a reactor turn, and a reactor thread check."""

import time
from collections import deque
from collections.abc import Callable
from threading import get_ident
from typing import Final, Protocol

from twisted.python import threadable

#: The largest part of an interval that a periodic timer skips, so that it never fires twice in quick succession.
ALIGNMENT_FRACTION: Final = 0.2
_ROUNDING_S: Final = 1e-6


class Timer(Protocol):
    """The subset of IDelayedCall that txvbcast uses."""

    def cancel(self) -> object:
        """Cancel the call."""

    def active(self) -> object:
        """Return whether the call is still pending."""


class Clock(Protocol):
    """The subset of IReactorTime that txvbcast uses, provided by a reactor or by the simulation."""

    def seconds(self) -> float:
        """Return the monotonic time in seconds."""

    def callLater(self, delay_s: float, call: Callable[..., object], /, *args: object) -> Timer:
        """Call ``call`` after ``delay_s`` seconds, in the thread of the event loop."""


class MonotonicClock:
    """A clock that schedules calls on a reactor, but reads the time from CLOCK_MONOTONIC.

    If the reactor uses the wall clock, a timer may fire early or late. Code that must not act early compares
    :meth:`seconds` with its deadline.
    """

    seconds = staticmethod(time.monotonic)

    def __init__(self, reactor: Clock) -> None:
        self._reactor = reactor

    def callLater(self, delay_s: float, call: Callable[..., object], /, *args: object) -> Timer:
        """Call ``call`` after ``delay_s`` seconds."""
        return self._reactor.callLater(delay_s, call, *args)


def aligned_delay_s(now_s: float, interval_s: float) -> float:
    """Return the time until the next multiple of ``interval_s``. Timers that are due together share one wakeup."""
    delay_s = interval_s and interval_s - now_s % interval_s
    return delay_s if delay_s > _ROUNDING_S else interval_s


class PeriodicClock(MonotonicClock):
    """A clock for periodic timers, which it aligns with each other, because waking up costs more than most polls.

    Each delay is shortened by up to :data:`ALIGNMENT_FRACTION`, until the timer fires at the multiples of its interval.
    """

    def callLater(self, delay_s: float, call: Callable[..., object], /, *args: object) -> Timer:
        """Call ``call`` after ``delay_s`` seconds, or slightly earlier."""
        aligned_s, least_s = aligned_delay_s(self._reactor.seconds(), delay_s), (1 - ALIGNMENT_FRACTION) * delay_s
        return self._reactor.callLater(aligned_s if aligned_s > least_s else least_s, call, *args)


class EndOfTurnQueue:
    """A queue of callbacks that run in order at the end of the current reactor turn.

    One timer serves the whole queue. Callbacks may queue further callbacks, and all of them run before the reactor
    polls its sockets again.

    There are two priorities. Network sends run first (:meth:`at_end_first`), because other nodes are waiting for them.
    Waking the disk thread comes afterwards (:meth:`at_end`), because that thread then competes for the GIL.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._urgent: deque[Callable[[], None]] = deque()
        self._calls: deque[Callable[[], None]] = deque()
        self._is_armed = False

    @property
    def is_idle(self) -> bool:
        """Whether no callback is queued or running, so that the next one needs a new timer."""
        return not self._is_armed

    def at_end(self, call: Callable[[], None]) -> None:
        """Queue ``call`` to run once at the end of this reactor turn."""
        self._calls.append(call)
        if not self._is_armed:
            self._arm()

    def at_end_first(self, call: Callable[[], None]) -> None:
        """Queue ``call`` to run once, before any pending callbacks from :meth:`at_end`."""
        self._urgent.append(call)
        if not self._is_armed:
            self._arm()

    def restart(self) -> None:
        """Set a new timer, in case the queue has lost its own. A second timer does no harm."""
        self._is_armed = False
        self._arm()

    def _arm(self) -> None:
        self._clock.callLater(0, self._end)
        self._is_armed = True  # only now, so that the next call tries again if callLater raises

    def _end(self) -> None:
        try:
            while self._urgent or self._calls:
                (self._urgent or self._calls).popleft()()
        finally:  # an exception must not keep the remaining callbacks from running
            self._is_armed = False
            if self._urgent or self._calls:
                self._arm()


def is_reactor_thread() -> bool:
    """Return whether the caller is running in the reactor thread, or there is no such thread yet."""
    reactor_thread: int | None = threadable.ioThread
    return reactor_thread in (None, get_ident())


def check_thread(what: str) -> None:
    """Check that the caller is running in the reactor thread.

    :param what: the name of the object or method being called, for the error message.
    :raises RuntimeError: the reactor is running in another thread.
    """
    if not is_reactor_thread():
        raise RuntimeError(
            f"{what} must be used in the reactor thread; from another thread, call it with "
            "twisted.internet.threads.blockingCallFromThread"
        )
