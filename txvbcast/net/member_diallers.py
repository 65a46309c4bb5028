"""Open a node's outgoing connections: links to the members with a lower ID, and connect probes."""

from collections.abc import Callable, Collection
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IProtocolFactory

from txvbcast.config import Config
from txvbcast.net.address_book import AddressBook
from txvbcast.net.address_fallback import FallbackReactor
from txvbcast.net.connect_probe import ConnectProber
from txvbcast.net.dialler import CONNECT_TIMEOUT_S, Dialler
from txvbcast.net.link import Link


class MemberDiallers:
    """Keeps a dialler for each member with a lower ID, and probes the address of any member whose link was lost.

    :param reactor: provides IReactorTime.
    :param timeouts: the reactor for connection attempts, whose timeouts judge a peer.
    :param connections: a live view of all established connections.
    :param factory: returns the factory for the links to a peer.
    :param chance: returns random numbers from 0 to 1, for the jitter of reconnection delays.
    :param unreachable: called with a peer's ID and the reason for each failed attempt.
    :param refused: called with a peer's ID when its address refuses a connect probe.
    """

    def __init__(
        self,
        config: Config,
        reactor: Any,
        timeouts: Any,
        book: AddressBook,
        connections: Collection[Link],
        *,
        factory: Callable[[int], IProtocolFactory],
        chance: Callable[[], float],
        unreachable: Callable[[int, str], None],
        refused: Callable[[int], None],
    ) -> None:
        self._node_id = config.node_id
        self._timeout_s = config.protocol.heartbeat.timeout_s
        self._reactor = reactor
        self._book = book
        self._connections = connections
        self._factory = factory
        self._chance = chance
        self._unreachable = unreachable
        self._is_running = False
        self._diallers: dict[int, Dialler] = {}
        self._fallback = FallbackReactor(timeouts)
        self._prober = ConnectProber(self._fallback, refused)

    def start(self) -> None:
        """Dial every member with a lower ID."""
        self._is_running = True
        for dialler in self._diallers.values():
            dialler.start()

    def stop(self) -> Deferred[None]:
        """Stop dialling, and return a Deferred that fires when the connect probes have ended."""
        self._is_running = False
        for dialler in self._diallers.values():
            dialler.stop()
        self._fallback.retain(())
        return self._prober.stop()

    def update(self, peer: int) -> None:
        """Start dialling a peer's new addresses, or stop if it has none. An established connection stays open."""
        self._fallback.retain({address.host for each in self._book.listed for address in self._book.candidates(each)})
        addresses, former = self._book.candidates(peer), self._diallers.get(peer)
        if peer > self._node_id or (former is not None and set(former.addresses) == set(addresses)):
            return
        if former is not None:
            self._diallers.pop(peer).stop()
        if not addresses:
            return
        unreachable = partial(self._unreachable, peer)
        dialler = Dialler(self._fallback, addresses, self._factory(peer), self._chance, unreachable, self._timeout_s)
        self._diallers[peer] = dialler
        if self._is_running and not any(link.dialled == peer for link in self._connections):
            dialler.start()

    def redial(self, peer: int) -> None:
        """Dial ``peer`` again, because the packets of a pending attempt may have been lost."""
        if peer in self._diallers and self._is_running:
            self._diallers[peer].retry()
            for link in tuple(self._connections):
                if link.dialled == peer != link.peer and self._reactor.seconds() - link.greeted_s > CONNECT_TIMEOUT_S:
                    link.abort("the handshake has stalled")

    def linked(self, link: Link, address: str) -> None:
        """Record where a peer was reached, and the peer ``address`` in its Hello."""
        self._fallback.linked(link.host)
        self._book.linked(link.peer, address)
        self.update(link.peer)

    def gone(self, link: Link) -> None:
        """Redial or probe the peer of a closed connection."""
        if link.dialled is not None:
            up_s = 0.0 if link.up_since_s is None else self._reactor.seconds() - link.up_since_s
            if link.dialled in self._diallers:
                self._diallers[link.dialled].lost(up_s)
        if link.peer in self._book.listed and link.was_lost and self._is_running:
            self._prober.probe(link.peer, self._book.listed[link.peer])
