"""Fuzz target for the first bytes sent to a TLS-only client-facing port: a handshake or a plaintext protocol.

Each input is split arbitrarily, and sent to all three ports by an unauthenticated client.
"""

import zlib
from random import Random
from typing import Any, Final

from twisted.internet.address import IPv4Address
from twisted.internet.task import Clock
from twisted.logger import LogEvent, formatEvent, globalLogPublisher
from twisted.web.resource import Resource

from tests import fuzz
from tests.api.fake_node import FakeNode
from tests.api.grpc.in_memory_port import Services
from tests.fuzz import client_frames, frames
from tests.fuzz.bodies import Blind
from tests.fuzz.frames import check_loggable, cut
from tests.security.test_contexts import ONE
from txvbcast.api.etcd.port import EtcdPort
from txvbcast.api.http.site import ApiSite
from txvbcast.api.http2.frames import SETTINGS
from txvbcast.api.listeners.listener_set import ListenerSet
from txvbcast.api.listeners.tls_sniffer import HANDSHAKE
from txvbcast.api.native.protocol import ClientPort
from txvbcast.api.native.registry import ClientConnections
from txvbcast.security.access import Open
from txvbcast.wire.bodies import CLIENTS
from txvbcast.wire.client_messages import Refused
from txvbcast.wire.codec import FrameDecoder

_RECORD_BYTES: Final = 5
#: The length of ``HTTP/1.1 400``.
_STATUS_BYTES: Final = 12
#: TLS record types: change cipher spec, alert, handshake and application data (which also carries handshake messages).
_RECORDS: Final = (20, 21, 22, 23)


class _Transport(frames.Transport):
    """An in-memory TCP transport that allows unregistering a producer when none is registered."""

    protocol: Any

    def unregisterProducer(self) -> None:
        self.producer = None


class _Untouched(Resource):
    """A resource that records requests. No request may reach it."""

    isLeaf = True

    def __init__(self) -> None:
        super().__init__()
        self.requests: list[Any] = []

    def render(self, request: Any) -> bytes:
        self.requests.append(request)
        return b""


class _Ports:
    """A node's TLS-only ports, without a network."""

    def __init__(self) -> None:
        self.clock: Any = Clock()
        self.resource, self.services = _Untouched(), Services()
        self.clients = ClientConnections(FakeNode(), (), client_frames.PORT_INFO)
        self.logged: list[str] = []
        listeners = ListenerSet(self.clock, ONE, False, "node.example", Open())
        self.all = {
            "http": listeners.for_http(ApiSite(self.resource, 4096, 10, self.clock)),
            "client": listeners.for_native(ClientPort(self.clients, self.clock)),
            "etcd": listeners.for_etcd(EtcdPort(self.services.methods(), {}, self.clock)),
        }

    def respond(self, name: str, chunks: list[bytes]) -> bytes:
        """Send ``chunks`` to a port, check that closing leaves no state behind, and return the port's output."""
        transport = _Transport(IPv4Address("TCP", "192.0.2.9", 40000))
        protocol: Any = self.all[name].buildProtocol(None)
        transport.protocol = protocol
        protocol.makeConnection(transport)
        observer: Any = self._on_log
        globalLogPublisher.addObserver(observer)
        for chunk in chunks:
            if chunk and not transport.disconnecting:
                transport.protocol.dataReceived(chunk)
                self.clock.advance(0)
        transport.connected = False
        transport.protocol.connectionLost(frames.GONE)
        globalLogPublisher.removeObserver(observer)
        assert not self.clock.getDelayedCalls()
        assert not self.all[name]._handshakes
        return transport.value()

    def _on_log(self, event: LogEvent) -> None:
        self.logged.append(formatEvent(event))

    def check_untouched(self) -> None:
        """Check that no client was accepted, and that all log lines are safe."""
        assert not self.resource.requests and not self.clients._open
        assert not self.services.callers and not self.services.streams and not self.services.pending
        logged, self.logged = self.logged, []
        for line in logged:
            check_loggable(line)


_ports: Final = _Ports()


def _check_tls(output: bytes) -> tuple[int, ...]:
    """Check that the output consists only of TLS records, and return their types."""
    kinds = []
    while output:
        assert output[0] in _RECORDS, output[:40]  # an alert may echo the client's invalid version
        kinds.append(output[0])
        output = output[_RECORD_BYTES + int.from_bytes(output[3:_RECORD_BYTES]) :]
    return tuple(kinds)


def _check_plain(name: str, output: bytes) -> bytes:
    """Check that the output is empty or a rejection in the port's protocol, and return its kind."""
    if not output or output.startswith((b"HTTP/1.1 4", b"HTTP/1.0 4")):
        return output[:_STATUS_BYTES]
    if name == "client":
        assert [type(message) for message in FrameDecoder(family=CLIENTS).feed(output)] == [Refused]
    else:
        assert name == "etcd" and output[3] == SETTINGS, output[:40]
    return b"refused"


def check(data: bytes) -> None:
    """Check that every port rejects the input, and responds in the protocol that the client used."""
    chunks = [chunk for chunk in cut(data, zlib.crc32(data)) if chunk]
    for name in _ports.all:
        output = _ports.respond(name, chunks)
        if data[:1] == bytes((HANDSHAKE,)):
            fuzz.reached((name, _check_tls(output)))
        else:
            fuzz.reached((name, _check_plain(name, output)))
    _ports.check_untouched()


def record(body: bytes, kind: int = HANDSHAKE) -> bytes:
    """Return a TLS record."""
    return bytes((kind, 3, 1)) + len(body).to_bytes(2) + body


def mutate(data: bytes, bytes_max: int, seed: int, blind: Blind) -> bytes:
    """Mutate the input. A handshake usually keeps a correct record length."""
    if data[:1] != bytes((HANDSHAKE,)) or Random(seed).random() < 0.1:
        return blind(data, bytes_max)
    return record(blind(data[_RECORD_BYTES:], bytes_max - _RECORD_BYTES))[:bytes_max]
