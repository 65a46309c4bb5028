"""Finds out whether anybody still listens at the address of a peer whose link was lost.

The machine of a killed process refuses connections from then on, so that its end is known after a
millisecond or two, and not only by its silence.  Whoever listens says Hello at once, or that links have TLS there,
and nothing else is waited for.  A connection that ends without a word was accepted for a process that was ending:
the next one shows it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, DeferredList, TimeoutError
from twisted.internet.error import ConnectError, ConnectingCancelledError, ConnectionRefusedError
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from txvbcast.config import Address
from txvbcast.net.dialler import endpoint
from txvbcast.net.resolver import resolve

#: So many connections without a word are made, at most, and so long is the pause behind each.
KNOCKS_MAX: Final = 20
PAUSE_S: Final = 0.001

#: How long it may take altogether.  The machine of a frozen process accepts connections.
KNOCKING_TIMEOUT_S: Final = 1.0


class _ProbeProtocol(Protocol):
    """Waits for a word, and leaves."""

    transport: Any  # provides ITCPTransport

    def __init__(self) -> None:
        self._word: Deferred[bool] = Deferred()
        self._end: Deferred[None] = Deferred()

    def dataReceived(self, data: bytes) -> None:
        """Twisted's: somebody is there."""
        self._word.callback(True)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Twisted's: the connection is gone."""
        if not self._word.called:
            self._word.callback(False)
        self._end.callback(None)

    async def hears_a_word(self) -> bool:
        """Whether one comes before the connection ends; it has ended in any case when this returns."""
        try:
            return await self._word
        finally:
            self.transport.abortConnection()
            await self._end


class _ProbeFactory(Factory):
    noisy = False
    protocol = _ProbeProtocol


class ConnectProber:
    """Knocks at the addresses of peers.

    :param reactor: provides IReactorTCP, IReactorTime and IReactorPluggableNameResolver.
    :param refused: told of each peer at whose address nobody listens.
    """

    def __init__(self, reactor: Any, refused: Callable[[int], None]) -> None:
        self._reactor = reactor
        self._refused = refused
        self._in_progress: dict[int, Deferred[bool]] = {}

    def knock(self, peer: int, address: Address) -> None:
        """Find out whether anybody listens there, unless that is under way."""
        if peer in self._in_progress:
            return
        knocking = self._in_progress[peer] = Deferred.fromCoroutine(self._is_deserted(address))
        knocking.addTimeout(KNOCKING_TIMEOUT_S, self._reactor)
        knocking.addErrback(_given_up).addCallback(self._done, peer)

    def stop(self) -> Deferred[None]:
        """Give up what is under way.

        :return: fires when nothing of it is open any more.
        """
        in_progress = list(self._in_progress.values())
        for knocking in in_progress:
            knocking.cancel()
        return DeferredList(in_progress).addCallback(lambda _: None)

    def _done(self, is_deserted: bool, peer: int) -> None:
        del self._in_progress[peer]
        if is_deserted:
            self._refused(peer)

    async def _is_deserted(self, address: Address) -> bool:
        """Whether every host of that name refuses connections."""
        hosts = await resolve(self._reactor, address.host, address.port)
        for host in hosts:
            if not await self._refuses(Address(host, address.port)):
                return False
        return bool(hosts)

    async def _refuses(self, address: Address) -> bool:
        for _ in range(KNOCKS_MAX):
            try:
                auth: Any = await endpoint(self._reactor, address).connect(_ProbeFactory())
                if await auth.hears_a_word():
                    return False
            except ConnectionRefusedError:
                return True
            except (ConnectError, OSError):
                pass  # a reset may show so, too
            await deferLater(self._reactor, PAUSE_S)
        return False


def _given_up(failure: Failure) -> bool:
    failure.trap(CancelledError, ConnectingCancelledError, TimeoutError)
    return False
