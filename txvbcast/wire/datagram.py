"""Encode and decode datagrams, which carry heartbeats and absence announcements that cannot wait for a link.

A datagram holds one message, and identifies its sender and cluster. It may be lost, duplicated, delayed or sent by an
unknown host, so receivers simply drop any that they cannot decode.
"""

import functools
import hashlib
import struct
from typing import Final

from zlib_ng.zlib_ng import crc32

from txvbcast.errors import LocalProtocolError, RemoteProtocolError
from txvbcast.wire import bodies
from txvbcast.wire.limits import DATAGRAM_BYTES_MAX, NODE_ID_MAX, VERSION
from txvbcast.wire.messages import DATAGRAM_TYPES, OPCODES, Message

MAGIC: Final = b"VB"
_LEAD = struct.Struct("!2sBBH")  # magic, version, type, sender
_CHECKSUM = struct.Struct("!I")
_CLUSTER_BYTES: Final = 8
_CLUSTER_START: Final = _LEAD.size + _CHECKSUM.size
HEADER_BYTES: Final = _CLUSTER_START + _CLUSTER_BYTES
_CLUSTERS_KEPT: Final = 16

_types = frozenset(number for number, cls in OPCODES.items() if cls in DATAGRAM_TYPES)


def encode_datagram(sender: int, cluster_id: str, message: Message) -> bytes:
    """Encode ``message`` as a datagram from node ``sender`` of the given cluster.

    :raises LocalProtocolError: the message type is not allowed in datagrams, the message is too large, or ``sender`` is
        not a valid node ID.
    """
    name = type(message).__name__
    number = bodies.type_number(message)
    if number not in _types:
        raise LocalProtocolError(f"{name} may not be sent as a datagram")
    if not 1 <= sender <= NODE_ID_MAX:
        raise LocalProtocolError(f"the sender of a datagram must be from 1 to {NODE_ID_MAX}, got {sender}")
    lead = _LEAD.pack(MAGIC, VERSION, number, sender)
    rest = _cluster_mark(cluster_id) + bodies.encode(message)
    size = _CLUSTER_START + len(rest)
    if size > DATAGRAM_BYTES_MAX:
        raise LocalProtocolError(f"a {name} of {size} bytes exceeds the datagram limit of {DATAGRAM_BYTES_MAX}")
    return lead + _CHECKSUM.pack(crc32(rest, crc32(lead))) + rest


def decode_datagram(data: bytes, cluster_id: str) -> tuple[int, Message]:
    """Decode a datagram, and return the sender's node ID and the message.

    :raises RemoteProtocolError: the datagram is malformed, corrupt, or from another cluster.
    """
    _check_size(len(data))
    magic, version, number, sender = _LEAD.unpack_from(data)
    if magic != MAGIC:
        raise RemoteProtocolError("a datagram belongs to another protocol: it does not begin with VB")
    if version != VERSION:
        raise RemoteProtocolError(f"a datagram has wire version {version}, but only version {VERSION} is supported")
    (checksum,) = _CHECKSUM.unpack_from(data, _LEAD.size)
    if checksum != crc32(data[_CLUSTER_START:], crc32(data[: _LEAD.size])):
        raise RemoteProtocolError("a datagram is corrupt: its CRC-32 does not match")
    if data[_CLUSTER_START:HEADER_BYTES] != _cluster_mark(cluster_id):
        raise RemoteProtocolError(f"a datagram from node {sender} belongs to another cluster")
    if number not in _types:
        raise RemoteProtocolError(f"a datagram from node {sender} has type {number}, which is not allowed in datagrams")
    if sender < 1:
        raise RemoteProtocolError(f"a datagram has the invalid sender ID {sender}")
    return sender, bodies.decode_message(bodies.PEERS, number, data[HEADER_BYTES:])


def _check_size(size: int) -> None:
    if not HEADER_BYTES < size <= DATAGRAM_BYTES_MAX:
        raise RemoteProtocolError(
            f"invalid datagram: it is {size} bytes, but must be {HEADER_BYTES + 1} to {DATAGRAM_BYTES_MAX}"
        )


@functools.lru_cache(maxsize=_CLUSTERS_KEPT)
def _cluster_mark(cluster_id: str) -> bytes:
    return hashlib.sha256(cluster_id.encode()).digest()[:_CLUSTER_BYTES]
