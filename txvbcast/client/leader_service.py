"""A Twisted service for the client's ``lead`` method."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, override

from twisted.application.service import Service
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.internet.task import deferLater
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.client.async_kv import Lock
from txvbcast.client.failures import ClusterReplaced, Unreachable
from txvbcast.client.leadership import check_arguments
from txvbcast.client.reactor_client import Client

log = Logger()

#: The delay between attempts to connect. A rough choice: each failure is logged.
RECONNECT_DELAY_S: Final = 2.0


class LeaderService(Service):
    """A service that connects a client, and calls its ``lead`` method.

    It may start before the cluster does, as beside an embedded node. After a restore or a forced quorum, it connects
    again. ``name``, ``ttl`` and ``runs_on`` are the arguments of ``lead``.

    :param connect: returns a new client, like :func:`txvbcast.client.connect`. The service closes that client.
    :param work: the coroutine function ``work(client, lock)``.
    :param on_halt: called with the error if ``work`` or ``lead`` fails, such as :func:`txvbcast.exit_on_halt`. In any
        case, the service logs the error and no longer contends.
    :param reactor: defaults to the global reactor.
    """

    def __init__(
        self,
        connect: Callable[[], Awaitable[Client]],
        name: str,
        work: Callable[[Client, Lock], Awaitable[object]],
        ttl: float = 20,
        runs_on: str | int | None = None,
        *,
        on_halt: Callable[[BaseException], None] | None = None,
        reactor: Any = None,
    ) -> None:
        if not callable(connect):
            raise TypeError(f"connect must be a function that connects a client, got {type(connect).__name__}")
        check_arguments(name, work, ttl, runs_on)
        if reactor is None:
            from twisted.internet import reactor as installed

            reactor = installed
        self._connect = connect
        self._lock_name = name
        self._work = work
        self._ttl_s = ttl
        self._runs_on = runs_on
        self._on_halt = on_halt
        self._reactor = reactor
        self._leading: Deferred[None] = succeed(None)
        self._stops = 0

    @override
    def startService(self) -> None:
        """Start connecting and contending, unless the service is running."""
        if not self.running:
            super().startService()  # type: ignore[no-untyped-call]
            self._leading = Deferred.fromCoroutine(self._lead()).addErrback(self._on_failed)

    @override
    def stopService(self) -> Deferred[None]:
        """Cancel ``work``. Return a Deferred that fires when it has ended and the lock is released."""
        super().stopService()  # type: ignore[no-untyped-call]
        self._stops += 1
        stopped: Deferred[None] = Deferred()
        self._leading.addCallback(stopped.callback)
        self._leading.cancel()
        return stopped

    async def _lead(self) -> None:
        stops = self._stops
        while stops == self._stops:  # a call of lead that is already failing does not report its cancellation
            try:
                await self._lead_with(await self._keep_connecting())
                return
            except ClusterReplaced as error:
                log.warn("reconnecting for lock {name!r}: {cause}", name=self._lock_name, cause=error.cause)

    async def _lead_with(self, client: Client) -> None:
        leading = client.lead(self._lock_name, partial(self._work, client), self._ttl_s, self._runs_on)
        await leading.addBoth(lambda outcome: client.close().addBoth(lambda _: outcome))

    async def _keep_connecting(self) -> Client:
        while True:
            try:
                return await self._connect()
            except Unreachable as error:
                log.warn("cannot contend for lock {name!r}: {error}; retrying", name=self._lock_name, error=error)
            await deferLater(self._reactor, RECONNECT_DELAY_S)

    def _on_failed(self, failure: Failure) -> None:
        if self.running or not failure.check(CancelledError):
            log.failure("stopped contending for lock {name!r}", failure, name=self._lock_name)
            if self._on_halt is not None and failure.value is not None:
                self._on_halt(failure.value)
