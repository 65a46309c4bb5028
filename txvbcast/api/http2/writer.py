"""The output side of an HTTP/2 connection: write coalescing per reactor turn, and send flow control."""

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final

from txvbcast.api.http2.frames import (
    DATA,
    END_HEADERS,
    FRAME_BYTES_MAX,
    HEADERS,
    WINDOW_BYTES,
    WINDOW_BYTES_MAX,
    ErrorCode,
    H2ConnectionError,
    H2StreamError,
    frame,
)
from txvbcast.api.listeners.waiting_input import after_input_of
from txvbcast.runtime.callbacks import WakeLoop
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.runtime.sockets import send

#: The frames of one reactor turn are combined into writes of up to about this size.
GATHERED_BYTES_MAX: Final = 1 << 16

#: While a connection has more unsent response data than this, its new calls are queued.
UNREAD_BYTES_MAX: Final = 32 << 20


class OutStream:
    """The send state of one stream.

    :ivar window_bytes: the stream's send window.
    :ivar unsent_bytes: the total size of the data in ``unsent``.
    :ivar last: the frame that ends the stream after the unsent data, or empty if the response is not complete yet.
    """

    __slots__ = ("last", "stream_id", "unsent", "unsent_bytes", "window_bytes")

    def __init__(self, stream_id: int, window_bytes: int) -> None:
        self.stream_id = stream_id
        self.window_bytes = window_bytes
        self.unsent: deque[memoryview] = deque()
        self.unsent_bytes = 0
        self.last = b""

    def on_sent(self) -> None:
        """Called when all of the stream's buffered data has been sent, including its final frame, if any."""


class FrameWriter:
    """Writes the frames of all streams on one connection.

    :ivar is_full: whether the transport is paused. If so, only frames that are exempt from flow control are sent.
    :ivar is_held: whether queued frames wait for an explicit :meth:`flush`, or until they fill one write.
    :ivar window_bytes: the connection's send window.
    :ivar unsent_bytes: the total unsent data of all streams.
    """

    def __init__(self, transport: Any, turn: EndOfTurnQueue) -> None:
        self._transport = transport
        self._after_input = after_input_of(transport)
        self._turn = turn
        self._gathered: list[bytes] = []
        self._gathered_bytes = 0
        self._ready: dict[OutStream, None] = {}  # streams with unsent data and an open send window
        self._queued_calls: deque[Callable[[], None]] = deque()
        self._pushing = WakeLoop()
        self._starting = WakeLoop()
        self.is_full = False
        self.is_held = False
        self.window_bytes = WINDOW_BYTES
        self.unsent_bytes = 0

    # --- frames ---

    def write(self, data: bytes) -> None:
        """Queue serialized frames for the end of the reactor turn, without applying flow control."""
        if not self._gathered and not self.is_held:
            self._turn.at_end_first(self.flush)
        self._gathered.append(data)
        self._gathered_bytes += len(data)
        if self._gathered_bytes > GATHERED_BYTES_MAX:
            self.flush()  # only a write reveals whether the transport is full

    def flush(self) -> None:
        """Write the queued frames to the socket."""
        self.is_held = False
        gathered, self._gathered, self._gathered_bytes = self._gathered, [], 0
        if gathered:
            send(self._transport, b"".join(gathered))

    # --- streams ---

    def respond(self, stream: OutStream, headers: bytes, data: bytes, last: bytes, is_alone: bool) -> None:
        """Send a complete response: headers, data and a final frame.

        :param last: the serialized frame that ends the stream.
        :param is_alone: whether the connection has no other stream, whose frames could share the write.
        """
        stream_id = stream.stream_id
        if self._try_reserve(stream, len(data)):
            stream.last = last
            response = frame(HEADERS, END_HEADERS, stream_id, headers) + frame(DATA, 0, stream_id, data) + last
            if is_alone and not self._gathered and self._turn.is_idle:  # this saves a timer, and overtakes nothing
                send(self._transport, response)
            else:
                self.write(response)
            stream.on_sent()
            return
        self.write(frame(HEADERS, END_HEADERS, stream_id, headers))
        self.send(stream, data, last)

    def send(self, stream: OutStream, data: bytes, last: bytes = b"") -> None:
        """Send data as flow control allows.

        :param last: if given, a serialized frame that follows the data and ends the stream.
        """
        if data and not last and self._try_reserve(stream, len(data)):
            self.write(frame(DATA, 0, stream.stream_id, data))
            return
        stream.last = last
        if data:
            stream.unsent.append(memoryview(data))
            stream.unsent_bytes += len(data)
            self.unsent_bytes += len(data)
        if not stream.unsent:
            self._on_sent(stream)
        elif stream.window_bytes > 0:
            self._ready[stream] = None
            self._push()

    def _try_reserve(self, stream: OutStream, size: int) -> bool:
        """Return whether ``size`` bytes can be sent now in one frame, and if so, charge them to both send windows."""
        if self.is_full or stream.unsent or size > min(self.window_bytes, stream.window_bytes, FRAME_BYTES_MAX):
            return False
        self.window_bytes -= size
        stream.window_bytes -= size
        return True

    def drop(self, stream: OutStream) -> None:
        """Discard the unsent data of a stream that was reset or lost."""
        self._ready.pop(stream, None)
        self.unsent_bytes -= stream.unsent_bytes
        stream.unsent.clear()
        stream.unsent_bytes = 0
        self._start_queued_calls()

    def _push(self) -> None:
        """Send pending data round-robin, one frame per stream, as far as the windows and the transport allow."""
        self._pushing.run(self._push_frames())

    def _push_frames(self) -> Iterator[Callable[[], None]]:
        while self._ready and self.window_bytes > 0 and not self.is_full:
            stream = next(iter(self._ready))
            del self._ready[stream]
            self._push_frame(stream)
            if not stream.unsent:
                yield partial(self._on_sent, stream)
            elif stream.window_bytes > 0:
                self._ready[stream] = None

    def _push_frame(self, stream: OutStream) -> None:
        chunk = stream.unsent.popleft()
        size = min(len(chunk), self.window_bytes, stream.window_bytes, FRAME_BYTES_MAX)
        if size < len(chunk):
            stream.unsent.appendleft(chunk[size:])
        stream.unsent_bytes -= size
        stream.window_bytes -= size
        self.unsent_bytes -= size
        self.window_bytes -= size
        self.write(frame(DATA, 0, stream.stream_id, chunk[:size]))

    def _on_sent(self, stream: OutStream) -> None:
        if stream.last:
            self.write(stream.last)
        stream.on_sent()

    # --- flow control ---

    def on_window(self, more_bytes: int) -> None:
        """Enlarge the connection's send window.

        :raises H2ConnectionError: if the window overflows.
        """
        self.window_bytes += more_bytes
        if self.window_bytes > WINDOW_BYTES_MAX:
            raise H2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, "connection flow-control window overflowed")
        self._resume()

    def on_stream_window(self, stream: OutStream, more_bytes: int) -> None:
        """Adjust a stream's send window. The change can be negative if it comes from SETTINGS.

        :raises H2StreamError: if the window overflows.
        """
        stream.window_bytes += more_bytes
        if stream.window_bytes > WINDOW_BYTES_MAX:
            raise H2StreamError(ErrorCode.FLOW_CONTROL_ERROR)
        if stream.unsent and stream.window_bytes > 0:
            self._ready[stream] = None
            self._resume()
        else:
            self._ready.pop(stream, None)

    def on_writable(self) -> None:
        """Resume sending, because the transport has drained."""
        self.is_full = False
        self._resume()

    # --- calls ---

    def begin(self, call: Callable[[], None]) -> None:
        """Start ``call`` once the waiting input has been read, and the client has read enough earlier responses."""
        self._after_input(partial(self._start_or_queue, call))

    def _start_or_queue(self, call: Callable[[], None]) -> None:
        if self.unsent_bytes > UNREAD_BYTES_MAX:
            self._queued_calls.append(call)
        else:
            call()

    def _resume(self) -> None:
        if self._ready:
            self._push()
        if self._queued_calls:
            self._start_queued_calls()

    def _start_queued_calls(self) -> None:
        self._starting.run(self._startable_calls())

    def _startable_calls(self) -> Iterator[Callable[[], None]]:
        while self._queued_calls and self.unsent_bytes <= UNREAD_BYTES_MAX:
            yield self._queued_calls.popleft()
