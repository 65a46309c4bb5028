"""HTTP/2 frame parsing and serialization, error codes and errors (RFC 9113)."""

import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import Final

#: The client connection preface.
PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
#: A connection error's message is logged and sent in GOAWAY. It is truncated, because it may quote the client's data.
_MESSAGE_CHARS_MAX: Final = 300

# Frame types.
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

#: The initial window size and maximum frame size, which apply until SETTINGS changes them.
WINDOW_BYTES: Final = 65_535
FRAME_BYTES_MAX: Final = 16_384

#: The largest padding of a frame, including its length byte.
PADDING_BYTES_MAX: Final = 256
WINDOW_BYTES_MAX: Final = (1 << 31) - 1
STREAM_ID_MAX: Final = (1 << 31) - 1
_HEADER: Final = struct.Struct(">HBBBI")
_HEADER_BYTES: Final = 9
_PRIORITY_BYTES: Final = 5

Frame = tuple[int, int, int, bytes]


class ErrorCode(IntEnum):
    """The error codes of RST_STREAM and GOAWAY frames."""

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
    """A connection error: a protocol violation by the client that requires closing the connection."""

    def __init__(self, code: ErrorCode, message: str) -> None:
        super().__init__(message[:_MESSAGE_CHARS_MAX])
        self.code = code


class H2StreamError(Exception):
    """A stream error: a protocol violation by the client that affects only one stream."""

    def __init__(self, code: ErrorCode) -> None:
        super().__init__(code.name)
        self.code = code


def frame(kind: int, flags: int, stream_id: int, body: bytes | memoryview = b"") -> bytes:
    """Serialize one frame."""
    return _HEADER.pack(len(body) >> 8, len(body) & 0xFF, kind, flags, stream_id) + body


def settings(values: dict[int, int]) -> bytes:
    """Serialize a SETTINGS frame."""
    return frame(SETTINGS, 0, 0, b"".join(struct.pack(">HI", *each) for each in values.items()))


def goaway(last_stream_id: int, code: ErrorCode, message: str) -> bytes:
    """Serialize a GOAWAY frame, with ``message`` as its debug data."""
    return frame(GOAWAY, 0, 0, struct.pack(">II", last_stream_id, code) + message.encode())


def window_update(stream_id: int, more_bytes: int) -> bytes:
    """Serialize a WINDOW_UPDATE frame for a stream, or for the connection if ``stream_id`` is 0."""
    return frame(WINDOW_UPDATE, 0, stream_id, more_bytes.to_bytes(4))


def rst_stream(stream_id: int, code: ErrorCode) -> bytes:
    """Serialize a RST_STREAM frame."""
    return frame(RST_STREAM, 0, stream_id, code.to_bytes(4))


class FrameReader:
    """An incremental parser for the client's connection preface and the frames after it."""

    def __init__(self) -> None:
        self._buffer = b""
        self._has_preface = False

    def read(self, data: bytes) -> Iterator[Frame]:
        """Yield the type, flags, stream ID and payload of each frame that ``data`` completes.

        If the caller stops iterating early, the remaining input is lost.

        :raises H2ConnectionError: if the preface is invalid or a frame is too large.
        """
        if self._buffer:
            data = self._buffer + data
        at = 0
        if not self._has_preface:
            if not self._check_preface(data):
                self._buffer = data
                return
            at = len(PREFACE)
        size = len(data)
        while size - at >= _HEADER_BYTES:
            high, low, kind, flags, stream_id = _HEADER.unpack_from(data, at)
            start = at + _HEADER_BYTES
            end = start + (high << 8 | low)
            if end - start > FRAME_BYTES_MAX:
                raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"frame exceeds {FRAME_BYTES_MAX} bytes")
            if end > size:
                break
            at = end
            yield kind, flags, stream_id & STREAM_ID_MAX, data[start:end]
        self._buffer = data[at:]

    def _check_preface(self, data: bytes) -> bool:
        """Check the bytes received so far against the connection preface, and return whether it is complete."""
        start = data[: len(PREFACE)]
        if not PREFACE.startswith(start):
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "invalid HTTP/2 connection preface")
        self._has_preface = start == PREFACE
        return self._has_preface


def unpadded(flags: int, body: bytes) -> bytes:
    """Return the payload of a DATA or HEADERS frame without its padding.

    :raises H2ConnectionError: if the padding is longer than the payload.
    """
    if not flags & PADDED:
        return body
    padding = body[0] + 1 if body else 1
    if padding > len(body):
        raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "padding is longer than the frame payload")
    return body[1 : len(body) - padding + 1]


def header_block(flags: int, stream_id: int, body: bytes) -> bytes:
    """Return the field block fragment of a HEADERS frame.

    :raises H2ConnectionError: if the frame is too short for its padding or priority fields, or they are invalid.
    """
    body = unpadded(flags, body)
    if not flags & HAS_PRIORITY:
        return body
    if len(body) < _PRIORITY_BYTES:
        raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "HEADERS frame is too short for its priority fields")
    check_priority(stream_id, body)
    return body[_PRIORITY_BYTES:]


def check_priority(stream_id: int, body: bytes) -> None:
    """Validate the priority fields at the start of ``body``, which are otherwise ignored.

    :raises H2ConnectionError: if the stream depends on itself. The stream may be idle, and then cannot be reset.
    """
    if int.from_bytes(body[:4]) & STREAM_ID_MAX == stream_id:
        raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"stream {stream_id} depends on itself")
