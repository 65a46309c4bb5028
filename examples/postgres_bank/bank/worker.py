"""Run the ledger's blocking calls in a thread, and report to the node whether the database responds."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from threading import Thread
from typing import Any

from psycopg import Error, OperationalError
from twisted.internet.defer import CancelledError, Deferred, DeferredLock, succeed
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger
from twisted.python.threadpool import ThreadPool

from txvbcast.interfaces import IDatabaseStatus

from .ledger import VETOES, Ledger

log = Logger("bank")

POLL_INTERVAL_S = 0.25
#: A frozen database raises no error, so it counts as unavailable once a call has taken this long.
PATIENCE_S = 1.0


class DaemonPool(ThreadPool):
    threadFactory: Any = staticmethod(partial(Thread, daemon=True))  # the node can exit while its database hangs


class Worker:
    """The thread that owns the ledger's connection. Calls run one at a time, in order."""

    def __init__(self, ledger: Ledger, status: IDatabaseStatus) -> None:
        from twisted.internet import reactor  # importing a plugin must not install a reactor

        self._reactor: Any = reactor
        self._ledger = ledger
        self._status = status
        self._outage = ""
        self._lock = DeferredLock()
        self._polling = succeed(None)
        self._pool = DaemonPool(1, 1)
        self._pool.start()

    def monitor(self) -> None:
        """Start polling the database, to notice its failure and its return while the node makes no calls."""
        self._polling = Deferred.fromCoroutine(self._poll())

    async def stop(self) -> None:
        self._polling.cancel()
        await deferToThreadPool(self._reactor, self._pool, self._ledger.disconnect)
        self._pool.stop()

    async def attempt[T](self, call: Callable[[], T], patience_s: float = PATIENCE_S) -> T:
        """Run a call once, and raise ``OperationalError`` if the database is down or unusable."""
        async with self._lock:
            return await self._run(call, patience_s)

    async def retry[T](self, call: Callable[[], T], patience_s: float = PATIENCE_S) -> T:
        """Repeat a call for as long as the database is down."""
        async with self._lock:
            while True:
                with suppress(OperationalError):
                    return await self._run(call, patience_s)
                await deferLater(self._reactor, POLL_INTERVAL_S)

    async def _poll(self) -> None:
        with suppress(CancelledError):
            while True:
                await deferLater(self._reactor, POLL_INTERVAL_S)
                async with self._lock:
                    with suppress(Error):
                        await self._run(self._ledger.applied_seq, PATIENCE_S)

    async def _run[T](self, call: Callable[[], T], patience_s: float) -> T:
        overdue = self._reactor.callLater(patience_s, self._status.unavailable, f"no response within {patience_s:g} s")
        try:
            result = await deferToThreadPool(self._reactor, self._pool, self._in_thread, call)
        except OperationalError as error:
            self._report_outage(str(error).partition("\n")[0])
            raise
        finally:
            if overdue.active():
                overdue.cancel()
        self._outage = ""
        self._status.available()
        return result

    def _report_outage(self, reason: str) -> None:
        if reason != self._outage:  # the node logs only the first report, but the latest says what to do
            log.warn("cannot use the database: {reason}", reason=reason)
        self._outage = reason
        self._status.unavailable(reason)

    def _in_thread[T](self, call: Callable[[], T]) -> T:
        try:
            self._ledger.connect()
            return call()
        except Error as error:
            self._ledger.disconnect()  # the next connection finds out how far the call got
            if isinstance(error, (OperationalError, *VETOES)):
                raise
            raise OperationalError(str(error)) from error  # such as a missing table or permission
