"""The event loop's clock, its turns, and the thread that it runs in."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from threading import get_ident
from typing import Protocol

from twisted.python import threadable


class Timer(Protocol):
    """The part of IDelayedCall that is used."""

    def cancel(self) -> object:
        """Do not call."""

    def active(self) -> object:
        """Whether the call is still to come."""


class Clock(Protocol):
    """The part of IReactorTime that is used: that of a reactor, or of the simulation."""

    def seconds(self) -> float:
        """The time, monotonic."""

    def callLater(self, delay_s: float, call: Callable[..., object], /, *args: object) -> Timer:
        """Call ``call`` after ``delay_s`` seconds, in the thread of the event loop."""


class MonotonicClock:
    """A reactor's timers combined with the time of CLOCK_MONOTONIC, whichever clock the reactor itself uses.

    If the reactor uses the wall clock, a timer may fire early or late.  Code that must not act early compares
    :meth:`seconds` with its deadline.
    """

    seconds = staticmethod(time.monotonic)

    def __init__(self, reactor: Clock) -> None:
        self._reactor = reactor

    def callLater(self, delay_s: float, call: Callable[..., object], /, *args: object) -> Timer:
        """Call ``call`` after ``delay_s`` seconds."""
        return self._reactor.callLater(delay_s, call, *args)


class EndOfTurnQueue:
    """Calls back at the end of the present turn of ``clock``'s event loop, in the order asked for.

    One timer serves all who ask in a turn.  Whoever is called may ask again, and lead others to ask: what a turn
    leads to on this node is all done before the loop looks at its sockets again.

    What leaves this process has precedence: others wait for it.  To wake this node's disk comes after that, because its
    thread then takes the interpreter.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._urgent: deque[Callable[[], None]] = deque()
        self._calls: deque[Callable[[], None]] = deque()
        self._is_armed = False

    def at_end(self, call: Callable[[], None]) -> None:
        """Have ``call`` called once."""
        self._calls.append(call)
        self._arm()

    def at_end_first(self, call: Callable[[], None]) -> None:
        """Have ``call`` called once, before all that :meth:`at_end` was asked for and is not called yet."""
        self._urgent.append(call)
        self._arm()

    def _arm(self) -> None:
        if not self._is_armed:
            self._is_armed = True
            self._clock.callLater(0, self._end)

    def _end(self) -> None:
        try:
            while self._urgent or self._calls:
                (self._urgent or self._calls).popleft()()
        finally:  # one that raises keeps nobody else from its turn
            self._is_armed = False
            if self._urgent or self._calls:
                self._arm()


def check_thread(what: str) -> None:
    """Refuse a call from outside of the event loop, in the middle of whatever happens there.

    :param what: is called, for the error.
    :raises RuntimeError: the reactor runs, in another thread.
    """
    its_thread: int | None = threadable.ioThread
    if its_thread not in (None, get_ident()):
        raise RuntimeError(
            f"{what} belongs to the reactor's thread; from another one, call it with "
            "twisted.internet.threads.blockingCallFromThread"
        )
