"""Fuzz target for the etcd port: arbitrarily split HTTP/2 frames, fed to a real connection.

An input is the bytes after the connection preface. The port's fake services respond immediately.
"""

import zlib
from contextlib import suppress
from random import Random
from typing import Any, Final

from hpack import Encoder
from hyperframe.frame import DataFrame, Frame, GoAwayFrame, HeadersFrame, PingFrame

from tests import fuzz
from tests.api.grpc import in_memory_port
from tests.api.grpc.in_memory_port import Side
from tests.fuzz.bodies import Blind
from tests.fuzz.frames import check_loggable, cut
from txvbcast.api.http2.frames import (
    CONTINUATION,
    END_HEADERS,
    FRAME_BYTES_MAX,
    HEADERS,
    PING,
    PREFACE,
    SETTINGS,
    FrameReader,
    H2ConnectionError,
    frame,
)

GREETING: Final = PREFACE + frame(SETTINGS, 0, 0)
_PING: Final = frame(PING, 0, 0, b"still on")
_HEADER_BYTES: Final = 9
_TYPES: Final = 12


def head(path: str = in_memory_port.PUT, *fields: tuple[str, str], kind: str = "application/grpc") -> bytes:
    """Return the header block of a request."""
    first = [(":method", "POST"), (":scheme", "http"), (":path", path), ("content-type", kind)]
    return Encoder().encode([(name, value, True) for name, value in (*first, *fields)], huffman=False)


def parse_output(data: bytes) -> list[Frame]:
    """Parse the server's output with an independent library, and check that the last frame is complete."""
    found = []
    while data:
        each, length = Frame.parse_frame_header(memoryview(data[:_HEADER_BYTES]))
        each.parse_body(memoryview(data[_HEADER_BYTES : _HEADER_BYTES + length]))
        assert len(data) >= _HEADER_BYTES + length <= _HEADER_BYTES + FRAME_BYTES_MAX
        found.append(each)
        data = data[_HEADER_BYTES + length :]
    return found


def check(data: bytes) -> None:
    """Check that the connection stays usable or ends with a final GOAWAY, and that closing it leaves no state."""
    side = Side()
    side.feed(GREETING)
    responses = parse_output(b"".join(side.feed(chunk) for chunk in cut(data, zlib.crc32(data))))
    ends = [each for each in responses if isinstance(each, GoAwayFrame)]
    assert side.transport.ended == bool(ends)
    for end in ends:
        assert end is responses[-1]
        check_loggable(end.additional_data.decode())
    _check_streams(responses)
    fuzz.reached(tuple(sorted({(type(each).__name__, getattr(each, "error_code", 0)) for each in responses})))
    if not ends and _is_whole(data):
        assert any(isinstance(each, PingFrame) for each in parse_output(side.feed(_PING)))
    side.protocol.connectionLost()
    side.port.close()
    assert not side.clock.getDelayedCalls()
    assert all(stream.got[-1] == "lost" for stream in side.services.streams)
    assert side.services.given_up == side.services.pending


def _check_streams(responses: list[Frame]) -> None:
    """Check that no stream has data before its headers, or frames after its end."""
    begun, ended = set(), set()
    for each in responses:
        if isinstance(each, HeadersFrame | DataFrame):
            assert each.stream_id not in ended
            assert isinstance(each, HeadersFrame) or each.stream_id in begun
            begun.add(each.stream_id)
            if "END_STREAM" in each.flags:
                ended.add(each.stream_id)


def _is_whole(data: bytes) -> bool:
    """Return whether another frame can follow: no frame is truncated, and no header block is unfinished."""
    frames = split_frames(data)
    blocks = [flags & END_HEADERS for kind, flags, _, _ in frames if kind in (HEADERS, CONTINUATION)]
    return sum(_HEADER_BYTES + len(body) for *_, body in frames) == len(data) and (not blocks or bool(blocks[-1]))


def split_frames(data: bytes) -> list[Any]:
    """Return the frames of an input, up to the first invalid one."""
    frames: list[Any] = []
    with suppress(H2ConnectionError):
        for each in FrameReader().read(PREFACE + data):
            frames.append(each)
    return frames


def mutate(data: bytes, bytes_max: int, seed: int, blind: Blind) -> bytes:
    """Mutate a stream, usually by changing the type, flags, stream ID or body of one frame."""
    rng = Random(seed)
    frames = split_frames(data)
    if not frames or rng.random() < 0.1:
        return blind(data, bytes_max)
    at = rng.randrange(len(frames))
    kind, flags, stream_id, body = frames[at]
    what = rng.random()
    if what < 0.4:
        body = blind(body, bytes_max)
    elif what < 0.5:
        kind = rng.randrange(_TYPES)
    elif what < 0.6:
        flags ^= 1 << rng.randrange(8)
    elif what < 0.7:
        stream_id = rng.randrange(8)
    elif what < 0.85:
        frames.insert(rng.randrange(len(frames) + 1), frames[at])
    frames[at] = kind, flags, stream_id, body
    if what >= 0.95:
        del frames[at]
    return b"".join(frame(*each) for each in frames)[:bytes_max]
