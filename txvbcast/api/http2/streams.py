"""One stream of HTTP/2: a request, its answer, and what the client may send of it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from txvbcast.api.http2.frames import END_HEADERS, HEADERS, WINDOW_BYTES, ErrorCode, H2StreamError, frame, window_update
from txvbcast.api.http2.writer import FrameWriter, OutStream
from txvbcast.api.listeners.receive_budget import ReceiveBudget

#: What a client may send of a request without being asked for more.  So many streams of one client hold so much.
CREDIT_BYTES: Final = 16_384

#: A client may have sent more before it heard of that: as much as HTTP/2 lets it.
_CREDIT_BYTES_MIN: Final = CREDIT_BYTES - WINDOW_BYTES

#: A stream is full when its client leaves so much unread.
FULL_BYTES: Final = 1 << 16


class RequestHandler(Protocol):
    """Takes in a request, and answers on its stream."""

    def opened(self) -> None:
        """The stream stands: from here on it can be answered."""

    def received(self, data: bytes, has_ended: bool, /) -> None:
        """More of the request has come, and perhaps all."""

    def ready(self) -> None:
        """All that was sent has left."""

    def lost(self) -> None:
        """The client has given up, or is gone."""

    def stop(self) -> None:
        """The node stops: tell the client, and end the stream."""


class StreamOwner(Protocol):
    """The connection of a stream."""

    @property
    def outflow(self) -> FrameWriter:
        """Sends what its streams say."""

    @property
    def room(self) -> ReceiveBudget:
        """For large messages of which only a part has come."""

    def on_end(self, stream: Http2Stream, /) -> None:
        """All has been said on ``stream``."""

    def reset(self, stream: Http2Stream, reason: ErrorCode, /) -> None:
        """Break ``stream`` off."""


class Http2Stream(OutStream):
    """A stream that a client has opened.

    :ivar has_ended: the request is complete.
    """

    __slots__ = ("_credit_bytes", "_is_guest", "_owner", "_wanted_bytes", "has_ended", "receiver")

    receiver: RequestHandler

    def __init__(self, owner: StreamOwner, stream_id: int, window_bytes: int) -> None:
        super().__init__(stream_id, window_bytes)
        self._owner = owner
        self._is_guest = False  # a large message has room, or waits for it
        self._wanted_bytes = 0
        self._credit_bytes = CREDIT_BYTES  # the client may send so much more
        self.has_ended = False

    # --- the answer ---

    @property
    def is_full(self) -> bool:
        """The client leaves too much unread."""
        return self.unsent_bytes >= FULL_BYTES

    def answer(self, head: bytes, data: bytes, last: bytes) -> None:
        """Send a whole answer: the block of its head, its data, and the frame that ends the stream."""
        self._owner.outflow.answer(self, head, data, last)

    def begin(self, head: bytes) -> None:
        """Send the block of an answer's head."""
        self._owner.outflow.write(frame(HEADERS, END_HEADERS, self.stream_id, head))

    def send(self, data: bytes, last: bytes = b"") -> None:
        """Send data, and the frame that ends the stream if all is said."""
        self._owner.outflow.send(self, data, last)

    def on_sent(self) -> None:
        """The outflow's word that nothing waits any more."""
        if self.last:
            self._owner.on_end(self)
        else:
            self.receiver.ready()

    def begin_call(self, call: Callable[[], None]) -> None:
        """Answer a request now, or when the client has read more of what it has asked before."""
        self._owner.outflow.begin(call)

    # --- the request ---

    def want(self, size_bytes: int) -> None:
        """Let the client go on: ``size_bytes`` are missing of a message that has begun, or 0 if none has."""
        if self._is_guest or self.has_ended:
            return
        if size_bytes > CREDIT_BYTES:
            self._is_guest = True
            self._wanted_bytes = size_bytes
            if self._owner.room.enter(self, size_bytes):
                self.on_budget_available()
        elif self._credit_bytes < max(size_bytes, CREDIT_BYTES // 2):
            self._grant(CREDIT_BYTES)

    def came(self, size_bytes: int) -> None:
        """The client has sent so much.

        :raises H2StreamError: more than it may.
        """
        self._credit_bytes -= size_bytes
        if self._credit_bytes < _CREDIT_BYTES_MIN:
            raise H2StreamError(ErrorCode.FLOW_CONTROL_ERROR)
        if self._is_guest:
            self._owner.room.heard(self)

    def on_budget_available(self) -> None:
        """The room's word that the rest of a large message may come."""
        self._grant(self._wanted_bytes)

    def on_stalled(self) -> None:
        """The room's word that others wait for the place of a message that does not come."""
        self._owner.reset(self, ErrorCode.ENHANCE_YOUR_CALM)

    def leave_room(self) -> None:
        """No large message is coming any more."""
        if self._is_guest:
            self._is_guest = False
            self._owner.room.leave(self)

    def _grant(self, size_bytes: int) -> None:
        """Let the client send so much from here on."""
        more_bytes = size_bytes - self._credit_bytes
        if more_bytes > 0:
            self._credit_bytes = size_bytes
            self._owner.outflow.write(window_update(self.stream_id, more_bytes))
