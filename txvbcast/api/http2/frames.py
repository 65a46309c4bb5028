"""Frames of HTTP/2 (RFC 9113): bytes to frames and back, and the ways to break the protocol."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final

#: What a client says first.
PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"

# Types of frames.
DATA: Final = 0
HEADERS: Final = 1
PRIORITY: Final = 2
RST_STREAM: Final = 3
SETTINGS: Final = 4
PUSH_PROMISE: Final = 5
PING: Final = 6
GOAWAY: Final = 7
WINDOW_UPDATE: Final = 8
CONTINUATION: Final = 9

# Flags.
END_STREAM: Final = 0x01
ACK: Final = 0x01
END_HEADERS: Final = 0x04
PADDED: Final = 0x08
HAS_PRIORITY: Final = 0x20

# Settings.
HEADER_TABLE_SIZE: Final = 1
ENABLE_PUSH: Final = 2
MAX_CONCURRENT_STREAMS: Final = 3
INITIAL_WINDOW_SIZE: Final = 4
MAX_FRAME_SIZE: Final = 5
MAX_HEADER_LIST_SIZE: Final = 6

#: What holds for both sides until they say otherwise.
WINDOW_BYTES: Final = 65_535
FRAME_BYTES_MAX: Final = 16_384

WINDOW_BYTES_MAX: Final = (1 << 31) - 1
_HEADER: Final = struct.Struct(">HBBBI")
_HEADER_BYTES: Final = 9
_STREAM_BITS: Final = (1 << 31) - 1
_PRIORITY_BYTES: Final = 5

Frame = tuple[int, int, int, bytes]


class ErrorCode(IntEnum):
    """Why a stream or a connection ends."""

    NO_ERROR = 0
    PROTOCOL_ERROR = 1
    INTERNAL_ERROR = 2
    FLOW_CONTROL_ERROR = 3
    SETTINGS_TIMEOUT = 4
    STREAM_CLOSED = 5
    FRAME_SIZE_ERROR = 6
    REFUSED_STREAM = 7
    CANCEL = 8
    COMPRESSION_ERROR = 9
    CONNECT_ERROR = 10
    ENHANCE_YOUR_CALM = 11
    INADEQUATE_SECURITY = 12
    HTTP_1_1_REQUIRED = 13


class H2ConnectionError(Exception):
    """The client has broken the protocol so that its connection has to end."""

    def __init__(self, reason: ErrorCode, words: str) -> None:
        super().__init__(words)
        self.reason = reason


class H2StreamError(Exception):
    """The client has broken the protocol for one stream."""

    def __init__(self, reason: ErrorCode) -> None:
        super().__init__(reason.name)
        self.reason = reason


def frame(kind: int, flags: int, stream_id: int, body: bytes | memoryview = b"") -> bytes:
    """One frame, as it travels."""
    return _HEADER.pack(len(body) >> 8, len(body) & 0xFF, kind, flags, stream_id) + body


def settings(values: dict[int, int]) -> bytes:
    """A frame with settings."""
    return frame(SETTINGS, 0, 0, b"".join(struct.pack(">HI", *each) for each in values.items()))


def goaway(last_stream_id: int, reason: ErrorCode, words: str) -> bytes:
    """The last frame of a connection."""
    return frame(GOAWAY, 0, 0, struct.pack(">II", last_stream_id, reason) + words.encode())


def window_update(stream_id: int, more_bytes: int) -> bytes:
    """Let the client send more, on one stream or (0) on all of them."""
    return frame(WINDOW_UPDATE, 0, stream_id, more_bytes.to_bytes(4))


def rst_stream(stream_id: int, reason: ErrorCode) -> bytes:
    """End one stream at once."""
    return frame(RST_STREAM, 0, stream_id, reason.to_bytes(4))


class FrameReader:
    """Finds frames in bytes that are cut anyhow, behind the client's preface."""

    def __init__(self) -> None:
        self._left = b""
        self._begun = False

    def read(self, data: bytes) -> Iterator[Frame]:
        """Type, flags, stream and body of each frame that is complete now.

        To stop before the end loses what is left.

        :raises H2ConnectionError: what comes is no frame that may be sent to us.
        """
        if self._left:
            data = self._left + data
        at = 0
        if not self._begun:
            if not self._begins(data):
                self._left = data
                return
            at = len(PREFACE)
        size = len(data)
        while size - at >= _HEADER_BYTES:
            high, low, kind, flags, stream_id = _HEADER.unpack_from(data, at)
            start = at + _HEADER_BYTES
            end = start + (high << 8 | low)
            if end - start > FRAME_BYTES_MAX:
                raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"a frame has more than {FRAME_BYTES_MAX} bytes")
            if end > size:
                break
            at = end
            yield kind, flags, stream_id & _STREAM_BITS, data[start:end]
        self._left = data[at:]

    def _begins(self, data: bytes) -> bool:
        """Whether the preface is complete."""
        start = data[: len(PREFACE)]
        if not PREFACE.startswith(start):
            raise H2ConnectionError(
                ErrorCode.PROTOCOL_ERROR, "the connection does not begin with the preface of HTTP/2"
            )
        self._begun = start == PREFACE
        return self._begun


def unpadded(flags: int, body: bytes) -> bytes:
    """The body of a frame of DATA or HEADERS without its padding.

    :raises H2ConnectionError: there is more padding than body.
    """
    if not flags & PADDED:
        return body
    padding = body[0] + 1 if body else 1
    if padding > len(body):
        raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "a frame has more padding than it has bytes")
    return body[1 : len(body) - padding + 1]


def header_block(flags: int, body: bytes) -> bytes:
    """The part of a block of header fields that is in a frame of HEADERS.

    :raises H2ConnectionError: the frame is too short.
    """
    body = unpadded(flags, body)
    if not flags & HAS_PRIORITY:
        return body
    if len(body) < _PRIORITY_BYTES:
        raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "a frame of HEADERS is too short for its priority")
    return body[_PRIORITY_BYTES:]
