"""The first bytes of a connection to a port for programs that wants TLS: a handshake, or a protocol in plain.

An input is what a stranger writes, cut anyhow, to each of the three ports.
"""

from __future__ import annotations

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
from tests.fuzz.frames import check_words, cut
from tests.security.test_contexts import ONE
from txvbcast.api.etcd.port import EtcdPort
from txvbcast.api.http.site import ApiSite
from txvbcast.api.http2.frames import SETTINGS
from txvbcast.api.listeners.listener_set import ListenerSet
from txvbcast.api.listeners.tls_sniffer import HANDSHAKE
from txvbcast.api.native.protocol import ClientPort
from txvbcast.api.native.registry import ClientConnections
from txvbcast.wire.client_messages import Refused
from txvbcast.wire.codec import CLIENTS, FrameDecoder

_RECORD_BYTES: Final = 5
#: ``HTTP/1.1 400``.
_STATUS_BYTES: Final = 12
#: Types of records: an alert, and what belongs to the handshake or looks as if it did.
_RECORDS: Final = (20, 21, 22, 23)


class _Transport(frames.Transport):
    """TCP's, where nobody need have registered a producer."""

    protocol: Any

    def unregisterProducer(self) -> None:
        self.producer = None


class _Untouched(Resource):
    """Nobody may get so far."""

    isLeaf = True

    def __init__(self) -> None:
        super().__init__()
        self.asked: list[Any] = []

    def render(self, request: Any) -> bytes:
        self.asked.append(request)
        return b""


class _Ports:
    """The closed ports of a node, without a network."""

    def __init__(self) -> None:
        self.clock: Any = Clock()
        self.resource, self.services = _Untouched(), Services()
        self.clients = ClientConnections(FakeNode(), (), client_frames.FACTS)
        self.logged: list[str] = []
        listeners = ListenerSet(self.clock, ONE, False, "node.example", lambda node_id: True)
        self.all = {
            "http": listeners.for_http(ApiSite(self.resource, 4096, 10, self.clock)),
            "client": listeners.for_native(ClientPort(self.clients, self.clock)),
            "etcd": listeners.for_etcd(EtcdPort(self.services.methods(), {}, self.clock)),
        }

    def said(self, name: str, pieces: list[bytes]) -> bytes:
        """What a port says to whoever writes that; nothing stays of him."""
        transport = _Transport(IPv4Address("TCP", "192.0.2.9", 40000))
        protocol: Any = self.all[name].buildProtocol(None)
        transport.protocol = protocol
        protocol.makeConnection(transport)
        observer: Any = self._on_log
        globalLogPublisher.addObserver(observer)
        for piece in pieces:
            if piece and not transport.disconnecting:
                transport.protocol.dataReceived(piece)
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
        """Nobody was let in, and no stranger's words are in the log as they were."""
        assert not self.resource.asked and not self.clients._open
        assert not self.services.callers and not self.services.streams and not self.services.pending
        logged, self.logged = self.logged, []
        for line in logged:
            check_words(line)


_ports: Final = _Ports()


def _check_tls(said: bytes) -> tuple[int, ...]:
    """Records of TLS and nothing else; their types."""
    kinds = []
    while said:
        assert said[0] in _RECORDS, said[:40]  # an alert may have the version that the client has made up
        kinds.append(said[0])
        said = said[_RECORD_BYTES + int.from_bytes(said[3:_RECORD_BYTES]) :]
    return tuple(kinds)


def _check_plain(name: str, said: bytes) -> bytes:
    """A refusal in the language of the port, or nothing yet; its kind."""
    if not said or said.startswith((b"HTTP/1.1 4", b"HTTP/1.0 4")):
        return said[:_STATUS_BYTES]
    if name == "client":
        assert [type(message) for message in FrameDecoder(family=CLIENTS).feed(said)] == [Refused]
    else:
        assert name == "etcd" and said[3] == SETTINGS, said[:40]
    return b"refused"


def check(data: bytes) -> None:
    """Nobody gets in, whatever he begins with, and each is answered in what he speaks."""
    pieces = [piece for piece in cut(data, zlib.crc32(data)) if piece]
    for name in _ports.all:
        said = _ports.said(name, pieces)
        if data[:1] == bytes((HANDSHAKE,)):
            fuzz.reached((name, _check_tls(said)))
        else:
            fuzz.reached((name, _check_plain(name, said)))
    _ports.check_untouched()


def record(body: bytes, kind: int = HANDSHAKE) -> bytes:
    """A record of TLS."""
    return bytes((kind, 3, 1)) + len(body).to_bytes(2) + body


def mutate(data: bytes, bytes_max: int, seed: int, blind: Blind) -> bytes:
    """Another beginning: of a handshake, mostly one whose record is as long as it says."""
    if data[:1] != bytes((HANDSHAKE,)) or Random(seed).random() < 0.1:
        return blind(data, bytes_max)
    return record(blind(data[_RECORD_BYTES:], bytes_max - _RECORD_BYTES))[:bytes_max]
