"""What somebody sends to a node's peer port who has shown no certificate, where nothing else counts.

An input is what he says in plain, and what then begins TLS; the same bytes are also tried as a datagram.
"""

from __future__ import annotations

import struct
import zlib
from pathlib import Path
from random import Random
from typing import Any, Final

from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionDone
from twisted.internet.testing import MemoryReactorClock
from twisted.python.failure import Failure

from tests.fuzz import frames
from tests.fuzz.bodies import Blind
from tests.fuzz.datagrams import Reactor
from tests.fuzz.frames import OWN_ID, Transport, check_words, config, cut, divided
from tests.security.samples import AUTHORITY, KEY, NOW
from tests.wire.samples import TYPICAL
from txvbcast.errors import RemoteProtocolError
from txvbcast.net.datagrams import Datagrams
from txvbcast.net.link import Link
from txvbcast.net.link_manager import LinkManager
from txvbcast.net.tls import STARTING_BYTES_MAX, Encryption
from txvbcast.security.credentials import CredentialFiles, Credentials
from txvbcast.security.identity import NodeIdentity
from txvbcast.security.sealing import MAGIC, Seals
from txvbcast.wire.codec import FrameDecoder
from txvbcast.wire.datagram import encode_datagram
from txvbcast.wire.messages import Hello, HelloRefused, Message, StartTls

#: What the link with node 3 has given, which nobody else knows.
MATERIAL: Final = bytes(range(32))

_SELF: Final = NodeIdentity(config().cluster_id, OWN_ID)
_CREDENTIALS: Final = Credentials(
    CredentialFiles(*[Path("nowhere")] * 3), _SELF, (AUTHORITY.certify_node(_SELF, KEY.public_key(), NOW),), KEY,
    (AUTHORITY.certificate,),
)  # fmt: skip


def client_hello() -> bytes:
    """How TLS 1.3 begins: one cipher, one curve, one kind of signature."""
    extensions = b"".join(
        struct.pack("!HH", number, len(content)) + content
        for number, content in (
            (43, b"\x02\x03\x04"),  # supported_versions
            (10, b"\x00\x02\x00\x1d"),  # supported_groups: x25519
            (13, b"\x00\x02\x04\x03"),  # signature_algorithms: ecdsa_secp256r1_sha256
            (51, b"\x00\x24\x00\x1d\x00\x20" + bytes(range(1, 33))),  # key_share
        )
    )
    body = b"\x03\x03" + bytes(32) + b"\x00" + b"\x00\x02\x13\x01" + b"\x01\x00" + struct.pack("!H", len(extensions))
    message = b"\x01" + (len(body) + len(extensions)).to_bytes(3) + body + extensions
    return b"\x16\x03\x01" + struct.pack("!H", len(message)) + message


def sealed(peer: int = 3, message: Message = TYPICAL["HeartbeatReply"]) -> bytes:
    """The first datagram that node 3 seals, in the name of ``peer``."""
    seals = Seals()
    seals.renew(OWN_ID, MATERIAL, dialled=True)
    return seals.seal(OWN_ID, encode_datagram(peer, config().cluster_id, message))


class _Notes(frames.Notes):
    """Nobody is ever told of."""

    def peer_up(self, *told: object) -> None:
        raise AssertionError(f"a link without a certificate: {told}")


class _Ports:
    """The real links and datagrams of node 2."""

    def __init__(self) -> None:
        self.clock: Any = MemoryReactorClock()
        self.encryption = Encryption(OWN_ID, _CREDENTIALS, has_plain=False)
        self.links = LinkManager(config(), self.clock, linked=lambda peer, host: None, encryption=self.encryption)
        self.links.start(_Notes())
        self.clock.tcpClients.clear()
        reactor = Reactor()
        self.datagrams = Datagrams(config(), reactor, self.encryption)
        self.datagrams.start(lambda sender, message: self.got.append((sender, message)))
        self.datagrams.listen("192.0.2.1", 8402)
        self.socket = reactor.bound
        self.got: list[tuple[int, Message]] = []

    def check_link(self, pieces: list[bytes], is_dialled: bool) -> None:
        """There is no link; the stranger hears what he has to do, or a reason, and nothing stays."""
        transport = Transport(IPv4Address("TCP", "192.0.2.9", 40000))
        link: Any = Link(self.links, 1 if is_dialled else None)
        transport.protocol = link
        link.makeConnection(transport)
        for piece in pieces:
            if transport.disconnecting or transport.ended:
                break
            transport.protocol.dataReceived(piece)
        assert link.up_since_s is None
        assert is_dialled or link.transport is not transport or link._decoder.buffered_bytes <= STARTING_BYTES_MAX + 12
        self._check_said(transport.value(), is_dialled, link.transport is not transport)
        transport.protocol.connectionLost(Failure(ConnectionDone()))
        waiting = self.clock.getDelayedCalls()
        assert len(waiting) == is_dialled, waiting  # the next attempt to dial
        for call in waiting:
            call.cancel()

    def _check_said(self, data: bytes, is_dialled: bool, has_tls: bool) -> None:
        """Never Hello: not even that is told to strangers."""
        said: list[Message] = []
        try:
            said.extend(FrameDecoder().feed(data))
        except RemoteProtocolError:
            assert has_tls
        for message in said:
            assert not isinstance(message, Hello)
            check_words(getattr(message, "reason", ""))
        if is_dialled:
            assert [type(message) for message in said] == ([StartTls] if has_tls else [HelloRefused] * len(said))
        else:
            assert isinstance(said[0], HelloRefused) and said[0].tls
        assert len(said) <= 2

    def check_datagram(self, data: bytes) -> None:
        """Only what node 3 has sealed counts, and only once."""
        self.encryption._seals = Seals()
        self.encryption._seals.renew(3, MATERIAL, dialled=False)
        for wanted in ([(3, TYPICAL["HeartbeatReply"])] if data == _SEALED else [], []):
            self.got.clear()
            self.socket.datagramReceived(data, ("192.0.2.9", 8409))
            assert self.got == wanted


_SEALED: Final = sealed()
_ports: Final = _Ports()


def check(data: bytes) -> None:
    """Bytes of a stranger who has dialled, of one who was dialled (one time in four), and in a datagram."""
    chance = zlib.crc32(data)
    pieces = cut(data, chance)
    _ports.check_datagram(data)
    _ports.check_link(pieces, is_dialled=False)
    if chance >> 30 == 0:
        _ports.check_link(pieces, is_dialled=True)


def mutate(data: bytes, bytes_max: int, seed: int, blind: Blind) -> bytes:
    """Other bytes: another first frame, or something else behind it; of a sealed datagram, other bytes in it."""
    chance = Random(seed)
    found = divided(data)
    if data.startswith(MAGIC) or not found.frames or chance.random() < 0.1:
        return blind(data, bytes_max)
    end = found.ends[0]
    if len(data) > end and chance.random() < 0.5:
        return (data[:end] + blind(data[end:], bytes_max - end))[:bytes_max]
    return (frames.mutate(data[:end], bytes_max, seed, blind) + data[end:])[:bytes_max]
