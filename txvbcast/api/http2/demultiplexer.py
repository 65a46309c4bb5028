"""Route an HTTP/2 connection's incoming frames to its streams, and detect protocol violations."""

import struct
from collections.abc import Callable
from typing import Final

from txvbcast.api.http2 import frames
from txvbcast.api.http2.closed_streams import ClosedStreams
from txvbcast.api.http2.flood_limits import ControlFrameLimiter
from txvbcast.api.http2.frames import ErrorCode, H2ConnectionError, H2StreamError, frame
from txvbcast.api.http2.headers import (
    BLOCK_BYTES_MAX,
    HEADER_LIST_BYTES_MAX,
    Fields,
    HeaderDecoder,
    HeadersTooLarge,
    RequestHeaders,
    block_of,
    check_field,
)
from txvbcast.api.http2.streams import CREDIT_BYTES, Http2Stream, RequestHandler
from txvbcast.api.http2.writer import FrameWriter
from txvbcast.api.listeners.receive_budget import ReceiveBudget
from txvbcast.runtime.clock import Clock

_TOO_LARGE: Final = block_of([(":status", "431")])
_SETTING: Final = struct.Struct(">HI")

#: The payload length of the frame types that have a fixed size.
_FIXED_BYTES: Final = {frames.PRIORITY: 5, frames.RST_STREAM: 4, frames.PING: 8, frames.WINDOW_UPDATE: 4}
_GOAWAY_BYTES_MIN: Final = 8

#: The valid values of the settings that are checked but have no effect: the server pushes nothing, and its frames
#: stay within the default size.
_VALID_SETTINGS: Final = {frames.ENABLE_PUSH: range(2), frames.MAX_FRAME_SIZE: range(frames.FRAME_BYTES_MAX, 1 << 24)}

#: The frame types that apply to the connection, and those that apply to a stream. WINDOW_UPDATE can apply to either.
_CONNECTION_FRAMES: Final = frozenset({frames.SETTINGS, frames.PING, frames.GOAWAY})
_STREAM_FRAMES: Final = frozenset(
    {frames.DATA, frames.HEADERS, frames.PRIORITY, frames.RST_STREAM, frames.PUSH_PROMISE, frames.CONTINUATION}
)


class Demultiplexer:
    """The streams of one connection. Each request goes to the :class:`RequestHandler` that ``open`` returns.

    :param streams_max: the maximum number of concurrent streams.
    :param on_busy: called with True when the first stream opens, and with False when the last one closes.
    :param on_calls_ended: called when a stream closes, and only endless ones remain.
    :param on_pong: called with the payload of each PING acknowledgement.
    :ivar endless: the open streams that never end by themselves, and whether their clients can resume each elsewhere.
    :ivar last_id: the highest stream ID that the client has opened.
    :ivar is_draining: whether new streams are drained too, as they are after :meth:`drain`.
    """

    def __init__(
        self,
        decoder: HeaderDecoder,
        writer: FrameWriter,
        budget: ReceiveBudget,
        clock: Clock,
        streams_max: int,
        open: Callable[[RequestHeaders, Http2Stream], RequestHandler],
        on_busy: Callable[[bool], None],
        on_calls_ended: Callable[[], None],
        on_pong: Callable[[bytes], None],
    ) -> None:
        self.writer = writer
        self.budget = budget
        self.endless: dict[Http2Stream, bool] = {}
        self.last_id = 0
        self.is_draining = False
        self._ends_all = False
        self._decoder = decoder
        self._control_frames = ControlFrameLimiter(clock)
        self._streams_max = streams_max
        self._open = open
        self._on_busy = on_busy
        self._on_calls_ended = on_calls_ended
        self._on_pong = on_pong
        self._streams: dict[int, Http2Stream] = {}
        self._closed = ClosedStreams(streams_max)
        self._has_settings = False  # the client's first SETTINGS frame has arrived
        self._block: tuple[int, int, bytes] | None = None  # an incomplete field block: stream ID, flags, bytes
        self._credit_bytes = frames.WINDOW_BYTES  # the connection's receive window
        self._new_window_bytes = frames.WINDOW_BYTES  # the initial send window of a new stream

    @property
    def is_busy(self) -> bool:
        """Whether a stream is open."""
        return bool(self._streams)

    @property
    def has_calls(self) -> bool:
        """Whether a stream is open that will end by itself."""
        return len(self._streams) > len(self.endless)

    @property
    def stream_count(self) -> int:
        """The number of open streams."""
        return len(self._streams)

    def send_preface(self) -> None:
        """Send the server's SETTINGS frame, and enlarge the connection's receive window."""
        self.writer.write(
            frames.settings(
                {
                    frames.MAX_CONCURRENT_STREAMS: self._streams_max,
                    frames.INITIAL_WINDOW_SIZE: CREDIT_BYTES,
                    frames.MAX_HEADER_LIST_SIZE: HEADER_LIST_BYTES_MAX,
                }
            )
        )
        self._grant()

    # --- closing streams ---

    def on_end(self, stream: Http2Stream) -> None:
        """Close a stream whose response has been sent completely."""
        self._control_frames.count = 0.0
        if not stream.has_ended:  # tell the client to stop sending the request
            self._send_reset(stream.stream_id, ErrorCode.NO_ERROR)
        self._remove(stream)

    def reset(self, stream: Http2Stream, code: ErrorCode) -> None:
        """Abort ``stream`` with RST_STREAM."""
        self._send_reset(stream.stream_id, code)
        self._lose(stream)

    def _send_reset(self, stream_id: int, code: ErrorCode) -> None:
        self.writer.write(frames.rst_stream(stream_id, code))
        self._closed.on_reset(stream_id)

    def stop(self) -> None:
        """Tell every stream's handler that the node is stopping."""
        for stream in tuple(self._streams.values()):
            stream.handler.stop()

    def drain(self, ends_all: bool) -> None:
        """End the endless streams that can be resumed, or all of them, including those that are opened later."""
        self.is_draining, self._ends_all = True, ends_all
        for stream in tuple(self._streams.values()):
            self._drain(stream)

    def _drain(self, stream: Http2Stream) -> None:
        if self._ends_all or self.endless.get(stream, True):
            self.endless.pop(stream, None)
            stream.handler.drain()

    def lose_all(self) -> None:
        """Drop all streams, because the connection is closing."""
        for stream in tuple(self._streams.values()):
            self._lose(stream)

    def _lose(self, stream: Http2Stream) -> None:
        self._remove(stream)
        self.writer.drop(stream)
        stream.handler.lost()

    def _remove(self, stream: Http2Stream) -> None:
        del self._streams[stream.stream_id]
        stream.release_budget()
        if self.endless:
            self.endless.pop(stream, None)
            if self.endless and not self.has_calls:
                self._on_calls_ended()
        if not self._streams:
            self._on_busy(False)

    # --- frames ---

    def on_frame(self, kind: int, flags: int, stream_id: int, body: bytes) -> None:
        """Process one received frame.

        :raises H2ConnectionError: if the frame causes a connection error.
        """
        if self._block is not None and kind != frames.CONTINUATION:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "expected a CONTINUATION frame")
        try:
            if kind == frames.DATA and stream_id:
                self._on_data(flags, stream_id, body)
            elif kind == frames.HEADERS and stream_id and self._has_settings:
                self._on_headers(flags, stream_id, body)
            else:
                self._on_other(kind, flags, stream_id, body)
        except H2StreamError as error:
            self._on_stream_error(stream_id, error.code)

    def _on_stream_error(self, stream_id: int, code: ErrorCode) -> None:
        if not stream_id:
            raise H2ConnectionError(code, "received an invalid frame on stream 0")
        self._control_frames.add()
        stream = self._streams.get(stream_id)
        if stream is None:
            self._send_reset(stream_id, code)
        else:
            self.reset(stream, code)

    def _on_data(self, flags: int, stream_id: int, body: bytes) -> None:
        self._credit_bytes -= len(body)
        if self._credit_bytes < frames.WINDOW_BYTES_MAX // 2:
            self._grant()
        data = frames.unpadded(flags, body) if flags & frames.PADDED else body
        stream = self._streams.get(stream_id)
        if stream is None:
            self._check_was_open(stream_id)
            self._closed.check_data(stream_id)
            return
        stream.consume_window(len(body))
        if stream.has_ended:
            raise H2StreamError(ErrorCode.STREAM_CLOSED)
        has_ended = flags & frames.END_STREAM != 0
        if not has_ended:
            if not data:
                self._control_frames.add()
            if flags & frames.PADDED:
                stream.refund_padding(len(body) - len(data))
        if stream.content_bytes is not None:  # gRPC clients send none, so spare them the call
            stream.count_content(len(data), has_ended)
        stream.has_ended = has_ended
        stream.handler.received(data, has_ended)

    def _check_was_open(self, stream_id: int) -> None:
        """Raise a connection error if a frame is for a stream that was never opened, and not for a closed one."""
        self._control_frames.add()
        if stream_id > self.last_id or stream_id % 2 == 0:
            raise H2ConnectionError(
                ErrorCode.PROTOCOL_ERROR, f"received a frame for stream {stream_id}, which was never opened"
            )

    def _grant(self) -> None:
        """Restore the connection's receive window to the maximum. The per-stream windows enforce the real limits."""
        self.writer.write(frames.window_update(0, frames.WINDOW_BYTES_MAX - self._credit_bytes))
        self._credit_bytes = frames.WINDOW_BYTES_MAX

    # --- header fields ---

    def _on_headers(self, flags: int, stream_id: int, body: bytes) -> None:
        block = frames.header_block(flags, stream_id, body)
        if flags & frames.END_HEADERS:
            self._on_block(stream_id, flags, block)
        else:
            self._block = stream_id, flags, block

    def _on_continuation(self, flags: int, stream_id: int, body: bytes) -> None:
        if self._block is None or self._block[0] != stream_id:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "unexpected CONTINUATION frame")
        _, first_flags, block = self._block
        block += body
        if len(block) > BLOCK_BYTES_MAX:
            raise H2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, f"header block exceeds {BLOCK_BYTES_MAX} bytes")
        self._control_frames.add()
        if flags & frames.END_HEADERS:
            self._block = None
            self._on_block(stream_id, first_flags, block)
        else:
            self._block = stream_id, first_flags, block

    def _on_block(self, stream_id: int, flags: int, block: bytes) -> None:
        has_ended = flags & frames.END_STREAM != 0
        if stream_id <= self.last_id:
            fields, _ = self._decoder.decode(block)  # even on a closed stream, to keep the HPACK table in sync
            self._on_trailers(stream_id, fields, has_ended)
            return
        if stream_id % 2 == 0:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"client stream IDs must be odd, got {stream_id}")
        if stream_id > self.last_id + 2:
            self._closed.skipped = range(self.last_id + 1, stream_id)
        self.last_id = stream_id
        try:
            headers = self._decoder.read(block)
        except HeadersTooLarge:
            self._control_frames.add()
            self.writer.write(frame(frames.HEADERS, frames.END_HEADERS | frames.END_STREAM, stream_id, _TOO_LARGE))
            if not has_ended:
                self._send_reset(stream_id, ErrorCode.NO_ERROR)
            return
        if has_ended and headers.content_bytes:
            raise H2StreamError(ErrorCode.PROTOCOL_ERROR)
        if len(self._streams) >= self._streams_max:
            raise H2StreamError(ErrorCode.REFUSED_STREAM)
        stream = Http2Stream(self, stream_id, self._new_window_bytes, headers.content_bytes)
        if not self._streams:
            self._on_busy(True)
        self._streams[stream_id] = stream
        stream.has_ended = has_ended
        stream.handler = self._open(headers, stream)
        stream.handler.opened()
        if has_ended:
            stream.handler.received(b"", True)
        if self.is_draining:
            self._drain(stream)

    def _on_trailers(self, stream_id: int, fields: Fields, has_ended: bool) -> None:
        stream = self._streams.get(stream_id)
        if stream is None:
            self._check_was_open(stream_id)
            self._closed.check_headers(stream_id)
        elif stream.has_ended:
            raise H2StreamError(ErrorCode.STREAM_CLOSED)
        elif not has_ended:
            raise H2StreamError(ErrorCode.PROTOCOL_ERROR)
        else:
            for name, value in fields:
                check_field(name, value)
            stream.count_content(0, True)
            stream.has_ended = True
            stream.handler.received(b"", True)

    # --- other frames ---

    def _on_other(self, kind: int, flags: int, stream_id: int, body: bytes) -> None:
        """Process any frame other than a valid DATA or HEADERS frame."""
        if not self._has_settings and kind != frames.SETTINGS:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "the first frame is not SETTINGS")
        if kind in _CONNECTION_FRAMES and stream_id or kind in _STREAM_FRAMES and not stream_id:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"frame type {kind} is not allowed on stream {stream_id}")
        if len(body) != _FIXED_BYTES.get(kind, len(body)) or kind == frames.GOAWAY and len(body) < _GOAWAY_BYTES_MIN:
            raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"invalid length {len(body)} for frame type {kind}")
        if kind == frames.WINDOW_UPDATE:
            self._on_window_update(stream_id, int.from_bytes(body) & frames.WINDOW_BYTES_MAX)
        elif kind == frames.CONTINUATION:
            self._on_continuation(flags, stream_id, body)
        elif kind == frames.PUSH_PROMISE:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "clients must not send PUSH_PROMISE")
        else:
            self._control_frames.add()
            if kind == frames.SETTINGS:
                self._on_settings(flags, body)
            elif kind == frames.PING and flags & frames.ACK:
                self._on_pong(body)
            elif kind == frames.PING:
                self.writer.write(frame(frames.PING, frames.ACK, 0, body))
            elif kind == frames.RST_STREAM:
                self._on_rst_stream(stream_id)
            elif kind == frames.PRIORITY:
                frames.check_priority(stream_id, body)

    def _on_window_update(self, stream_id: int, more_bytes: int) -> None:
        stream = self._streams.get(stream_id)
        if stream is not None:
            if not more_bytes:
                raise H2StreamError(ErrorCode.PROTOCOL_ERROR)
            self.writer.on_stream_window(stream, more_bytes)
        elif stream_id:
            self._check_was_open(stream_id)
        elif not more_bytes:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "WINDOW_UPDATE with an increment of 0")
        else:
            self.writer.on_window(more_bytes)

    def _on_rst_stream(self, stream_id: int) -> None:
        stream = self._streams.get(stream_id)
        if stream is None:
            self._check_was_open(stream_id)
        else:
            self._lose(stream)

    def _on_settings(self, flags: int, body: bytes) -> None:
        self._has_settings = True
        if len(body) % _SETTING.size or flags & frames.ACK and body:
            raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"invalid length {len(body)} for a SETTINGS frame")
        settings = tuple(_SETTING.iter_unpack(body))
        for name, value in settings:
            if name in _VALID_SETTINGS and value not in _VALID_SETTINGS[name]:
                raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"invalid value {value} for setting {name}")
        if not flags & frames.ACK:
            # Must precede any frame that relies on the new settings.
            self.writer.write(frame(frames.SETTINGS, frames.ACK, 0))
        for name, value in settings:
            if name == frames.INITIAL_WINDOW_SIZE:
                self._on_initial_window_size(value)

    def _on_initial_window_size(self, size_bytes: int) -> None:
        """Apply a new SETTINGS_INITIAL_WINDOW_SIZE, which also adjusts the send windows of open streams."""
        if size_bytes > frames.WINDOW_BYTES_MAX:
            raise H2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, f"initial window size {size_bytes} is too large")
        more_bytes = size_bytes - self._new_window_bytes
        self._new_window_bytes = size_bytes
        for stream in tuple(self._streams.values()):
            self.writer.on_stream_window(stream, more_bytes)
