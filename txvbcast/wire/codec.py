"""Encode and decode the frames of TCP connections, and the stored form of log entries.

A frame is a 12-byte header and a body. See ``docs/protocol/framing.md`` for the layout.
"""

import struct
from collections.abc import Iterator
from typing import Any, Final, overload

import msgspec
from zlib_ng.zlib_ng import crc32

from txvbcast.errors import CorruptStore, LocalProtocolError, RemoteProtocolError
from txvbcast.wire import bodies
from txvbcast.wire.bodies import PEERS, Family
from txvbcast.wire.client_messages import ClientMessage
from txvbcast.wire.limits import FRAME_BYTES_MAX, VERSION
from txvbcast.wire.messages import Entry, Message

_LENGTH = struct.Struct("!I")
_CHECKED = struct.Struct("!IBBH")  # the part of the header that the checksum covers: length, version, type, flags
_CHECKSUM = struct.Struct("!I")
_HEADER = struct.Struct("!IBBHI")  # the checked part and the checksum
HEADER_BYTES: Final = _HEADER.size

ENTRY_VERSION: Final = 1
_ENTRY_HEADER = struct.Struct("!BI")
_entry_decoder = msgspec.msgpack.Decoder(Entry)


class CorruptEntry(CorruptStore):
    """A stored log entry is corrupt, or cannot be decoded."""


def encode_frame(message: Message | ClientMessage, frame_bytes_max: int = FRAME_BYTES_MAX) -> bytes:
    """Encode ``message`` as a frame.

    :param message: a peer or client message; its class determines the type number.
    :param frame_bytes_max: the maximum body size that the receiver accepts.
    :raises LocalProtocolError: the object is not a message, or its body is too large.
    """
    number = bodies.type_number(message)
    body = bodies.encode(message)
    if len(body) > frame_bytes_max:
        raise LocalProtocolError(
            f"a {type(message).__name__} of {len(body)} bytes exceeds the frame limit of {frame_bytes_max}"
        )
    checked = _CHECKED.pack(len(body), VERSION, number, 0)
    return checked + _CHECKSUM.pack(crc32(body, crc32(checked))) + body


class FrameDecoder[M: (Message, ClientMessage)]:
    """An incremental decoder for the frames of one connection, which may arrive in chunks of any size.

    A frame's length is checked as soon as its four bytes arrive, and its version, type and flags as soon as the header
    is complete, so the decoder never waits for a body that it will reject. The cost is linear in the number of bytes,
    however they are split.

    :ivar frame_bytes_max: the maximum body size. It may be changed between calls.
    :param family: the messages to accept; by default, peer messages.
    """

    @overload
    def __init__(self: FrameDecoder[Message], frame_bytes_max: int = ...) -> None: ...

    @overload
    def __init__(self, frame_bytes_max: int = ..., *, family: Family[M]) -> None: ...

    def __init__(self, frame_bytes_max: int = FRAME_BYTES_MAX, *, family: Family[Any] = PEERS) -> None:
        self.frame_bytes_max = frame_bytes_max
        self._family: Family[M] = family
        self._buffer = bytearray()
        self._start = 0  # the offset of the next frame; earlier bytes are consumed
        self._failure: str | None = None

    @property
    def buffered_bytes(self) -> int:
        """The number of bytes that were fed but not yet returned as a message; 0 between frames."""
        return len(self._buffer) - self._start

    @property
    def begun_bytes(self) -> int:
        """The total size of the partially received frame, or 0 if there is none.

        This is only valid once all complete frames were consumed. Until the length field has arrived, it is the size of
        a header.
        """
        left = self.buffered_bytes
        if left < _LENGTH.size:
            return HEADER_BYTES if left else 0
        return HEADER_BYTES + int(_LENGTH.unpack_from(self._buffer, self._start)[0])

    @property
    def begun_type(self) -> type | None:
        """The message class of the partially received frame, or None if no header of one has arrived."""
        if self.buffered_bytes < HEADER_BYTES:
            return None
        return self._family.classes.get(_HEADER.unpack_from(self._buffer, self._start)[2])

    def feed(self, data: bytes) -> Iterator[M]:
        """Buffer ``data``, and return an iterator over the messages that are now complete.

        Messages are decoded lazily, so those before a malformed frame are returned first. Messages that are not
        consumed are returned by the next call.

        :raises RemoteProtocolError: from the iterator when it reaches a malformed frame, and from every later call of
            this method, because the rest of the stream cannot be trusted.
        """
        if self._failure is not None:
            raise RemoteProtocolError(self._failure)
        del self._buffer[: self._start]
        self._start = 0
        self._buffer += data
        return self._messages()

    def take_rest(self) -> bytes:
        """Remove and return the buffered bytes that have not been decoded."""
        rest = bytes(self._buffer[self._start :])
        self._buffer.clear()
        self._start = 0
        return rest

    def _messages(self) -> Iterator[M]:
        try:
            while self._start < len(self._buffer) and (message := self._read_frame()) is not None:
                yield message
        except RemoteProtocolError as error:
            self._failure = str(error)
            self._buffer.clear()
            self._start = 0
            raise

    def _read_frame(self) -> M | None:
        buffer, start = self._buffer, self._start
        body_start = start + HEADER_BYTES
        if len(buffer) < body_start:
            if len(buffer) >= start + _LENGTH.size:
                self._check_length(*_LENGTH.unpack_from(buffer, start))
            return None
        length, version, number, flags, checksum = _HEADER.unpack_from(buffer, start)
        self._check_length(length)
        if version != VERSION or flags != 0 or number not in self._family.classes:
            self._reject_header(version, number, flags)
        end = body_start + length
        if len(buffer) < end:
            return None
        body = buffer[body_start:end]
        if checksum != crc32(body, crc32(buffer[start : start + _CHECKED.size])):
            raise RemoteProtocolError(f"a frame of type {number} is corrupt: its CRC-32 does not match")
        self._start = end
        return bodies.decode_message(self._family, number, body)

    def _check_length(self, length: int) -> None:
        if not 1 <= length <= self.frame_bytes_max:
            raise RemoteProtocolError(
                f"invalid frame: its body is {length} bytes, but must be 1 to {self.frame_bytes_max}"
            )

    def _reject_header(self, version: int, number: int, flags: int) -> None:
        if version != VERSION:
            raise RemoteProtocolError(f"a frame has wire version {version}, but only version {VERSION} is supported")
        bodies.check_number(number, self._family)
        raise RemoteProtocolError(f"a frame of type {number} has unknown flags {flags:#06x}")


def encode_entry(entry: Entry) -> bytes:
    """Encode ``entry`` for storage: a version byte, a CRC-32 and the body.

    :raises LocalProtocolError: a field has a value that MessagePack cannot represent.
    """
    body = bodies.encode(entry)
    return _ENTRY_HEADER.pack(ENTRY_VERSION, _entry_checksum(ENTRY_VERSION, body)) + body


def is_intact_entry(data: bytes) -> bool:
    """Return whether ``data`` is an intact result of :func:`encode_entry`, according to its checksum."""
    if len(data) < _ENTRY_HEADER.size:
        return False
    version, checksum = _ENTRY_HEADER.unpack_from(data)
    return bool(checksum == _entry_checksum(version, data[_ENTRY_HEADER.size :]))


def decode_entry(data: bytes) -> Entry:
    """Decode an entry that :func:`encode_entry` has encoded.

    :raises CorruptEntry: the bytes are corrupt, or have an unsupported version.
    """
    if len(data) < _ENTRY_HEADER.size:
        raise CorruptEntry(f"a stored entry is truncated to {len(data)} bytes")
    version, checksum = _ENTRY_HEADER.unpack_from(data)
    body = data[_ENTRY_HEADER.size :]
    if checksum != _entry_checksum(version, body):
        raise CorruptEntry("a stored entry is corrupt: its CRC-32 does not match")
    if version != ENTRY_VERSION:
        raise CorruptEntry(f"a stored entry has version {version}, but only version {ENTRY_VERSION} is supported")
    try:
        return bodies.decode(_entry_decoder, body, "log entry")
    except RemoteProtocolError as error:
        raise CorruptEntry(f"a stored entry cannot be decoded: {error}") from error


def _entry_checksum(version: int, body: bytes) -> int:
    return crc32(body, crc32(bytes((version,))))
