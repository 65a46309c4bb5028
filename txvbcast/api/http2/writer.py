"""What leaves on a connection of HTTP/2: gathered in each turn, and never more than the client has windows for."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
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
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.runtime.sockets import send

#: Frames of one turn are written together up to about so many bytes.
GATHERED_BYTES_MAX: Final = 1 << 16

#: While so much waits for a client that does not read, no further call of its connection is begun.
UNREAD_BYTES_MAX: Final = 32 << 20


class OutStream:
    """What waits to leave on one stream.

    :ivar window_bytes: the client takes so much more.
    :ivar unsent_bytes: in all of ``unsent``.
    :ivar last: the frame behind all that, which ends the stream; empty: there may be more to say.
    """

    __slots__ = ("last", "stream_id", "unsent", "unsent_bytes", "window_bytes")

    def __init__(self, stream_id: int, window_bytes: int) -> None:
        self.stream_id = stream_id
        self.window_bytes = window_bytes
        self.unsent: deque[memoryview] = deque()
        self.unsent_bytes = 0
        self.last = b""

    def on_sent(self) -> None:
        """All that waited has left, and ``last`` too if there is one."""


class FrameWriter:
    """All streams of a connection.

    :ivar is_full: the client does not read: nothing leaves but what is not counted by windows.
    :ivar window_bytes: the client takes so much more, on all streams together.
    :ivar unsent_bytes: what waits, on all streams together.
    """

    def __init__(self, transport: Any, turn: EndOfTurnQueue) -> None:
        self._transport = transport
        self._turn = turn
        self._gathered: list[bytes] = []
        self._gathered_bytes = 0
        self._ready: dict[OutStream, None] = {}  # something waits there, and their own windows are open
        self._held: deque[Callable[[], None]] = deque()
        self.is_full = False
        self.window_bytes = WINDOW_BYTES
        self.unsent_bytes = 0

    # --- frames ---

    def write(self, data: bytes) -> None:
        """Send whole frames, which no window counts, before the turn is over."""
        if not self._gathered:
            self._turn.at_end_first(self.flush)
        self._gathered.append(data)
        self._gathered_bytes += len(data)
        if self._gathered_bytes > GATHERED_BYTES_MAX:
            self.flush()  # whether the client reads is known only then

    def flush(self) -> None:
        """Hand to the socket what has gathered in this turn."""
        gathered, self._gathered, self._gathered_bytes = self._gathered, [], 0
        if gathered:
            send(self._transport, b"".join(gathered))

    # --- streams ---

    def answer(self, stream: OutStream, head: bytes, data: bytes, last: bytes) -> None:
        """Send a whole answer: the block of its head, its data, and the frame that ends it."""
        stream_id = stream.stream_id
        if self._takes_at_once(stream, len(data)):
            stream.last = last
            self.write(frame(HEADERS, END_HEADERS, stream_id, head) + frame(DATA, 0, stream_id, data) + last)
            stream.on_sent()
            return
        self.write(frame(HEADERS, END_HEADERS, stream_id, head))
        self.send(stream, data, last)

    def send(self, stream: OutStream, data: bytes, last: bytes = b"") -> None:
        """Send data, and the frame that ends the stream, as soon as the client takes them."""
        if data and not last and self._takes_at_once(stream, len(data)):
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

    def _takes_at_once(self, stream: OutStream, size: int) -> bool:
        """Whether so much may leave as one frame now; if so, the windows have counted it."""
        if self.is_full or stream.unsent or size > min(self.window_bytes, stream.window_bytes, FRAME_BYTES_MAX):
            return False
        self.window_bytes -= size
        stream.window_bytes -= size
        return True

    def drop(self, stream: OutStream) -> None:
        """Nobody listens on this stream any more."""
        self._ready.pop(stream, None)
        self.unsent_bytes -= stream.unsent_bytes
        stream.unsent.clear()
        stream.unsent_bytes = 0
        self._begin_held()

    def _push(self) -> None:
        """Send what waits: a frame of each stream in turn, as far as windows and client allow."""
        while self._ready and self.window_bytes > 0 and not self.is_full:
            stream = next(iter(self._ready))
            del self._ready[stream]
            self._push_frame(stream)
            if not stream.unsent:
                self._on_sent(stream)
            elif stream.window_bytes > 0:
                self._ready[stream] = None

    def _push_frame(self, stream: OutStream) -> None:
        piece = stream.unsent.popleft()
        size = min(len(piece), self.window_bytes, stream.window_bytes, FRAME_BYTES_MAX)
        if size < len(piece):
            stream.unsent.appendleft(piece[size:])
        stream.unsent_bytes -= size
        stream.window_bytes -= size
        self.unsent_bytes -= size
        self.window_bytes -= size
        self.write(frame(DATA, 0, stream.stream_id, piece[:size]))

    def _on_sent(self, stream: OutStream) -> None:
        if stream.last:
            self.write(stream.last)
        stream.on_sent()

    # --- what the client says of itself ---

    def on_window(self, more_bytes: int) -> None:
        """The client takes more, on all streams together.

        :raises H2ConnectionError: that is more than there is.
        """
        self.window_bytes += more_bytes
        if self.window_bytes > WINDOW_BYTES_MAX:
            raise H2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, "the window of the connection has grown too large")
        self._go_on()

    def on_stream_window(self, stream: OutStream, more_bytes: int) -> None:
        """The client takes more (or, by its settings, less) on one stream.

        :raises H2StreamError: that is more than there is.
        """
        stream.window_bytes += more_bytes
        if stream.window_bytes > WINDOW_BYTES_MAX:
            raise H2StreamError(ErrorCode.FLOW_CONTROL_ERROR)
        if stream.unsent and stream.window_bytes > 0:
            self._ready[stream] = None
            self._go_on()

    def on_budget_available(self) -> None:
        """The client reads again."""
        self.is_full = False
        self._go_on()

    # --- calls ---

    def begin(self, call: Callable[[], None]) -> None:
        """Begin a call of this client: now, or when it has read more of the answers that it has."""
        if self.unsent_bytes > UNREAD_BYTES_MAX:
            self._held.append(call)
        else:
            call()

    def _go_on(self) -> None:
        self._push()
        self._begin_held()

    def _begin_held(self) -> None:
        while self._held and self.unsent_bytes <= UNREAD_BYTES_MAX:
            self._held.popleft()()
