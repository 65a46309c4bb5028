"""Clients that break HTTP/2: each is told how, in the protocol's own codes, and nobody else notices."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Any

from hpack import Encoder
from hyperframe.frame import Frame, GoAwayFrame, RstStreamFrame
from hypothesis import strategies as st
from twisted.trial.unittest import TestCase

from tests.api.grpc import in_memory_port
from tests.api.grpc.in_memory_port import Side, put
from tests.core.samples import examples
from tests.properties import given
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.api.http2 import frames
from txvbcast.api.http2.flood_limits import OVERHEAD_MAX
from txvbcast.api.http2.frames import (
    ACK,
    CONTINUATION,
    DATA,
    END_HEADERS,
    END_STREAM,
    GOAWAY,
    HAS_PRIORITY,
    HEADERS,
    PADDED,
    PING,
    PREFACE,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    ErrorCode,
    FrameReader,
    H2ConnectionError,
    frame,
)
from txvbcast.api.http2.headers import block_of

GREETING = PREFACE + frame(SETTINGS, 0, 0)
HEAD = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", in_memory_port.PUT),
    (":authority", "node"),
    ("content-type", "application/grpc"),
]
BLOCK = block_of(HEAD)
OPENING = frame(HEADERS, END_HEADERS, 1, BLOCK)
MESSAGE = with_prefix(put().SerializeToString())


def said(data: bytes) -> list[Frame]:
    """The frames in ``data``, by another library than ours."""
    found = []
    while data:
        each, length = Frame.parse_frame_header(memoryview(data[:9]))
        each.parse_body(memoryview(data[9 : 9 + length]))
        found.append(each)
        data = data[9 + length :]
    return found


class FaultTests(TestCase):
    """One fault each."""

    def ended_by(self, data: bytes) -> tuple[ErrorCode, str] | None:
        """Why the connection ended that brought ``data`` behind a greeting; None: it did not."""
        return self.ended_from_the_start(GREETING + data)

    def ended_from_the_start(self, data: bytes) -> tuple[ErrorCode, str] | None:
        side = Side()
        ends = [each for each in said(side.feed(data)) if isinstance(each, GoAwayFrame)]
        self.assertEqual(side.transport.ended, bool(ends))
        self.assertEqual(side.feed(OPENING + frame(DATA, END_STREAM, 1, MESSAGE)) == b"", bool(ends))
        side.protocol.connectionLost()
        self.assertEqual(side.clock.getDelayedCalls(), [])
        return (ErrorCode(ends[0].error_code), ends[0].additional_data.decode()) if ends else None

    def check_ends(self, reason: ErrorCode, *inputs: bytes) -> None:
        for data in inputs:
            ended = self.ended_by(data)
            assert ended is not None, data
            self.assertEqual(ended[0], reason, (data, ended))

    def reset_by(self, data: bytes) -> ErrorCode | None:
        """Why stream 1 was broken off, and nothing else; None: it was not."""
        side = Side()
        answers = said(side.feed(GREETING + data))
        resets = [each for each in answers if isinstance(each, RstStreamFrame)]
        self.assertFalse(side.transport.ended)
        for each in resets:
            self.assertEqual(each.stream_id, 1)
        after = said(side.feed(frame(HEADERS, END_HEADERS, 3, BLOCK) + frame(DATA, END_STREAM, 3, MESSAGE)))
        self.assertEqual([each.stream_id for each in after], [3, 3, 3], "other streams go on")
        return ErrorCode(resets[0].error_code) if resets else None

    def test_no_http_2(self) -> None:
        self.assertEqual(
            self.ended_from_the_start(b"PRI * HTTP/3.0\r\n\r\nSM\r\n\r\n"),
            (ErrorCode.PROTOCOL_ERROR, "the connection does not begin with the preface of HTTP/2"),
        )
        for data in (frame(PING, 0, 0, bytes(8)), OPENING, frame(WINDOW_UPDATE, 0, 0, b"\0\0\0\1")):
            self.assertEqual(
                self.ended_from_the_start(PREFACE + data), (ErrorCode.PROTOCOL_ERROR, "the first frame is not SETTINGS")
            )

    def test_sizes(self) -> None:
        self.check_ends(
            ErrorCode.FRAME_SIZE_ERROR,
            struct.pack(">HBBBI", 64, 1, DATA, 0, 1),  # told before any of it has come
            frame(SETTINGS, 0, 0, b"12345"),
            frame(SETTINGS, ACK, 0, b"123456"),
            frame(PING, 0, 0, b"1234567"),
            frame(RST_STREAM, 0, 1, b"123"),
            frame(WINDOW_UPDATE, 0, 0, b"12345"),
            frame(PRIORITY, 0, 1, b"1234"),
            frame(HEADERS, END_HEADERS | HAS_PRIORITY, 1, b"1234"),
        )

    def test_wrong_stream(self) -> None:
        self.check_ends(
            ErrorCode.PROTOCOL_ERROR,
            frame(SETTINGS, 0, 1),
            frame(PING, 0, 1, bytes(8)),
            frame(GOAWAY, 0, 1, bytes(8)),
            frame(DATA, 0, 0, b"x"),
            frame(HEADERS, END_HEADERS, 0, BLOCK),
            frame(PRIORITY, 0, 0, bytes(5)),
            frame(RST_STREAM, 0, 0, bytes(4)),
            frame(CONTINUATION, 0, 0, BLOCK),
            # streams that nobody opened, or that a client cannot open
            frame(DATA, 0, 1, b"x"),
            frame(RST_STREAM, 0, 1, bytes(4)),
            frame(WINDOW_UPDATE, 0, 5, b"\0\0\0\1"),
            frame(HEADERS, END_HEADERS, 2, BLOCK),
            OPENING + frame(DATA, 0, 2, b"x"),
        )

    def test_header_blocks(self) -> None:
        self.check_ends(
            ErrorCode.PROTOCOL_ERROR,
            frame(CONTINUATION, END_HEADERS, 1, BLOCK),
            frame(HEADERS, 0, 1, BLOCK) + frame(PING, 0, 0, bytes(8)),
            frame(HEADERS, 0, 1, BLOCK) + frame(CONTINUATION, END_HEADERS, 3, b""),
            frame(HEADERS, END_HEADERS | PADDED, 1, b"\xff" + BLOCK[:50]),
            frame(HEADERS, END_HEADERS | PADDED, 1),
            OPENING + frame(DATA, PADDED, 1, b"\2x"),
            frame(PUSH_PROMISE, END_HEADERS, 1, b"\0\0\0\2" + BLOCK),
        )
        self.check_ends(
            ErrorCode.COMPRESSION_ERROR,
            *(frame(HEADERS, END_HEADERS, 1, block) for block in (b"\x80", b"\xfe", b"\xff" * 9, b"@")),
            frame(HEADERS, END_HEADERS, 1, b"\x3f\xff\xff\x7f"),  # a larger header table than we offer
            frame(HEADERS, END_HEADERS, 1, BLOCK[:-1]),
        )

    def test_windows(self) -> None:
        self.check_ends(
            ErrorCode.FLOW_CONTROL_ERROR,
            frame(WINDOW_UPDATE, 0, 0, b"\x7f\xff\xff\xff"),
            frames.settings({frames.INITIAL_WINDOW_SIZE: 1 << 31}),
            OPENING
            + frame(WINDOW_UPDATE, 0, 1, b"\x7f\xff\x00\x00")
            + frames.settings({frames.INITIAL_WINDOW_SIZE: 1 << 30}),
        )
        self.check_ends(ErrorCode.PROTOCOL_ERROR, frame(WINDOW_UPDATE, 0, 0, bytes(4)))
        self.assertEqual(self.reset_by(OPENING + frame(WINDOW_UPDATE, 0, 1, bytes(4))), ErrorCode.PROTOCOL_ERROR)
        self.assertEqual(
            self.reset_by(OPENING + frame(WINDOW_UPDATE, 0, 1, b"\x7f\xff\xff\xff")), ErrorCode.FLOW_CONTROL_ERROR
        )

    def test_more_than_the_window(self) -> None:
        """A client that goes on without being asked."""
        start = frame(DATA, 0, 1, b"\0\0\1\x80\0" + bytes(9995))
        more = frame(DATA, 0, 1, bytes(10_000))
        side = Side()
        answers = [said(side.feed(data)) for data in (GREETING + OPENING, start, *[more] * 20)]
        resets = [each for each in sum(answers, []) if isinstance(each, RstStreamFrame)]
        self.assertEqual([each.error_code for each in resets], [ErrorCode.FLOW_CONTROL_ERROR])

    def test_streams(self) -> None:
        """Faults that concern one stream only."""
        whole = OPENING + frame(DATA, END_STREAM, 1, MESSAGE)
        unanswered = frame(HEADERS, END_HEADERS, 1, block_of([*HEAD[:2], (":path", in_memory_port.DELETE), *HEAD[3:]]))
        for reason, data in (
            (
                ErrorCode.STREAM_CLOSED,
                unanswered + frame(DATA, END_STREAM, 1, with_prefix(b"")) + frame(DATA, 0, 1, b"x"),
            ),
            (ErrorCode.PROTOCOL_ERROR, OPENING + frame(HEADERS, END_HEADERS, 1, BLOCK)),
            (None, whole),
            (None, whole + frame(RST_STREAM, 0, 1, bytes(4))),
            (None, whole + frame(WINDOW_UPDATE, 0, 1, b"\0\0\0\1")),
            (None, OPENING + frame(RST_STREAM, 0, 1, bytes(4)) + frame(DATA, END_STREAM, 1, MESSAGE)),
            (None, frame(PRIORITY, 0, 1, bytes(5)) + frame(99, 255, 1, b"of an extension")),
            (None, frame(99, 0, 0) + frame(GOAWAY, 0, 0, bytes(8)) + frame(PING, ACK, 0, bytes(8))),
        ):
            self.assertEqual(self.reset_by(data), reason, data)

    def test_malformed_heads(self) -> None:
        for fields in (
            HEAD[1:],
            HEAD[:1] + HEAD[2:],
            HEAD[:2] + HEAD[3:],
            [*HEAD[:2], (":path", ""), *HEAD[3:]],
            [*HEAD, HEAD[0]],
            [HEAD[0], *HEAD],
            [(":other", "x"), *HEAD],
            [*HEAD, ("Upper", "x")],
            [*HEAD, ("connection", "close")],
            [*HEAD, ("transfer-encoding", "chunked")],
        ):
            block = Encoder().encode(fields)
            self.assertEqual(self.reset_by(frame(HEADERS, END_HEADERS, 1, block)), ErrorCode.PROTOCOL_ERROR, fields)


class AbuseTests(TestCase):
    """Clients that keep the node busy, or make it hold much."""

    def setUp(self) -> None:
        self.side = Side()

    def fate(self, pieces: Iterable[bytes]) -> Any:
        """How the connection ended that brought all these; None: it did not."""
        self.side.feed(GREETING)
        for piece in pieces:
            for each in said(self.side.feed(piece)):
                if isinstance(each, GoAwayFrame):
                    return ErrorCode(each.error_code)
        return None

    def test_small_block_with_large_fields(self) -> None:
        """A field of 4 kB is in the header table, and each byte names it once more."""
        field = b"\x40\x01x\x7f\xa1\x1e" + b"v" * 4000
        first = frame(HEADERS, END_HEADERS | END_STREAM, 1, BLOCK + field)
        second = frame(HEADERS, END_HEADERS | END_STREAM, 3, b"\xbe" * 10_000)
        self.side.feed(GREETING + first)
        [answer] = said(self.side.feed(second))
        self.assertEqual((answer.stream_id, answer.error_code), (3, ErrorCode.ENHANCE_YOUR_CALM))
        literal = frame(HEADERS, END_HEADERS | END_STREAM, 5, b"\x00\x01y\x01z" + b"\xbe" * 10_000)
        [end] = said(self.side.feed(literal))
        self.assertEqual(end.error_code, ErrorCode.COMPRESSION_ERROR)

    def test_endless_head(self) -> None:
        pieces = [frame(HEADERS, 0, 1, BLOCK), *[frame(CONTINUATION, 0, 1, b"\0\1x\1y" * 100)] * 100]
        self.assertEqual(self.fate(pieces), ErrorCode.ENHANCE_YOUR_CALM)

    def test_floods(self) -> None:
        half = OVERHEAD_MAX // 2 + 1
        opened = (
            frame(HEADERS, END_HEADERS, stream, BLOCK) + frame(RST_STREAM, 0, stream, bytes(4))
            for stream in range(1, 4 * half, 2)
        )
        for name, pieces in {
            "pings": [frame(PING, 0, 0, bytes(8)) * half] * 2,
            "settings": [frame(SETTINGS, 0, 0) * half] * 2,
            "priorities": [frame(PRIORITY, 0, 1, bytes(5)) * half] * 2,
            "resets": [b"".join(opened)],
            "empty frames": [OPENING, *[frame(DATA, 0, 1) * half] * 2],
            "empty continuations": [frame(HEADERS, 0, 1, BLOCK), *[frame(CONTINUATION, 0, 1) * half] * 2],
        }.items():
            self.side.connect()
            self.assertEqual(self.fate(pieces), ErrorCode.ENHANCE_YOUR_CALM, name)

    def test_busy_clients(self) -> None:
        """Whoever calls, or takes his time, may ping as much as he likes."""
        pings = frame(PING, 0, 0, bytes(8)) * (OVERHEAD_MAX - 10)
        call = frame(HEADERS, END_HEADERS, 1, BLOCK) + frame(DATA, END_STREAM, 1, MESSAGE)
        self.assertIsNone(self.fate([pings, call, pings]))
        self.side.clock.advance(60)
        self.assertIsNone(self.fate([pings]))


class FrameReaderTests(TestCase):
    """Bytes to frames."""

    @given(
        st.lists(st.tuples(st.integers(0, 255), st.integers(0, 255), st.integers(0, (1 << 31) - 1), st.binary())),
        st.binary(max_size=8),
        st.data(),
    )
    @examples()
    def test_cut_anyhow(self, made: list[frames.Frame], rest: bytes, data: st.DataObject) -> None:
        """The same frames, wherever the bytes are cut."""
        stream = PREFACE + b"".join(frame(*each) for each in made) + rest
        cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=5)))
        reader = FrameReader()
        got = []
        for start, end in zip([0, *cuts], [*cuts, len(stream)], strict=True):
            got += reader.read(stream[start:end])
        self.assertEqual(got, made)

    @given(st.binary())
    @examples()
    def test_anything(self, data: bytes) -> None:
        """Only the declared error is raised."""
        try:
            list(FrameReader().read(PREFACE + data))
        except H2ConnectionError as fault:
            self.assertEqual(fault.reason, ErrorCode.FRAME_SIZE_ERROR)
