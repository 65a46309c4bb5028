"""Fuzz target for the peer port of a TLS-only node, with input from a sender that has no certificate.

An input is a plaintext frame followed by the start of a TLS handshake. The same bytes are also tried as a datagram.
"""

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
from tests.fuzz.frames import OWN_ID, Transport, check_loggable, config, cut, split_frames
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

#: The secret key material from the link with node 3.
MATERIAL: Final = bytes(range(32))

_SELF: Final = NodeIdentity(config().cluster_id, OWN_ID)
_CREDENTIALS: Final = Credentials(
    CredentialFiles(*[Path("nowhere")] * 3), _SELF, (AUTHORITY.certify_node(_SELF, KEY.public_key(), NOW),), KEY,
    (AUTHORITY.certificate,),
)  # fmt: skip


def client_hello() -> bytes:
    """Return a TLS 1.3 ClientHello with one cipher suite, one curve and one signature algorithm."""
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
    """Return the first datagram that node 3 seals, with ``peer`` as its claimed sender."""
    seals = Seals()
    seals.renew(OWN_ID, MATERIAL, dialled=True)
    return seals.seal(OWN_ID, encode_datagram(peer, config().cluster_id, message))


class _RejectingReceiver(frames.RecordingReceiver):
    """A link receiver that fails if any peer is reported as connected."""

    def known_disks(self) -> dict:
        return {}

    def peer_up(self, *args: object) -> None:
        raise AssertionError(f"a link without a certificate: {args}")


class _Ports:
    """The real link manager and ``Datagrams`` instance of node 2."""

    def __init__(self) -> None:
        self.clock: Any = MemoryReactorClock()
        self.encryption = Encryption(OWN_ID, _CREDENTIALS, has_plain=False)
        self.links = LinkManager(config(), self.clock, linked=lambda peer, host: None, encryption=self.encryption)
        self.links.start(_RejectingReceiver())
        self.clock.tcpClients.clear()
        reactor = Reactor()
        self.datagrams = Datagrams(config(), reactor, self.encryption)
        self.datagrams.start(lambda sender, message: self.got.append((sender, message)))
        self.datagrams.listen("192.0.2.1", 8402)
        self.socket = reactor.bound
        self.got: list[tuple[int, Message]] = []

    def check_link(self, chunks: list[bytes], is_dialled: bool) -> None:
        """Check that no link is established, the sender is asked for TLS or rejected, and no state remains."""
        transport = Transport(IPv4Address("TCP", "192.0.2.9", 40000))
        link: Any = Link(self.links, 1 if is_dialled else None)
        transport.protocol = link
        link.makeConnection(transport)
        for chunk in chunks:
            if transport.disconnecting or transport.ended:
                break
            transport.protocol.dataReceived(chunk)
        assert link.up_since_s is None
        assert is_dialled or link.transport is not transport or link._decoder.buffered_bytes <= STARTING_BYTES_MAX + 12
        self._check_sent(transport.value(), is_dialled, link.transport is not transport)
        transport.protocol.connectionLost(Failure(ConnectionDone()))
        waiting = self.clock.getDelayedCalls()
        assert len(waiting) == is_dialled, waiting  # the next attempt to dial
        for call in waiting:
            call.cancel()

    def _check_sent(self, data: bytes, is_dialled: bool, has_tls: bool) -> None:
        """Check the node's plaintext output. An unauthenticated peer must never receive Hello."""
        sent: list[Message] = []
        try:
            sent.extend(FrameDecoder().feed(data))
        except RemoteProtocolError:
            assert has_tls
        for message in sent:
            assert not isinstance(message, Hello)
            check_loggable(getattr(message, "reason", ""))
        if is_dialled:
            assert [type(message) for message in sent] == ([StartTls] if has_tls else [HelloRefused] * len(sent))
        else:
            assert isinstance(sent[0], HelloRefused) and sent[0].tls
        assert len(sent) <= 2

    def check_datagram(self, data: bytes) -> None:
        """Check that only the datagram sealed by node 3 is delivered, and only once."""
        self.encryption._seals = Seals()
        self.encryption._seals.renew(3, MATERIAL, dialled=False)
        for wanted in ([(3, TYPICAL["HeartbeatReply"])] if data == _SEALED else [], []):
            self.got.clear()
            self.socket.datagramReceived(data, ("192.0.2.9", 8409))
            assert self.got == wanted


_SEALED: Final = sealed()
_ports: Final = _Ports()


def check(data: bytes) -> None:
    """Try the input as a datagram, on an accepted connection, and one time in four on a dialled connection."""
    digest = zlib.crc32(data)
    chunks = cut(data, digest)
    _ports.check_datagram(data)
    _ports.check_link(chunks, is_dialled=False)
    if digest >> 30 == 0:
        _ports.check_link(chunks, is_dialled=True)


def mutate(data: bytes, bytes_max: int, seed: int, blind: Blind) -> bytes:
    """Mutate the first frame or the bytes after it. A sealed datagram is mutated byte by byte."""
    rng = Random(seed)
    found = split_frames(data)
    if data.startswith(MAGIC) or not found.frames or rng.random() < 0.1:
        return blind(data, bytes_max)
    end = found.ends[0]
    if len(data) > end and rng.random() < 0.5:
        return (data[:end] + blind(data[end:], bytes_max - end))[:bytes_max]
    return (frames.mutate(data[:end], bytes_max, seed, blind) + data[end:])[:bytes_max]
