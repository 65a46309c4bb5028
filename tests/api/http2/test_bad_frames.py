"""Tests of HTTP/2 protocol violations: each gets the right error code, and other streams are unaffected."""

import struct
from collections.abc import Iterable
from typing import Any

from hpack import Encoder
from hyperframe.frame import DataFrame, Frame, GoAwayFrame, RstStreamFrame, WindowUpdateFrame
from hypothesis import strategies as st
from twisted.trial.unittest import TestCase

from tests.api.grpc import in_memory_port
from tests.api.grpc.in_memory_port import Side, put, read
from tests.core.samples import examples
from tests.properties import given
from txvbcast.api.etcd.limits import Limits
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.api.http2 import frames
from txvbcast.api.http2.flood_limits import CONTROL_FRAMES_MAX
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
from txvbcast.api.http2.headers import BLOCK_BYTES_MAX, HEADER_LIST_BYTES_MAX, block_of
from txvbcast.api.http2.streams import CREDIT_BYTES

CLIENT_PREFACE = PREFACE + frame(SETTINGS, 0, 0)
FIELDS = [
    (":method", "POST"),
    (":scheme", "http"),
    (":path", in_memory_port.PUT),
    (":authority", "node"),
    ("content-type", "application/grpc"),
]
BLOCK = Encoder().encode([(name, value, True) for name, value in FIELDS], huffman=False)
OPENING = frame(HEADERS, END_HEADERS, 1, BLOCK)
MESSAGE = with_prefix(put().SerializeToString())
WHOLE = OPENING + frame(DATA, END_STREAM, 1, MESSAGE)
TRAILERS = frame(HEADERS, END_HEADERS | END_STREAM, 1, block_of([("checksum", "1")]))


def opening(*fields: tuple[str, str], path: str = in_memory_port.PUT, flags: int = 0) -> bytes:
    """Return the HEADERS frame of a call on stream 1, with additional ``fields``."""
    return frame(HEADERS, END_HEADERS | flags, 1, block_of([*FIELDS[:2], (":path", path), *FIELDS[3:], *fields]))


def parse_frames(data: bytes) -> list[Frame]:
    """Parse ``data`` into frames with ``hyperframe``, which is independent of our parser."""
    found = []
    while data:
        each, length = Frame.parse_frame_header(memoryview(data[:9]))
        each.parse_body(memoryview(data[9 : 9 + length]))
        found.append(each)
        data = data[9 + length :]
    return found


class ProtocolErrorTests(TestCase):
    """Connection errors and stream errors."""

    def ended_by(self, data: bytes) -> tuple[ErrorCode, str] | None:
        """Send ``data`` after the preface. Return the GOAWAY's code and debug data, or None if there is none."""
        return self.ended_from_the_start(CLIENT_PREFACE + data)

    def ended_from_the_start(self, data: bytes) -> tuple[ErrorCode, str] | None:
        side = Side()
        ends = [each for each in parse_frames(side.feed(data)) if isinstance(each, GoAwayFrame)]
        self.assertEqual(side.transport.ended, bool(ends))
        self.assertEqual(side.feed(OPENING + frame(DATA, END_STREAM, 1, MESSAGE)) == b"", bool(ends))
        side.protocol.connectionLost()
        self.assertEqual(side.clock.getDelayedCalls(), [])
        return (ErrorCode(ends[0].error_code), ends[0].additional_data.decode()) if ends else None

    def check_ends(self, code: ErrorCode, *inputs: bytes) -> None:
        for data in inputs:
            ended = self.ended_by(data)
            assert ended is not None, data
            self.assertEqual(ended[0], code, (data, ended))

    def reset_by(self, data: bytes) -> ErrorCode | None:
        """Send ``data``, and return the code with which stream 1 was reset, or None. Other streams must still work."""
        side = Side()
        responses = parse_frames(side.feed(CLIENT_PREFACE + data))
        resets = [each for each in responses if isinstance(each, RstStreamFrame)]
        self.assertFalse(side.transport.ended)
        for each in resets:
            self.assertEqual(each.stream_id, 1)
        after = parse_frames(side.feed(frame(HEADERS, END_HEADERS, 3, BLOCK) + frame(DATA, END_STREAM, 3, MESSAGE)))
        self.assertEqual([each.stream_id for each in after], [3, 3, 3], "other streams must still work")
        return ErrorCode(resets[0].error_code) if resets else None

    def test_invalid_preface_is_a_protocol_error(self) -> None:
        self.assertEqual(
            self.ended_from_the_start(b"PRI * HTTP/3.0\r\n\r\nSM\r\n\r\n"),
            (ErrorCode.PROTOCOL_ERROR, "invalid HTTP/2 connection preface"),
        )
        for data in (frame(PING, 0, 0, bytes(8)), OPENING, frame(WINDOW_UPDATE, 0, 0, b"\0\0\0\1")):
            self.assertEqual(
                self.ended_from_the_start(PREFACE + data), (ErrorCode.PROTOCOL_ERROR, "the first frame is not SETTINGS")
            )

    def test_other_first_bytes_are_a_protocol_error_if_alpn_has_chosen_http_2(self) -> None:
        side = Side()
        transport: Any = side.transport
        transport.negotiatedProtocol = b"h2"
        responses = parse_frames(side.feed(b"GET /version HTTP/1.1\r\nHost: node\r\n\r\n"))
        codes = [each.error_code for each in responses if isinstance(each, GoAwayFrame)]
        self.assertEqual((codes, transport.ended), ([ErrorCode.PROTOCOL_ERROR], True))

    def test_wrong_frame_length_is_a_frame_size_error(self) -> None:
        self.check_ends(
            ErrorCode.FRAME_SIZE_ERROR,
            struct.pack(">HBBBI", 64, 1, DATA, 0, 1),  # rejected before any payload arrives
            frame(SETTINGS, 0, 0, b"12345"),
            frame(SETTINGS, ACK, 0, b"123456"),
            frame(PING, 0, 0, b"1234567"),
            frame(RST_STREAM, 0, 1, b"123"),
            frame(WINDOW_UPDATE, 0, 0, b"12345"),
            frame(PRIORITY, 0, 1, b"1234"),
            frame(GOAWAY, 0, 0, bytes(7)),
            frame(HEADERS, END_HEADERS | HAS_PRIORITY, 1, b"1234"),
        )

    def test_frame_on_the_wrong_stream_is_a_protocol_error(self) -> None:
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
            # idle streams, and streams that a client cannot open
            frame(DATA, 0, 1, b"x"),
            frame(RST_STREAM, 0, 1, bytes(4)),
            frame(WINDOW_UPDATE, 0, 5, b"\0\0\0\1"),
            frame(HEADERS, END_HEADERS, 2, BLOCK),
            OPENING + frame(DATA, 0, 2, b"x"),
        )

    def test_invalid_header_block_is_a_connection_error(self) -> None:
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
            frame(HEADERS, END_HEADERS, 1, BLOCK + b"\x20"),  # a table size update after a field
            frame(HEADERS, END_HEADERS, 1, b"\x83\x86\x84\x20"),
            frame(HEADERS, END_HEADERS, 1, BLOCK + b"\0\1x\x82\x1f\xff"),  # too much Huffman padding
            frame(HEADERS, END_HEADERS, 1, BLOCK + b"\0\1x\x81\x18"),  # padding of zeros
            frame(HEADERS, END_HEADERS, 1, BLOCK + b"\0\1x\x84\xff\xff\xff\xff"),  # the EOS symbol
        )

    def test_window_overflow_and_zero_increment_are_errors(self) -> None:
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

    def test_data_beyond_the_receive_window_resets_the_stream(self) -> None:
        start = frame(DATA, 0, 1, b"\0\0\1\x80\0" + bytes(9995))
        more = frame(DATA, 0, 1, bytes(10_000))
        side = Side()
        responses = [parse_frames(side.feed(data)) for data in (CLIENT_PREFACE + OPENING, start, *[more] * 20)]
        resets = [each for each in sum(responses, []) if isinstance(each, RstStreamFrame)]
        self.assertEqual([each.error_code for each in resets], [ErrorCode.FLOW_CONTROL_ERROR])

    def test_stream_errors_and_late_frames_leave_the_connection_open(self) -> None:
        unanswered = opening(path=in_memory_port.DELETE)
        for code, data in (
            (
                ErrorCode.STREAM_CLOSED,
                unanswered + frame(DATA, END_STREAM, 1, with_prefix(b"")) + frame(DATA, 0, 1, b"x"),
            ),
            (ErrorCode.PROTOCOL_ERROR, OPENING + frame(HEADERS, END_HEADERS, 1, BLOCK)),
            (None, WHOLE),
            (None, WHOLE + frame(RST_STREAM, 0, 1, bytes(4))),
            (None, WHOLE + frame(WINDOW_UPDATE, 0, 1, b"\0\0\0\1")),
            (ErrorCode.STREAM_CLOSED, OPENING + frame(RST_STREAM, 0, 1, bytes(4)) + frame(DATA, 0, 1, MESSAGE)),
            (ErrorCode.STREAM_CLOSED, WHOLE + frame(DATA, 0, 1, b"x")),
            (ErrorCode.STREAM_CLOSED, unanswered + frame(DATA, END_STREAM, 1, with_prefix(b"")) + TRAILERS),
            (None, OPENING + frame(DATA, 0, 1, MESSAGE) + TRAILERS),
            (None, frame(PRIORITY, 0, 1, bytes(5)) + frame(99, 255, 1, b"of an extension")),
            (None, frame(99, 0, 0) + frame(GOAWAY, 0, 0, bytes(8)) + frame(PING, ACK, 0, bytes(8))),
        ):
            self.assertEqual(self.reset_by(data), code, data)

    def test_malformed_request_headers_reset_the_stream(self) -> None:
        for fields in (
            FIELDS[1:],
            FIELDS[:1] + FIELDS[2:],
            FIELDS[:2] + FIELDS[3:],
            [*FIELDS[:2], (":path", ""), *FIELDS[3:]],
            [*FIELDS, FIELDS[0]],
            [FIELDS[0], *FIELDS],
            [(":other", "x"), *FIELDS],
            [*FIELDS, ("Upper", "x")],
            [*FIELDS, ("connection", "close")],
            [*FIELDS, ("transfer-encoding", "chunked")],
            [*FIELDS, ("te", "trailers, deflate")],
            [(":status", "200"), *FIELDS],
            [FIELDS[0], (":scheme", ""), *FIELDS[2:]],
            [*FIELDS[:2], (":path", "/a\r\nb"), *FIELDS[3:]],
            *([*FIELDS, (name, "x")] for name in ("", "a b", "a:b", "a\0", "a\x7f", "\xe4")),
            *([*FIELDS, ("a", value)] for value in ("x\0y", "x\ry", "x\n", " x", "x\t")),
            *([*FIELDS, ("content-length", value)] for value in ("", "-1", "1.0", "x")),
        ):
            block = Encoder().encode(fields)
            self.assertEqual(self.reset_by(frame(HEADERS, END_HEADERS, 1, block)), ErrorCode.PROTOCOL_ERROR, fields)

    def test_malformed_trailers_reset_the_stream(self) -> None:
        for field in ((":method", "POST"), ("Upper", "x"), ("connection", "close"), ("a", "x\n")):
            trailers = frame(HEADERS, END_HEADERS | END_STREAM, 1, block_of([field]))
            data = OPENING + frame(DATA, 0, 1, MESSAGE) + trailers
            self.assertEqual(self.reset_by(data), ErrorCode.PROTOCOL_ERROR, field)

    def test_content_length_must_match_the_data(self) -> None:
        size = len(MESSAGE)
        for body in (
            frame(DATA, END_STREAM, 1, MESSAGE),
            frame(DATA, END_STREAM | PADDED, 1, b"\2" + MESSAGE + bytes(2)),
            frame(DATA, 0, 1, MESSAGE[:3]) + frame(DATA, END_STREAM, 1, MESSAGE[3:]),
            frame(DATA, 0, 1, MESSAGE) + TRAILERS,
        ):
            codes = [self.reset_by(opening(("content-length", str(size + more))) + body) for more in (-1, 0, 1)]
            self.assertEqual(codes, [ErrorCode.PROTOCOL_ERROR, None, ErrorCode.PROTOCOL_ERROR], body)
        self.assertEqual(self.reset_by(opening(("content-length", "1"), flags=END_STREAM)), ErrorCode.PROTOCOL_ERROR)

    def test_settings_out_of_range_are_a_protocol_error(self) -> None:
        invalid = (frames.ENABLE_PUSH, 2), (frames.MAX_FRAME_SIZE, (1 << 14) - 1), (frames.MAX_FRAME_SIZE, 1 << 24)
        self.check_ends(ErrorCode.PROTOCOL_ERROR, *(frames.settings({name: value}) for name, value in invalid))
        for valid in (
            {frames.ENABLE_PUSH: 0, frames.MAX_FRAME_SIZE: 1 << 14, 99: 7},
            {frames.ENABLE_PUSH: 1, frames.MAX_FRAME_SIZE: (1 << 24) - 1},
        ):
            self.assertIsNone(self.ended_by(frames.settings(valid)))

    def test_stream_id_cannot_be_reused_or_lowered(self) -> None:
        cancelled = OPENING + frame(RST_STREAM, 0, 1, bytes(4))
        self.check_ends(ErrorCode.STREAM_CLOSED, WHOLE + OPENING, cancelled + OPENING)
        self.check_ends(ErrorCode.PROTOCOL_ERROR, frame(HEADERS, END_HEADERS, 3, BLOCK) + OPENING)

    def test_stream_cannot_depend_on_itself(self) -> None:
        priority = b"\x80\0\0\1\xff"
        for data in (
            frame(HEADERS, END_HEADERS | HAS_PRIORITY, 1, priority + BLOCK),
            frame(PRIORITY, 0, 1, priority),
        ):
            self.check_ends(ErrorCode.PROTOCOL_ERROR, data)
        self.assertIsNone(self.reset_by(frame(HEADERS, END_HEADERS | HAS_PRIORITY, 1, bytes(5) + BLOCK)))

    def test_frames_that_cross_a_reset_by_the_server_are_ignored(self) -> None:
        """More streams are reset than the server remembers, each for one of three reasons."""
        for block, is_refused in (
            (block_of([*FIELDS[:2], (":path", "/unknown"), *FIELDS[3:]]), False),
            (block_of([*FIELDS, ("Upper", "x")]), False),
            (BLOCK, True),
        ):
            side, streams = Side(Limits(streams_max=2)), range(5, 21, 2)
            side.feed(CLIENT_PREFACE + (OPENING + frame(HEADERS, END_HEADERS, 3, BLOCK)) * is_refused)
            responses = parse_frames(side.feed(b"".join(frame(HEADERS, END_HEADERS, each, block) for each in streams)))
            self.assertEqual([each.stream_id for each in responses if isinstance(each, RstStreamFrame)], [*streams])
            for each in streams:
                late = frame(DATA, 0, each, MESSAGE) + frame(HEADERS, END_HEADERS | END_STREAM, each)
                self.assertEqual(side.feed(late), b"")

    def test_oversized_metadata_resets_only_its_stream(self) -> None:
        block = block_of([*FIELDS, ("large", "x" * (HEADER_LIST_BYTES_MAX + 4000))])
        data = frame(HEADERS, 0, 1, block[:16_000]) + frame(CONTINUATION, END_HEADERS, 1, block[16_000:])
        self.assertEqual(self.reset_by(data), ErrorCode.ENHANCE_YOUR_CALM)

    def test_oversized_headers_of_a_web_request_get_status_431(self) -> None:
        fields = [(":method", "GET"), (":scheme", "http"), (":path", "/version"), ("cookie", "x" * 20_000)]
        block = block_of(fields)
        for flags, resets in ((END_STREAM, []), (0, [ErrorCode.NO_ERROR])):
            data = frame(HEADERS, flags, 1, block[:16_000]) + frame(CONTINUATION, END_HEADERS, 1, block[16_000:])
            response, *rest = (each for each in parse_frames(Side().feed(CLIENT_PREFACE + data)) if each.stream_id)
            self.assertEqual(response.data, block_of([(":status", "431")]))
            self.assertIn("END_STREAM", response.flags)
            self.assertEqual([each.error_code for each in rest], resets)

    def test_response_to_head_has_no_content(self) -> None:
        block = block_of([(":method", "HEAD"), (":scheme", "http"), (":path", "/version")])
        responses = parse_frames(Side().feed(CLIENT_PREFACE + frame(HEADERS, END_HEADERS | END_STREAM, 1, block)))
        self.assertIn("END_STREAM", responses[-1].flags)
        self.assertEqual(b"".join(each.data for each in responses if isinstance(each, DataFrame)), b"")


class FlowControlTests(TestCase):
    """Legal uses of flow control that stock clients rarely make."""

    def test_response_waits_while_settings_have_made_its_window_negative(self) -> None:
        side = Side()

        def data_sizes(data: bytes) -> list[int]:
            return [len(each.data) for each in parse_frames(side.feed(data)) if isinstance(each, DataFrame)]

        request = frame(DATA, END_STREAM, 1, with_prefix(read(200_000).SerializeToString()))
        large_window = frames.settings({frames.INITIAL_WINDOW_SIZE: 1 << 20})
        sizes = data_sizes(PREFACE + large_window + opening(path=in_memory_port.RANGE) + request)
        self.assertEqual(sum(sizes), frames.WINDOW_BYTES)
        small_window = frames.settings({frames.INITIAL_WINDOW_SIZE: frames.WINDOW_BYTES - 5000})
        self.assertEqual(data_sizes(small_window + frames.window_update(0, 1 << 20)), [])
        self.assertEqual(data_sizes(frames.window_update(1, 5001)), [1])

    def test_large_request_in_padded_frames_completes(self) -> None:
        side, window_bytes = Side(), CREDIT_BYTES
        side.feed(CLIENT_PREFACE + OPENING)
        message = with_prefix(put(bytes(100_000)).SerializeToString())
        while message:
            part, message = message[:4000], message[4000:]
            body = b"\xff" + part + bytes(255)
            self.assertGreaterEqual(window_bytes, len(body))
            responses = parse_frames(side.feed(frame(DATA, PADDED | (0 if message else END_STREAM), 1, body)))
            window_bytes += sum(each.window_increment for each in responses if isinstance(each, WindowUpdateFrame))
            window_bytes -= len(body)
        self.assertEqual([type(each).__name__ for each in responses], ["HeadersFrame", "DataFrame", "HeadersFrame"])


class ResourceExhaustionTests(TestCase):
    """Clients that try to consume the node's CPU time or memory."""

    def setUp(self) -> None:
        self.side = Side()

    def goaway_code(self, chunks: Iterable[bytes]) -> Any:
        """Send all chunks, and return the GOAWAY's error code, or None if the connection stays open."""
        self.side.feed(CLIENT_PREFACE)
        for chunk in chunks:
            for each in parse_frames(self.side.feed(chunk)):
                if isinstance(each, GoAwayFrame):
                    return ErrorCode(each.error_code)
        return None

    def test_hpack_bomb_is_rejected(self) -> None:
        """The dynamic table holds a 4 kB field, and each byte of the block refers to it again."""
        field = b"\x40\x01x\x7f\xa1\x1e" + b"v" * 4000
        first = frame(HEADERS, END_HEADERS | END_STREAM, 1, BLOCK + field)
        second = frame(HEADERS, END_HEADERS | END_STREAM, 3, b"\xbe" * 10_000)
        self.side.feed(CLIENT_PREFACE + first)
        [response] = parse_frames(self.side.feed(second))
        self.assertEqual((response.stream_id, response.error_code), (3, ErrorCode.ENHANCE_YOUR_CALM))
        literal = frame(HEADERS, END_HEADERS | END_STREAM, 5, b"\x00\x01y\x01z" + b"\xbe" * 10_000)
        [end] = parse_frames(self.side.feed(literal))
        self.assertEqual(end.error_code, ErrorCode.COMPRESSION_ERROR)

    def test_error_quotes_only_the_start_of_an_invalid_header_block(self) -> None:
        """hpack's message contains the whole block, which would exceed the frame size and fill the log."""
        self.side.feed(CLIENT_PREFACE)
        [end] = parse_frames(self.side.feed(frame(HEADERS, END_HEADERS, 1, b"\0\1x" + b"\xff" * 16_000)))
        self.assertEqual(end.error_code, ErrorCode.COMPRESSION_ERROR)
        self.assertLess(len(end.additional_data), 1000)

    def test_endless_continuation_frames_close_the_connection(self) -> None:
        chunks = [
            frame(HEADERS, 0, 1, BLOCK),
            *[frame(CONTINUATION, 0, 1, b"\0\1x\1y" * 100)] * (BLOCK_BYTES_MAX // 400),
        ]
        self.assertEqual(self.goaway_code(chunks), ErrorCode.ENHANCE_YOUR_CALM)

    def test_control_frame_floods_close_the_connection(self) -> None:
        half = CONTROL_FRAMES_MAX // 2 + 1
        opened = (
            frame(HEADERS, END_HEADERS, stream, BLOCK) + frame(RST_STREAM, 0, stream, bytes(4))
            for stream in range(1, 4 * half, 2)
        )
        for name, chunks in {
            "pings": [frame(PING, 0, 0, bytes(8)) * half] * 2,
            "settings": [frame(SETTINGS, 0, 0) * half] * 2,
            "priorities": [frame(PRIORITY, 0, 1, bytes(5)) * half] * 2,
            "resets": [b"".join(opened)],
            "empty frames": [OPENING, *[frame(DATA, 0, 1) * half] * 2],
            "padding": [OPENING, *[frame(DATA, PADDED, 1, b"\0") * half] * 2],
            "empty continuations": [frame(HEADERS, 0, 1, BLOCK), *[frame(CONTINUATION, 0, 1) * half] * 2],
        }.items():
            self.side.connect()
            self.assertEqual(self.goaway_code(chunks), ErrorCode.ENHANCE_YOUR_CALM, name)

    def test_completed_calls_and_elapsed_time_reset_the_flood_limit(self) -> None:
        pings = frame(PING, 0, 0, bytes(8)) * (CONTROL_FRAMES_MAX - 10)
        call = frame(HEADERS, END_HEADERS, 1, BLOCK) + frame(DATA, END_STREAM, 1, MESSAGE)
        self.assertIsNone(self.goaway_code([pings, call, pings]))
        self.side.clock.advance(60)
        self.assertIsNone(self.goaway_code([pings]))


class FrameReaderTests(TestCase):
    """Tests of the incremental frame parser."""

    @given(
        st.lists(st.tuples(st.integers(0, 255), st.integers(0, 255), st.integers(0, (1 << 31) - 1), st.binary())),
        st.binary(max_size=8),
        st.data(),
    )
    @examples()
    def test_frames_are_the_same_wherever_the_input_is_split(
        self, made: list[frames.Frame], rest: bytes, data: st.DataObject
    ) -> None:
        stream = PREFACE + b"".join(frame(*each) for each in made) + rest
        cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=5)))
        reader = FrameReader()
        got = []
        for start, end in zip([0, *cuts], [*cuts, len(stream)], strict=True):
            got += reader.read(stream[start:end])
        self.assertEqual(got, made)

    @given(st.binary())
    @examples()
    def test_arbitrary_input_raises_only_frame_size_errors(self, data: bytes) -> None:
        try:
            list(FrameReader().read(PREFACE + data))
        except H2ConnectionError as error:
            self.assertEqual(error.code, ErrorCode.FRAME_SIZE_ERROR)
