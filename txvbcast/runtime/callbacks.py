"""Run the callbacks of a shared queue or timer so that none of them can disable it for the others."""

from collections.abc import Callable, Iterable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure

log = Logger()


def call_all(calls: Iterable[Callable[[], object]]) -> None:
    """Run every call, even if some raise. The first exception is raised afterwards, and the others are logged."""
    remaining = iter(calls)
    try:
        for call in remaining:
            call()
    except Exception:
        for call in remaining:
            with log.failuresHandled("unexpected error in a callback"):
                call()
        raise


class WakeLoop:
    """A loop over a queue of waiters that does not nest.

    A waiter that finishes at once often wakes the next one. Done recursively, a long queue overflows the stack.
    """

    __slots__ = ("_is_running",)

    def __init__(self) -> None:
        self._is_running = False

    def run(self, ready: Iterable[Callable[[], object]]) -> None:
        """Run calls as :func:`call_all` does. If the caller is one of those calls, leave the work to the outer loop.

        :param ready: a generator that checks the queue again for each call.
        """
        if self._is_running:
            return
        self._is_running = True
        try:
            call_all(ready)
        finally:
            self._is_running = False


def periodic(clock: Any, call: Callable[..., object], *args: object) -> LoopingCall:
    """Return a LoopingCall that logs an exception and continues, whereas a plain one stops for good."""

    def run() -> None:
        with log.failuresHandled("unexpected error in a periodic task"):
            call(*args)

    loop = LoopingCall(run)
    loop.clock = clock
    return loop


def raise_if_failed[T](deferred: Deferred[T]) -> Deferred[T]:
    """Raise the error of a Deferred that has already failed, and otherwise return that Deferred."""
    failures: list[Failure] = []
    has_returned = False

    def take(failure: Failure) -> Failure | None:
        failures.append(failure)
        return failure if has_returned else None

    deferred.addErrback(take)
    if failures:
        failures[0].raiseException()
    has_returned = True
    return deferred
