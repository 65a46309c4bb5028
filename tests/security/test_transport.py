"""TLS on connections that began in plain."""

from __future__ import annotations

import itertools
from typing import Any

from hypothesis import strategies as st
from OpenSSL import SSL
from twisted.internet import reactor as _reactor
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.error import ConnectionDone
from twisted.internet.interfaces import IHandshakeListener
from twisted.internet.protocol import ClientFactory, Factory, Protocol
from twisted.trial import unittest
from zope.interface import implementer

from tests.core.samples import examples
from tests.properties import given
from tests.security.test_contexts import ONE, OTHER, TWO, shown
from txvbcast.runtime.sockets import prepare, send
from txvbcast.security.contexts import ClientTLS, NodeTLS, PortTLS, keying_material, peer_of
from txvbcast.security.tls_errors import explain
from txvbcast.security.transport import _Records, start_tls

reactor: Any = _reactor
OFFER = b"plain\n"


@implementer(IHandshakeListener)
class End(Protocol):
    """Says something in plain, and goes on with TLS when it has heard the same.

    :ivar plain_bytes: so many it waits for before that.
    """

    is_client = False
    plain_bytes = len(OFFER)
    shows = TWO

    def __init__(self) -> None:
        self.plain = b""
        self.heard = b""
        self.met: Deferred[None] = Deferred()
        self.lost: Deferred[str] = Deferred()
        self.wanted = 0
        self.complete: Deferred[None] = Deferred()

    def connectionMade(self) -> None:
        self.connection: Any = self.transport
        prepare(self.connection)
        send(self.connection, OFFER)

    def dataReceived(self, data: bytes) -> None:
        if self.transport is self.connection:
            self.plain += data
            if len(self.plain) >= self.plain_bytes:
                start_tls(self, self.tls(), self.is_client, self.plain[len(OFFER) :])
            return
        self.heard += data
        if len(self.heard) == self.wanted:
            self.complete.callback(None)

    def tls(self) -> Any:
        return PortTLS(self.shows, tls12=True)

    def handshakeCompleted(self) -> None:
        self.met.callback(None)

    def connectionLost(self, reason: Any) -> None:
        self.lost.callback(explain(reason.value))


class Dialling(End):
    """The end that begins the handshake."""

    is_client = True
    plain_bytes = len(OFFER)
    shows = ONE

    def tls(self) -> Any:
        return NodeTLS(self.shows)


class Strange(Dialling):
    """It has a certificate of another authority."""

    shows = shown(ONE.principal, OTHER)


class Older(Dialling):
    """It speaks TLS 1.2 at most, with a port that takes that."""

    def tls(self) -> Any:
        creator = ClientTLS(ONE.authorities, credentials=ONE)
        creator._context.set_min_proto_version(SSL.TLS1_2_VERSION)
        creator._context.set_max_proto_version(SSL.TLS1_2_VERSION)
        return creator


class RecordsTests(unittest.TestCase):
    """Where the records begin in what comes in."""

    @given(st.lists(st.integers(0, 40), max_size=6), st.sets(st.integers(1, 250)))
    @examples()
    def test_any_cut(self, sizes: list[int], cuts: set[int]) -> None:
        """A record counts in the piece that has its end."""
        stream, ends = b"", {}
        for size in sizes:
            record = b"\x17\x03\x03" + size.to_bytes(2) + b"\xff" * size
            stream += record
            ends[len(stream)] = len(record)
        records, places = _Records(), [0, *sorted(cut for cut in cuts if cut < len(stream)), len(stream)]
        for start, end in itertools.pairwise(places):
            if start < end:
                here = [size for place, size in ends.items() if start < place <= end]
                self.assertEqual(records.end(stream[start:end]), here, (start, end))


class TransportTests(unittest.TestCase):
    """Both ends in one reactor."""

    async def connect(self, dialling: type[End] = Dialling) -> tuple[Any, Any]:
        ends: tuple[Any, Any] = (dialling(), End())
        port = reactor.listenTCP(0, Factory.forProtocol(lambda: ends[1]), interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        reactor.connectTCP("127.0.0.1", port.getHost().port, ClientFactory.forProtocol(lambda: ends[0]))
        await ends[0].met
        return ends

    async def close(self, one: Any, two: Any) -> None:
        one.transport.loseConnection()
        await gatherResults([one.lost, two.lost])

    async def test_each_knows_the_other(self) -> None:
        one, two = await self.connect()
        await two.met
        self.assertEqual((peer_of(one.transport), peer_of(two.transport)), (TWO.principal, ONE.principal))
        self.assertEqual(keying_material(one.transport), keying_material(two.transport))
        await self.close(one, two)

    async def test_a_handshake_that_came_with_the_last_plain_bytes(self) -> None:
        self.patch(End, "plain_bytes", len(OFFER) + 100)
        one, two = await self.connect()
        await two.met
        await self.close(one, two)

    async def test_sent_at_once(self) -> None:
        """Nothing is left for the reactor to write."""
        one, two = await self.connect()
        await two.met
        two.wanted = 5
        send(one.transport, b"hello")
        self.assertNotIn(one.connection, reactor.getWriters())
        await two.complete
        self.assertEqual(two.heard, b"hello")
        await self.close(one, two)

    async def test_more_than_the_socket_takes(self) -> None:
        one, two = await self.connect()
        await two.met
        data = bytes(range(256)) * (1 << 15)
        two.wanted = len(data) + 3
        send(one.transport, data)
        self.assertIn(one.connection, reactor.getWriters())
        send(one.transport, b"end")
        await two.complete
        self.assertEqual(two.heard, data + b"end")
        await self.close(one, two)

    async def test_ended_in_order(self) -> None:
        """Both ends hear that all has come, and not that it broke off."""
        for dialling in (Dialling, Older):
            one, two = await self.connect(dialling)
            await two.met
            one.wanted = two.wanted = 40_000
            for end in one, two:
                send(end.transport, bytes(40_000))
            await gatherResults([one.complete, two.complete])
            one.transport.loseConnection()
            reasons = await gatherResults([one.lost, two.lost])
            self.assertEqual(reasons, [explain(ConnectionDone())] * 2, dialling)

    async def test_written_too_late(self) -> None:
        """What is written when the connection is over goes nowhere, and does no harm."""
        one, two = await self.connect()
        await two.met
        await self.close(one, two)
        for end in one, two:
            end.transport.write(b"late")

    async def test_refused(self) -> None:
        one, two = await self.connect(Strange)
        self.assertIn("does not believe this end's authority", await one.lost)
        self.assertIn("is not of an authority that this end believes", await two.lost)
