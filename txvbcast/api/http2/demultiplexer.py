"""The streams of one connection of HTTP/2: whose frame is whose, and what a client may not do."""

from __future__ import annotations

import struct
from collections.abc import Callable
from typing import Final

from txvbcast.api.http2 import frames
from txvbcast.api.http2.flood_limits import ControlFrameLimiter
from txvbcast.api.http2.frames import ErrorCode, H2ConnectionError, H2StreamError, frame
from txvbcast.api.http2.headers import HEAD_BYTES_MAX, HeaderDecoder, RequestHeaders
from txvbcast.api.http2.streams import CREDIT_BYTES, Http2Stream, RequestHandler
from txvbcast.api.http2.writer import FrameWriter
from txvbcast.api.listeners.receive_budget import ReceiveBudget
from txvbcast.runtime.clock import Clock

_SETTING: Final = struct.Struct(">HI")

#: The length of the body, for types of frames that have but one.
_FIXED_BYTES: Final = {frames.PRIORITY: 5, frames.RST_STREAM: 4, frames.PING: 8, frames.WINDOW_UPDATE: 4}

#: Types of frames that are about the connection, and those that are about a stream; WINDOW_UPDATE is about either.
_OF_CONNECTION: Final = frozenset({frames.SETTINGS, frames.PING, frames.GOAWAY})
_OF_STREAM: Final = frozenset(
    {frames.DATA, frames.HEADERS, frames.PRIORITY, frames.RST_STREAM, frames.PUSH_PROMISE, frames.CONTINUATION}
)


class Demultiplexer:
    """Takes frames, and has each request answered by the :class:`RequestHandler` that ``open`` finds.

    :param streams_max: that may be open.
    :param on_busy: told whenever the first stream opens, and when the last one is over.
    :ivar last_id: of the last stream that was opened.
    """

    def __init__(
        self,
        heads: HeaderDecoder,
        outflow: FrameWriter,
        room: ReceiveBudget,
        clock: Clock,
        streams_max: int,
        open: Callable[[RequestHeaders, Http2Stream], RequestHandler],
        on_busy: Callable[[bool], None],
    ) -> None:
        self.outflow = outflow
        self.room = room
        self.last_id = 0
        self._heads = heads
        self._overhead = ControlFrameLimiter(clock)
        self._streams_max = streams_max
        self._open = open
        self._on_busy = on_busy
        self._streams: dict[int, Http2Stream] = {}
        self._is_greeted = False  # the client's settings have come
        self._block: tuple[int, int, bytes] | None = None  # header fields to be continued: stream, flags, bytes
        self._credit_bytes = frames.WINDOW_BYTES  # the client may send so much more, on all streams together
        self._new_window_bytes = frames.WINDOW_BYTES  # what the client takes on a new stream

    def greet(self) -> None:
        """Say what holds for this connection."""
        self.outflow.write(
            frames.settings(
                {
                    frames.MAX_CONCURRENT_STREAMS: self._streams_max,
                    frames.INITIAL_WINDOW_SIZE: CREDIT_BYTES,
                    frames.MAX_HEADER_LIST_SIZE: HEAD_BYTES_MAX,
                }
            )
        )
        self._grant()

    # --- streams that end ---

    def on_end(self, stream: Http2Stream) -> None:
        """All has been said on ``stream``."""
        self._overhead.count = 0.0
        if not stream.has_ended:  # the client need not go on
            self.outflow.write(frames.rst_stream(stream.stream_id, ErrorCode.NO_ERROR))
        self._remove(stream)

    def reset(self, stream: Http2Stream, reason: ErrorCode) -> None:
        """Break ``stream`` off."""
        self.outflow.write(frames.rst_stream(stream.stream_id, reason))
        self._lose(stream)

    def stop(self) -> None:
        """The node stops: tell all clients."""
        for stream in tuple(self._streams.values()):
            stream.receiver.stop()

    def lose_all(self) -> None:
        """The connection is over."""
        for stream in tuple(self._streams.values()):
            self._lose(stream)

    def _lose(self, stream: Http2Stream) -> None:
        self._remove(stream)
        self.outflow.drop(stream)
        stream.receiver.lost()

    def _remove(self, stream: Http2Stream) -> None:
        del self._streams[stream.stream_id]
        stream.leave_room()
        if not self._streams:
            self._on_busy(False)

    # --- frames ---

    def on_frame(self, kind: int, flags: int, stream_id: int, body: bytes) -> None:
        """Take in a frame.

        :raises H2ConnectionError: the client has broken the protocol so that the connection has to end.
        """
        if self._block is not None and kind != frames.CONTINUATION:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "header fields are not continued")
        try:
            if kind == frames.DATA and stream_id:
                self._on_data(flags, stream_id, body)
            elif kind == frames.HEADERS and stream_id and self._is_greeted:
                self._on_headers(flags, stream_id, body)
            else:
                self._on_other(kind, flags, stream_id, body)
        except H2StreamError as fault:
            self._on_fault(stream_id, fault.reason)

    def _on_fault(self, stream_id: int, reason: ErrorCode) -> None:
        if not stream_id:
            raise H2ConnectionError(reason, "a frame breaks the protocol for a stream that it does not name")
        self._overhead.add()
        stream = self._streams.get(stream_id)
        if stream is None:
            self.outflow.write(frames.rst_stream(stream_id, reason))
        else:
            self.reset(stream, reason)

    def _on_data(self, flags: int, stream_id: int, body: bytes) -> None:
        self._credit_bytes -= len(body)
        if self._credit_bytes < frames.WINDOW_BYTES_MAX // 2:
            self._grant()
        stream = self._streams.get(stream_id)
        if stream is None:
            self._check_was_open(stream_id)
            return
        stream.came(len(body))
        if stream.has_ended:
            raise H2StreamError(ErrorCode.STREAM_CLOSED)
        has_ended = flags & frames.END_STREAM != 0
        if not body and not has_ended:
            self._overhead.add()
        stream.has_ended = has_ended
        stream.receiver.received(frames.unpadded(flags, body) if flags & frames.PADDED else body, has_ended)

    def _check_was_open(self, stream_id: int) -> None:
        """What comes for a stream that is over was on its way; for one that never was, it breaks the protocol."""
        self._overhead.add()
        if stream_id > self.last_id or stream_id % 2 == 0:
            raise H2ConnectionError(
                ErrorCode.PROTOCOL_ERROR, f"a frame came for stream {stream_id}, which was never opened"
            )

    def _grant(self) -> None:
        """Let the client send on: each stream has a bound of its own."""
        self.outflow.write(frames.window_update(0, frames.WINDOW_BYTES_MAX - self._credit_bytes))
        self._credit_bytes = frames.WINDOW_BYTES_MAX

    # --- header fields ---

    def _on_headers(self, flags: int, stream_id: int, body: bytes) -> None:
        block = frames.header_block(flags, body)
        if flags & frames.END_HEADERS:
            self._on_block(stream_id, flags, block)
        else:
            self._block = stream_id, flags, block

    def _on_continuation(self, flags: int, stream_id: int, body: bytes) -> None:
        if self._block is None or self._block[0] != stream_id:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "header fields are continued that have not begun")
        _, first_flags, block = self._block
        block += body
        if len(block) > HEAD_BYTES_MAX:
            raise H2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, f"header fields have more than {HEAD_BYTES_MAX} bytes")
        self._overhead.add()
        if flags & frames.END_HEADERS:
            self._block = None
            self._on_block(stream_id, first_flags, block)
        else:
            self._block = stream_id, first_flags, block

    def _on_block(self, stream_id: int, flags: int, block: bytes) -> None:
        has_ended = flags & frames.END_STREAM != 0
        if stream_id <= self.last_id:
            self._heads.decode(block)  # those behind it rest on it
            self._on_trailers(stream_id, has_ended)
            return
        if stream_id % 2 == 0:
            raise H2ConnectionError(
                ErrorCode.PROTOCOL_ERROR, f"a client opens streams with odd numbers, not {stream_id}"
            )
        self.last_id = stream_id
        head = self._heads.read(block)
        if len(self._streams) >= self._streams_max:
            raise H2StreamError(ErrorCode.REFUSED_STREAM)
        stream = Http2Stream(self, stream_id, self._new_window_bytes)
        if not self._streams:
            self._on_busy(True)
        self._streams[stream_id] = stream
        stream.has_ended = has_ended
        stream.receiver = self._open(head, stream)
        stream.receiver.opened()
        if has_ended:
            stream.receiver.received(b"", True)

    def _on_trailers(self, stream_id: int, has_ended: bool) -> None:
        stream = self._streams.get(stream_id)
        if stream is None:
            self._check_was_open(stream_id)
        elif not has_ended or stream.has_ended:
            raise H2StreamError(ErrorCode.PROTOCOL_ERROR)
        else:
            stream.has_ended = True
            stream.receiver.received(b"", True)

    # --- the others ---

    def _on_other(self, kind: int, flags: int, stream_id: int, body: bytes) -> None:
        """Any frame but those that make up requests."""
        if not self._is_greeted and kind != frames.SETTINGS:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "the first frame is not SETTINGS")
        if kind in _OF_CONNECTION and stream_id or kind in _OF_STREAM and not stream_id:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, f"a frame of type {kind} came for stream {stream_id}")
        if len(body) != _FIXED_BYTES.get(kind, len(body)):
            raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"a frame of type {kind} has {len(body)} bytes")
        if kind == frames.WINDOW_UPDATE:
            self._on_window_update(stream_id, int.from_bytes(body) & frames.WINDOW_BYTES_MAX)
        elif kind == frames.CONTINUATION:
            self._on_continuation(flags, stream_id, body)
        elif kind == frames.PUSH_PROMISE:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "a client cannot push")
        else:
            self._overhead.add()
            if kind == frames.SETTINGS:
                self._on_settings(flags, body)
            elif kind == frames.PING and not flags & frames.ACK:
                self.outflow.write(frame(frames.PING, frames.ACK, 0, body))
            elif kind == frames.RST_STREAM:
                self._on_rst_stream(stream_id)

    def _on_window_update(self, stream_id: int, more_bytes: int) -> None:
        stream = self._streams.get(stream_id)
        if stream is not None:
            if not more_bytes:
                raise H2StreamError(ErrorCode.PROTOCOL_ERROR)
            self.outflow.on_stream_window(stream, more_bytes)
        elif stream_id:
            self._check_was_open(stream_id)
        elif not more_bytes:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "a window grows by nothing")
        else:
            self.outflow.on_window(more_bytes)

    def _on_rst_stream(self, stream_id: int) -> None:
        stream = self._streams.get(stream_id)
        if stream is None:
            self._check_was_open(stream_id)
        else:
            self._lose(stream)

    def _on_settings(self, flags: int, body: bytes) -> None:
        self._is_greeted = True
        if len(body) % _SETTING.size or flags & frames.ACK and body:
            raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, f"a frame of SETTINGS has {len(body)} bytes")
        if not flags & frames.ACK:
            self.outflow.write(frame(frames.SETTINGS, frames.ACK, 0))  # before anything that rests on them
        for name, value in _SETTING.iter_unpack(body):
            if name == frames.INITIAL_WINDOW_SIZE:
                self._on_new_windows(value)

    def _on_new_windows(self, size_bytes: int) -> None:
        """The client takes another amount on each stream, also on those that are open."""
        if size_bytes > frames.WINDOW_BYTES_MAX:
            raise H2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, f"no window can have {size_bytes} bytes")
        more_bytes = size_bytes - self._new_window_bytes
        self._new_window_bytes = size_bytes
        for stream in tuple(self._streams.values()):
            self.outflow.on_stream_window(stream, more_bytes)
