"""Wait in real time for a resource manager's calls, while virtual time is stopped, and detect those that hang."""

import contextlib
import threading
from collections.abc import Callable, Iterator
from concurrent import futures
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from txvbcast.testing.mistakes import Evidence

#: A timeout is counted in this many ticks, so that a stall of the whole process uses up only one.
_TICKS: Final = 20

#: Describes a hanging call, given the symptom.
Describe = Callable[[str], str]


@attrs.define(eq=False)
class _Watched:
    """Code of the manager that is running in the check's thread."""

    describe: Describe
    limit_s: float
    elapsed_s: float = 0.0


class RealTime:
    """The real time of one run. As in trial, the global reactor runs only while a Deferred is awaited.

    :ivar timeout_s: the time after which an ordinary call hangs.
    :ivar error: the first reason why a call was given up. It explains whatever else goes wrong afterwards.
    """

    def __init__(self, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self.error: Exception | None = None
        self._reactor: Any = None
        self._timer: Any = None
        self._watched: _Watched | None = None
        self._is_abandoned = False

    def supervise[T](self, work: Callable[[], T]) -> T:
        """Run ``work`` in a new thread, which is abandoned if the manager blocks it.

        :raises Evidence: the manager has blocked the thread.
        """
        result: futures.Future[T] = futures.Future()

        def run() -> None:
            try:
                result.set_result(work())
            except BaseException as error:  # noqa: BLE001 - it is raised in the caller's thread
                result.set_exception(error)

        threading.Thread(target=run, name="check_manager", daemon=True).start()
        try:
            while not futures.wait([result], self.timeout_s / _TICKS).done:
                self._tick()
        except BaseException:
            self._is_abandoned = True
            if self._reactor is not None and self._reactor.running:
                self._reactor.crash()  # later tests need it
            self._cancel_timer()
            self.release_threads()
            raise
        return result.result()

    def _tick(self) -> None:
        if (watched := self._watched) is None:
            return
        if watched.elapsed_s >= watched.limit_s:
            symptom = f"has blocked the node's thread for {watched.limit_s:g} s"
            raise self.error or Evidence(watched.describe(symptom), "hang")
        watched.elapsed_s += self.timeout_s / _TICKS

    @contextlib.contextmanager
    def watching(self, describe: Describe, limit_s: float) -> Iterator[None]:
        """Limit the time for which the body may block the thread of :meth:`supervise`."""
        self._watched = _Watched(describe, limit_s)
        try:
            yield
        finally:
            self._watched = None
            if self._is_abandoned:
                threading.Event().wait()  # the caller has moved on, so this daemon thread must do nothing more

    def wait[T](self, pending: Deferred[T], describe: Describe, limit_s: float) -> T | Failure | None:
        """Return the result of ``pending``. If it takes too long, set :attr:`error` and return None."""
        results: list[T | Failure] = []
        pending.addBoth(results.append)
        if not results and self._claim_reactor():

            def interrupt() -> None:
                if is_waiting:
                    self._reactor.crash()

            is_waiting = True
            pending.addBoth(lambda _: self._reactor.callFromThread(interrupt))
            for _ in range(_TICKS):
                if not results:
                    self._run_reactor(limit_s / _TICKS, describe, limit_s)
            is_waiting = False
        if results:
            return results[0]
        self.error = self.error or Evidence(describe(f"has not finished after {limit_s:g} s"), "hang")
        return None

    def idle(self, seconds: float) -> None:
        """Let the managers' timers and threads work."""
        if self._claim_reactor():
            self._run_reactor(seconds, "a timer or a callback {}".format, seconds + self.timeout_s)

    def release_threads(self) -> None:
        """End the threads of the reactor's pool, which would keep the process from exiting. The pool stays usable."""
        if self._reactor is not None:
            pool = self._reactor.getThreadPool()
            limits = pool.min, pool.max
            pool.adjustPoolsize(0, 0)
            pool.adjustPoolsize(*limits)

    def _claim_reactor(self) -> bool:
        from twisted.internet import reactor  # importing it installs it

        found: Any = reactor
        if found.running:
            self.error = self.error or RuntimeError(
                "check_manager must run the reactor for this manager, but it is already running; "
                "call check_manager from a synchronous test"
            )
            return False
        self._reactor = found
        return True

    def _run_reactor(self, seconds: float, describe: Describe, limit_s: float) -> None:
        self._timer = self._reactor.callLater(seconds, self._reactor.crash)
        with self.watching(describe, limit_s):
            self._reactor.run(installSignalHandlers=False)
        self._cancel_timer()

    def _cancel_timer(self) -> None:
        if self._timer is not None and self._timer.active():
            self._timer.cancel()
