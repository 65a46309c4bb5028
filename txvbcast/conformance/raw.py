"""Build frames and datagrams field by field, so that a case can make any one field invalid."""

import hashlib
import struct
import zlib
from typing import Any

import msgspec

from txvbcast.wire import bodies
from txvbcast.wire.client_messages import ClientMessage
from txvbcast.wire.messages import Message


def raw_body(message: Message | ClientMessage, /, **changes: Any) -> bytes:
    """Encode a message's body with fields added or replaced. A field that is set to ``msgspec.UNSET`` is omitted."""
    fields = msgspec.msgpack.decode(bodies.encode(message)) | changes
    return msgspec.msgpack.encode({name: value for name, value in fields.items() if value is not msgspec.UNSET})


def raw_frame(
    message: Message | ClientMessage,
    *,
    body: bytes | None = None,
    length: int | None = None,
    version: int = 1,
    type_number: int | None = None,
    flags: int = 0,
    checksum: int | None = None,
) -> bytes:
    """Encode ``message`` as a frame with the given fields replaced. The length and checksum fit the rest by default."""
    body = bodies.encode(message) if body is None else body
    number = bodies.type_number(message) if type_number is None else type_number
    header = struct.pack("!IBBH", len(body) if length is None else length, version, number, flags)
    return header + struct.pack("!I", zlib.crc32(header + body) if checksum is None else checksum) + body


def raw_datagram(
    message: Message,
    sender: int,
    cluster_id: str,
    *,
    body: bytes | None = None,
    magic: bytes = b"VB",
    version: int = 1,
    type_number: int | None = None,
    checksum: int | None = None,
) -> bytes:
    """Encode any peer message as a plaintext datagram with the given fields replaced."""
    number = bodies.type_number(message) if type_number is None else type_number
    header = struct.pack("!2sBBH", magic, version, number, sender)
    rest = hashlib.sha256(cluster_id.encode()).digest()[:8] + (bodies.encode(message) if body is None else body)
    return header + struct.pack("!I", zlib.crc32(header + rest) if checksum is None else checksum) + rest
