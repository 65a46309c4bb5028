"""Calls whose clients wait for a limited time only."""

from __future__ import annotations

import re
from typing import Final, Protocol

from txvbcast.runtime.clock import Clock, Timer

#: A deadline is noticed so late at most: many that pass one after the other are looked at together.
GRAIN_S: Final = 0.01

#: It is looked at least so often: a client may name more seconds than an event loop can count.
POLL_INTERVAL_S: Final = 3600.0


_TIMEOUT: Final = re.compile(r"([0-9]{1,8})([HMSmun])")
_UNITS_S: Final = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}


def seconds_of(timeout: str) -> float | None:
    """How long a client waits that says ``timeout`` in its field ``grpc-timeout``; None: for ever.

    :raises ValueError: it says so in no way that gRPC has.
    """
    if not timeout:
        return None
    match = _TIMEOUT.fullmatch(timeout)
    if match is None:
        raise ValueError(timeout)
    return int(match[1]) * _UNITS_S[match[2]]


class Expiring(Protocol):
    """A call that waits."""

    def expire(self) -> None:
        """Its client waits no longer."""


class Deadlines:
    """One timer for all of them, since nearly every call is answered in time."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._ends_s: dict[Expiring, float] = {}
        self._timer: Timer | None = None
        self._looks_s = 0.0

    def add(self, call: Expiring, timeout_s: float) -> None:
        """``call`` expires after ``timeout_s`` seconds, unless it is answered."""
        end_s = self._clock.seconds() + timeout_s
        self._ends_s[call] = end_s
        if self._timer is None or end_s < self._looks_s - GRAIN_S:
            self._look_at(end_s)

    def remove(self, call: Expiring) -> None:
        """``call`` is answered, or given up."""
        self._ends_s.pop(call, None)

    def close(self) -> None:
        """Nobody waits any more."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _look_at(self, end_s: float) -> None:
        self.close()
        now_s = self._clock.seconds()
        delay_s = min(max(end_s - now_s, GRAIN_S), POLL_INTERVAL_S)
        self._looks_s = now_s + delay_s
        self._timer = self._clock.callLater(delay_s, self._look)

    def _look(self) -> None:
        self._timer = None
        now_s = self._clock.seconds()
        for call in [call for call, end_s in self._ends_s.items() if end_s <= now_s]:
            if self._ends_s.pop(call, None) is not None:
                call.expire()
        if self._ends_s:
            self._look_at(min(self._ends_s.values()))
