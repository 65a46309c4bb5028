"""Run long background tasks in short steps, so that the node stays responsive."""

import gc
from collections.abc import Callable, Coroutine
from time import thread_time
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure

from txvbcast.runtime.clock import Clock

#: Default pause between two steps.
PAUSE_S: Final = 0.001


class TaskRunner:
    """Runs background coroutines, and measures how long each step blocks the reactor.

    :param failed: called with the exception if a coroutine fails.
    :ivar longest_s: the CPU time of the longest step so far.
    """

    def __init__(self, clock: Clock, failed: Callable[[BaseException], None]) -> None:
        self.longest_s = 0.0
        self._clock = clock
        self._failed = failed
        self._resumed = (0, 0.0)  # the number of garbage collections and the CPU time when the step began

    def start(self, work: Coroutine[Any, Any, None]) -> Deferred[None]:
        """Start a coroutine.  Cancelling the returned Deferred stops it without reporting a failure."""
        return Deferred.fromCoroutine(work).addErrback(self._on_failure)

    def _on_failure(self, failure: Failure) -> None:
        if not failure.check(CancelledError):
            assert failure.value is not None
            self._failed(failure.value)

    def begin_step(self) -> None:
        """Start measuring a step, which ends at the next :meth:`wait` or :meth:`pause`."""
        self._resumed = _collections(), thread_time()

    async def pause(self, pause_s: float = PAUSE_S) -> None:
        """End the current step, and yield to the reactor for ``pause_s``."""
        over: Deferred[None] = Deferred()
        self._clock.callLater(pause_s, over.callback, None)
        await self.wait(over)

    async def wait[T](self, what: Deferred[T]) -> T:
        """End the current step, and begin the next when ``what`` fires."""
        collections, resumed_s = self._resumed
        took_s = thread_time() - resumed_s
        # Skip steps that included a garbage collection, which would distort the measurement.
        if _collections() == collections:
            self.longest_s = max(self.longest_s, took_s)
        result = await what
        self.begin_step()
        return result


def _collections() -> int:
    """Return the number of garbage collections so far."""
    return sum(each["collections"] for each in gc.get_stats())
