"""Tests of starting TLS on a connection that began in plaintext."""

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
from txvbcast.security.transport import _RecordTracker, start_tls

reactor: Any = _reactor
OFFER = b"plain\n"


@implementer(IHandshakeListener)
class End(Protocol):
    """One end of a connection, which sends a plaintext offer and starts TLS when it receives the other end's.

    :ivar plain_bytes: the number of bytes to receive before starting TLS.
    """

    is_client = False
    plain_bytes = len(OFFER)
    own_credentials = TWO

    def __init__(self) -> None:
        self.plain = b""
        self.received = b""
        self.handshake_done: Deferred[None] = Deferred()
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
        self.received += data
        if len(self.received) == self.wanted:
            self.complete.callback(None)

    def tls(self) -> Any:
        return PortTLS(self.own_credentials, tls12=True)

    def handshakeCompleted(self) -> None:
        self.handshake_done.callback(None)

    def connectionLost(self, reason: Any) -> None:
        self.lost.callback(explain(reason.value))


class Dialling(End):
    """The end that starts the handshake."""

    is_client = True
    plain_bytes = len(OFFER)
    own_credentials = ONE

    def tls(self) -> Any:
        return NodeTLS(self.own_credentials)


class Untrusted(Dialling):
    """A client whose certificate was issued by an untrusted CA."""

    own_credentials = shown(ONE.principal, OTHER)


class Tls12Only(Dialling):
    """A client that supports only TLS 1.2."""

    def tls(self) -> Any:
        creator = ClientTLS(ONE.authorities, credentials=ONE)
        creator._context.set_min_proto_version(SSL.TLS1_2_VERSION)
        creator._context.set_max_proto_version(SSL.TLS1_2_VERSION)
        return creator


class RecordTrackerTests(unittest.TestCase):
    """Tracking of TLS record boundaries."""

    @given(st.lists(st.integers(0, 40), max_size=6), st.sets(st.integers(1, 250)))
    @examples()
    def test_each_record_is_reported_with_the_chunk_that_completes_it(self, sizes: list[int], cuts: set[int]) -> None:
        stream, ends = b"", {}
        for size in sizes:
            record = b"\x17\x03\x03" + size.to_bytes(2) + b"\xff" * size
            stream += record
            ends[len(stream)] = len(record)
        records, offsets = _RecordTracker(), [0, *sorted(cut for cut in cuts if cut < len(stream)), len(stream)]
        for start, end in itertools.pairwise(offsets):
            if start < end:
                here = [size for offset, size in ends.items() if start < offset <= end]
                self.assertEqual(records.end(stream[start:end]), here, (start, end))


class TransportTests(unittest.TestCase):
    """Both ends run in the same reactor."""

    async def connect(self, dialling: type[End] = Dialling) -> tuple[Any, Any]:
        ends: tuple[Any, Any] = (dialling(), End())
        port = reactor.listenTCP(0, Factory.forProtocol(lambda: ends[1]), interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        reactor.connectTCP("127.0.0.1", port.getHost().port, ClientFactory.forProtocol(lambda: ends[0]))
        await ends[0].handshake_done
        return ends

    async def close(self, one: Any, two: Any) -> None:
        one.transport.loseConnection()
        await gatherResults([one.lost, two.lost])

    async def test_both_ends_share_identities_and_keying_material(self) -> None:
        one, two = await self.connect()
        await two.handshake_done
        self.assertEqual((peer_of(one.transport), peer_of(two.transport)), (TWO.principal, ONE.principal))
        self.assertEqual(keying_material(one.transport), keying_material(two.transport))
        await self.close(one, two)

    async def test_handshake_bytes_that_arrive_with_the_plaintext_are_used(self) -> None:
        self.patch(End, "plain_bytes", len(OFFER) + 100)
        one, two = await self.connect()
        await two.handshake_done
        await self.close(one, two)

    async def test_write_goes_to_the_socket_without_waiting_for_the_reactor(self) -> None:
        one, two = await self.connect()
        await two.handshake_done
        two.wanted = 5
        send(one.transport, b"hello")
        self.assertNotIn(one.connection, reactor.getWriters())
        await two.complete
        self.assertEqual(two.received, b"hello")
        await self.close(one, two)

    async def test_data_beyond_the_socket_buffer_is_delivered_in_order(self) -> None:
        one, two = await self.connect()
        await two.handshake_done
        data = bytes(range(256)) * (1 << 15)
        two.wanted = len(data) + 3
        send(one.transport, data)
        self.assertIn(one.connection, reactor.getWriters())
        send(one.transport, b"end")
        await two.complete
        self.assertEqual(two.received, data + b"end")
        await self.close(one, two)

    async def test_clean_close_is_reported_as_connection_done_on_both_ends(self) -> None:
        for dialling in (Dialling, Tls12Only):
            one, two = await self.connect(dialling)
            await two.handshake_done
            one.wanted = two.wanted = 40_000
            for end in one, two:
                send(end.transport, bytes(40_000))
            await gatherResults([one.complete, two.complete])
            one.transport.loseConnection()
            reasons = await gatherResults([one.lost, two.lost])
            self.assertEqual(reasons, [explain(ConnectionDone())] * 2, dialling)

    async def test_write_after_close_is_ignored(self) -> None:
        one, two = await self.connect()
        await two.handshake_done
        await self.close(one, two)
        for end in one, two:
            end.transport.write(b"late")

    async def test_untrusted_certificate_is_explained_on_both_ends(self) -> None:
        one, two = await self.connect(Untrusted)
        self.assertIn("does not trust this end's CA", await one.lost)
        self.assertIn("was not issued by a trusted CA", await two.lost)
