"""Run a Twisted reactor on the monotonic clock."""

from __future__ import annotations

import time
from types import ModuleType
from typing import Any

from twisted.internet.interfaces import IReactorTime


class _MonotonicSeconds:
    """A replacement for ``reactor.seconds`` that starts at the wall-clock time and advances with CLOCK_MONOTONIC."""

    def __init__(self) -> None:
        self._offset_s = time.time() - time.monotonic()

    def __call__(self) -> float:
        return time.monotonic() + self._offset_s


def uses_monotonic_time(reactor: IReactorTime) -> bool:
    """Return whether :func:`use_monotonic_time` has been called for ``reactor``."""
    return isinstance(reactor.seconds, _MonotonicSeconds)


def use_monotonic_time(reactor: IReactorTime | ModuleType) -> None:
    """Make ``reactor`` measure its delays with CLOCK_MONOTONIC instead of the wall clock.

    Twisted's reactors use the wall clock.  When an operator, NTP or a resumed virtual machine steps that clock, every
    timer fires at once or none fires for hours, and the other members may consider this node failed.

    This replaces ``reactor.seconds`` for the whole application.  It still returns seconds since the epoch, but differs
    from :func:`time.time` by any later step of the wall clock and by any time that the machine spends suspended.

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
    clock.seconds = _MonotonicSeconds()
