"""Run functions that may wait for a disk, without blocking the reactor."""

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred, DeferredLock, execute
from twisted.internet.interfaces import IReactorFromThreads

from txvbcast.runtime.threads import call_in_thread


class DiskCalls:
    """Runs calls one at a time and in order, each in a thread.

    The reactor's thread pool does not fit: a stalled disk would use up the threads that resolve names and check
    passwords, and the reactor waits for its pool at shutdown.

    :param reactor: receives the results. A simulated clock has no threads, so the calls run at once with it.
    """

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        self._lock = DeferredLock()

    @property
    def waiting(self) -> int:
        """The number of calls that wait for an earlier one."""
        return len(self._lock.waiting)

    def run[Result](self, call: Callable[[], Result]) -> Deferred[Result]:
        """Return a Deferred for the result of ``call``. Cancelling it drops the call, unless that has started."""
        if not IReactorFromThreads.providedBy(self._reactor):
            return execute(call)
        return self._lock.acquire().addCallback(lambda _: self._start(call))

    def _start[Result](self, call: Callable[[], Result]) -> Deferred[Result]:
        done: Deferred[Result] = Deferred()

        def finish(outcome: Future[Result]) -> None:
            try:
                execute(outcome.result).chainDeferred(done)  # ignored if it was cancelled
            finally:
                self._lock.release()

        try:
            call_in_thread(call, "txvbcast-disk-call").add_done_callback(partial(self._reactor.callFromThread, finish))
        except RuntimeError:  # the process has reached its limit on threads
            self._lock.release()
            raise
        return done
