"""Fuzz target for a node's UDP port: one datagram, fed to the decoder and to a real ``Datagrams`` instance.

An input is the datagram's wire format. Its hash determines which variations of it are also tried.
"""

import struct
import zlib
from random import Random
from typing import Any, Final

from twisted.internet.task import Clock

from tests.fuzz import bodies
from tests.fuzz.bodies import Blind
from tests.fuzz.frames import check_loggable, config
from tests.wire.samples import CLUSTER_ID, enveloped
from txvbcast.errors import RemoteProtocolError
from txvbcast.net.datagrams import Datagrams
from txvbcast.security import sealing
from txvbcast.security.sealing import OVERHEAD_BYTES, SEALED_BYTES_MAX
from txvbcast.wire.datagram import HEADER_BYTES, MAGIC, decode_datagram, encode_datagram
from txvbcast.wire.limits import DATAGRAM_BYTES_MAX, NODE_ID_MAX, VERSION
from txvbcast.wire.messages import DATAGRAM_TYPES, OPCODES, Message

_LEAD: Final = struct.Struct("!2sBBHI")  # magic, version, type, sender, checksum
_CHECKED_BYTES: Final = 6
_NUMBERS: Final = tuple(number for number, cls in OPCODES.items() if cls in DATAGRAM_TYPES)

#: Maximum growth on re-encoding, which writes fields with defaults even if the input omitted them.
_DEFAULTS_BYTES_MAX: Final = 64


# --- the decoder -------------------------------------------------------------------------


def wanted(data: bytes) -> type[Message] | None:
    """Return the message type that ``data`` must decode to, or None if its header must be rejected.

    This follows ``docs/protocol/datagrams.md``, independently of the decoder.
    """
    if not HEADER_BYTES < len(data) <= DATAGRAM_BYTES_MAX:
        return None
    magic, version, number, sender, checksum = _LEAD.unpack_from(data)
    intact = checksum == zlib.crc32(data[:_CHECKED_BYTES] + data[_LEAD.size :])
    ours = enveloped(b"", cluster_id=CLUSTER_ID)[_LEAD.size :] == data[_LEAD.size : HEADER_BYTES]
    if magic != MAGIC or version != VERSION or number not in _NUMBERS or sender < 1 or not intact or not ours:
        return None
    return OPCODES[number]


def refusal(data: bytes) -> str | None:
    """Return the decoder's error message for ``data``, or None if it is accepted. Undeclared exceptions propagate."""
    try:
        decode_datagram(data, CLUSTER_ID)
    except RemoteProtocolError as error:
        return str(error)
    return None


def check_decoder(data: bytes) -> tuple[int, Message] | None:
    """Check that the decoder accepts valid datagrams, and rejects the others with a message that is safe to log."""
    cls = wanted(data)
    reason = refusal(data)
    if reason is not None:
        check_loggable(reason)
        if cls is not None:
            assert reason.startswith(f"the body is not a {cls.__name__}: "), reason
            bodies.report_rejection(cls, reason)
        return None
    sender, message = decode_datagram(data, CLUSTER_ID)
    assert type(message) is cls
    assert sender == int.from_bytes(data[4:6])
    bodies.report_kinds(message)
    return sender, message


def check_round_trip(sender: int, message: Message) -> None:
    """Check that a decoded message has one canonical encoding, which decodes to the same message."""
    encoded = encode_datagram(sender, CLUSTER_ID, message)
    again, read = decode_datagram(encoded, CLUSTER_ID)
    assert (again, read) == (sender, message)
    assert encode_datagram(again, CLUSTER_ID, read) == encoded


def check_others(data: bytes, digest: int) -> None:
    """Check that invalid variations of a valid datagram are rejected, even with a correct checksum."""
    number, sender, body = data[3], int.from_bytes(data[4:6]), data[HEADER_BYTES:]
    at = digest % len(body)
    for other in (
        enveloped(body, number, sender, cluster_id="another"),
        enveloped(body, number, sender, version=VERSION + 1),
        enveloped(body, number, sender, magic=b"VC"),
        enveloped(body, number, sender=0),
        enveloped(body[:at], number, sender),
        enveloped(body + b"\0", number, sender),
        data[:at] + bytes((data[at] ^ 1 << digest % 8,)) + data[at + 1 :],
    ):
        assert refusal(other) is not None, other.hex()


# --- a node's datagrams ------------------------------------------------------------------


class Reactor(Clock):
    """A fake reactor that records the protocol instead of binding a UDP socket."""

    def __init__(self) -> None:
        super().__init__()
        self.bound: Any = None

    def listenUDP(self, port: int, protocol: Any, interface: str, maxPacketSize: int) -> None:
        self.bound = protocol


class _Node:
    """The real ``Datagrams`` instance of node 2 in a three-node cluster."""

    def __init__(self) -> None:
        reactor = Reactor()
        self.datagrams = Datagrams(config(), reactor)
        self.datagrams.start(self._received)
        self.datagrams.listen("192.0.2.1", 8402)
        self.socket = reactor.bound
        self.got: list[tuple[int, Message]] = []

    def _received(self, sender: int, message: Message) -> None:
        self.got.append((sender, message))

    def check(self, data: bytes, read: tuple[int, Message] | None) -> None:
        """Check that a peer's datagram is delivered, and any other counted as malformed unless it may be sealed."""
        self.got.clear()
        malformed = self.datagrams.malformed.count
        self.socket.datagramReceived(data, ("192.0.2.9", 8409))
        good = read is not None and read[0] in (1, 3)
        may_be_sealed = data.startswith(sealing.MAGIC) and OVERHEAD_BYTES < len(data) <= SEALED_BYTES_MAX
        assert self.got == ([read] if good else [])
        assert self.datagrams.malformed.count == malformed + (not good and not may_be_sealed)


_node: Final = _Node()


# --- the target --------------------------------------------------------------------------


def check(data: bytes) -> None:
    """Check one datagram, and variations that differ from it in one respect."""
    read = check_decoder(data)
    _node.check(data, read)
    if read is None:
        return
    if len(data) <= DATAGRAM_BYTES_MAX - _DEFAULTS_BYTES_MAX:
        check_round_trip(*read)
    check_others(data, zlib.crc32(data))


def mutate(data: bytes, bytes_max: int, seed: int, blind: Blind) -> bytes:
    """Mutate a datagram, usually keeping its header and checksum valid."""
    rng = Random(seed)
    if wanted(data) is None or rng.random() < 0.1:
        return blind(data, bytes_max)
    number, sender, body = data[3], int.from_bytes(data[4:6]), data[HEADER_BYTES:]
    if rng.random() < 0.5:
        body = bodies.good(number, rng)
    what = rng.random()
    if what < 0.1:
        number = rng.choice((*_NUMBERS, rng.randrange(256)))
    elif what < 0.2:
        sender = rng.choice((0, 1, 2, 3, 4, NODE_ID_MAX))
    else:
        body = bodies.changed(body, bytes_max - HEADER_BYTES, rng, blind)
    return enveloped(body, number, sender)
