"""What a program for etcd writes to its port: frames of HTTP/2, cut anyhow, to a real connection.

An input is the bytes behind the greeting.  Behind the port are services that answer at once.
"""

from __future__ import annotations

import zlib
from contextlib import suppress
from random import Random
from typing import Any, Final

from hyperframe.frame import DataFrame, Frame, GoAwayFrame, HeadersFrame, PingFrame

from tests import fuzz
from tests.api.grpc import in_memory_port
from tests.api.grpc.in_memory_port import Side
from tests.fuzz.bodies import Blind
from tests.fuzz.frames import check_words, cut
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
from txvbcast.api.http2.headers import block_of

GREETING: Final = PREFACE + frame(SETTINGS, 0, 0)
_PING: Final = frame(PING, 0, 0, b"still on")
_HEADER_BYTES: Final = 9
_TYPES: Final = 12


def head(path: str = in_memory_port.PUT, *fields: tuple[str, str], kind: str = "application/grpc") -> bytes:
    """The block of a request's header fields."""
    first = [(":method", "POST"), (":scheme", "http"), (":path", path), ("content-type", kind)]
    return block_of([*first, *fields])


def said(data: bytes) -> list[Frame]:
    """The frames that left, by another library than ours; the last is whole."""
    found = []
    while data:
        each, length = Frame.parse_frame_header(memoryview(data[:_HEADER_BYTES]))
        each.parse_body(memoryview(data[_HEADER_BYTES : _HEADER_BYTES + length]))
        assert len(data) >= _HEADER_BYTES + length <= _HEADER_BYTES + FRAME_BYTES_MAX
        found.append(each)
        data = data[_HEADER_BYTES + length :]
    return found


def check(data: bytes) -> None:
    """The connection goes on, or ends with a reason behind which nothing is said; and then nothing stays."""
    side = Side()
    side.feed(GREETING)
    answers = said(b"".join(side.feed(piece) for piece in cut(data, zlib.crc32(data))))
    ends = [each for each in answers if isinstance(each, GoAwayFrame)]
    assert side.transport.ended == bool(ends)
    for end in ends:
        assert end is answers[-1]
        check_words(end.additional_data.decode())
    _check_streams(answers)
    fuzz.reached(tuple(sorted({(type(each).__name__, getattr(each, "error_code", 0)) for each in answers})))
    if not ends and _is_whole(data):
        assert any(isinstance(each, PingFrame) for each in said(side.feed(_PING)))
    side.protocol.connectionLost()
    side.port.close()
    assert not side.clock.getDelayedCalls()
    assert all(stream.got[-1] == "lost" for stream in side.services.streams)
    assert side.services.given_up == side.services.pending


def _check_streams(answers: list[Frame]) -> None:
    """No stream goes on behind its end, and none has data before its head."""
    begun, ended = set(), set()
    for each in answers:
        if isinstance(each, HeadersFrame | DataFrame):
            assert each.stream_id not in ended
            assert isinstance(each, HeadersFrame) or each.stream_id in begun
            begun.add(each.stream_id)
            if "END_STREAM" in each.flags:
                ended.add(each.stream_id)


def _is_whole(data: bytes) -> bool:
    """Whether another frame can follow: none is cut off, and no header fields are to be continued."""
    frames = divided(data)
    blocks = [flags & END_HEADERS for kind, flags, _, _ in frames if kind in (HEADERS, CONTINUATION)]
    return sum(_HEADER_BYTES + len(body) for *_, body in frames) == len(data) and (not blocks or bool(blocks[-1]))


def divided(data: bytes) -> list[Any]:
    """The frames in an input, up to the first that is none."""
    frames: list[Any] = []
    with suppress(H2ConnectionError):
        for each in FrameReader().read(PREFACE + data):
            frames.append(each)
    return frames


def mutate(data: bytes, bytes_max: int, seed: int, blind: Blind) -> bytes:
    """Another stream: mostly one of whole frames, one of which has another type, flag, stream or body."""
    chance = Random(seed)
    frames = divided(data)
    if not frames or chance.random() < 0.1:
        return blind(data, bytes_max)
    at = chance.randrange(len(frames))
    kind, flags, stream_id, body = frames[at]
    what = chance.random()
    if what < 0.4:
        body = blind(body, bytes_max)
    elif what < 0.5:
        kind = chance.randrange(_TYPES)
    elif what < 0.6:
        flags ^= 1 << chance.randrange(8)
    elif what < 0.7:
        stream_id = chance.randrange(8)
    elif what < 0.85:
        frames.insert(chance.randrange(len(frames) + 1), frames[at])
    frames[at] = kind, flags, stream_id, body
    if what >= 0.95:
        del frames[at]
    return b"".join(frame(*each) for each in frames)[:bytes_max]
