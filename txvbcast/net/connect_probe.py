"""Detect a crashed peer quickly: when its link drops, check whether its port refuses connections.

After a process is killed, its machine refuses connections, so the crash is known within a millisecond or two instead of
after a heartbeat timeout. A live node immediately sends Hello or a request to use TLS, and any data ends the probe. A
connection that closes without data may have been accepted for a process that was exiting, so the probe tries again.
"""

from collections.abc import Callable
from typing import Any, Final, override

from twisted.internet.defer import CancelledError, Deferred, DeferredList, TimeoutError
from twisted.internet.error import ConnectError, ConnectingCancelledError, ConnectionRefusedError
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from txvbcast.config import Address
from txvbcast.net.dialler import endpoint
from txvbcast.net.resolver import resolve

#: The maximum number of connection attempts per address when connections close without data, and the pause between
#: attempts.
ATTEMPTS_MAX: Final = 20
PAUSE_S: Final = 0.001

#: The time limit for a whole probe. The kernel of a frozen process still accepts connections.
PROBE_TIMEOUT_S: Final = 1.0


class _ProbeProtocol(Protocol):
    """Waits for the first data on a connection, then closes it."""

    transport: Any  # provides ITCPTransport

    def __init__(self) -> None:
        self._got_data: Deferred[bool] = Deferred()
        self._end: Deferred[None] = Deferred()

    @override
    def dataReceived(self, data: bytes) -> None:
        self._got_data.callback(True)

    @override
    def connectionLost(self, reason: Failure = connectionDone) -> None:
        if not self._got_data.called:
            self._got_data.callback(False)
        self._end.callback(None)

    async def receives_data(self) -> bool:
        """Return whether data arrives before the connection closes. The connection is closed when this returns."""
        try:
            return await self._got_data
        finally:
            self.transport.abortConnection()
            await self._end


class _ProbeFactory(Factory):
    noisy = False
    protocol = _ProbeProtocol


class ConnectProber:
    """Checks whether the addresses of peers refuse connections.

    :param reactor: provides IReactorTCP, IReactorTime and IReactorPluggableNameResolver.
    :param refused: called with the ID of each peer whose address refuses connections.
    """

    def __init__(self, reactor: Any, refused: Callable[[int], None]) -> None:
        self._reactor = reactor
        self._refused = refused
        self._in_progress: dict[int, Deferred[bool]] = {}

    def probe(self, peer: int, address: Address) -> None:
        """Start probing ``peer`` at ``address``, unless a probe of that peer is already in progress."""
        if peer in self._in_progress:
            return
        attempt = self._in_progress[peer] = Deferred.fromCoroutine(self._all_refuse(address))
        attempt.addTimeout(PROBE_TIMEOUT_S, self._reactor)
        attempt.addErrback(_ignore_cancellation).addCallback(self._done, peer)

    def stop(self) -> Deferred[None]:
        """Cancel all probes in progress.

        :return: a Deferred that fires when their connections are closed.
        """
        in_progress = list(self._in_progress.values())
        for attempt in in_progress:
            attempt.cancel()
        return DeferredList(in_progress).addCallback(lambda _: None)

    def _done(self, all_refuse: bool, peer: int) -> None:
        del self._in_progress[peer]
        if all_refuse:
            self._refused(peer)

    async def _all_refuse(self, address: Address) -> bool:
        """Return whether every IP address of the host refuses connections."""
        hosts = await resolve(self._reactor, address.host, address.port)
        for host in hosts:
            if not await self._refuses(Address(host, address.port)):
                return False
        return bool(hosts)

    async def _refuses(self, address: Address) -> bool:
        for _ in range(ATTEMPTS_MAX):
            try:
                protocol: Any = await endpoint(self._reactor, address).connect(_ProbeFactory())
                if await protocol.receives_data():
                    return False
            except ConnectionRefusedError:
                return True
            except ConnectError, OSError:
                pass  # a connection reset can also appear as one of these errors
            await deferLater(self._reactor, PAUSE_S)
        return False


def _ignore_cancellation(failure: Failure) -> bool:
    failure.trap(CancelledError, ConnectingCancelledError, TimeoutError)
    return False
