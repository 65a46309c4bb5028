"""An HTTP/2 stream: one request, its response, and flow control for the request body."""

from collections.abc import Callable
from typing import Final, Protocol

from txvbcast.api.http2.frames import (
    END_HEADERS,
    HEADERS,
    PADDING_BYTES_MAX,
    WINDOW_BYTES,
    ErrorCode,
    H2StreamError,
    frame,
    window_update,
)
from txvbcast.api.http2.writer import FrameWriter, OutStream
from txvbcast.api.listeners.receive_budget import ReceiveBudget

#: A stream's initial receive window. It limits the memory that a stream can use without a reservation from the port's
#: receive budget.
CREDIT_BYTES: Final = 16_384

#: The lowest valid receive window. Until the client has seen our SETTINGS, it may use HTTP/2's larger default window.
_CREDIT_BYTES_MIN: Final = CREDIT_BYTES - WINDOW_BYTES

#: A stream counts as full when this much response data is waiting to be sent.
FULL_BYTES: Final = 1 << 16


class RequestHandler(Protocol):
    """The application's side of a stream, which consumes the request and writes the response."""

    def opened(self) -> None:
        """Handle the opening of the stream. The handler may respond from now on."""

    def received(self, data: bytes, has_ended: bool, /) -> None:
        """Handle request data. ``has_ended`` is true if the request is now complete."""

    def ready(self) -> None:
        """Resume sending, because the send buffer has drained."""

    def lost(self) -> None:
        """Clean up, because the stream was reset or the connection was lost."""

    def stop(self) -> None:
        """End the stream with an error response, because the node is stopping."""

    def drain(self) -> None:
        """End the stream if it would never end by itself, because its client has to move to another node."""


class StreamOwner(Protocol):
    """The connection that a stream belongs to."""

    @property
    def writer(self) -> FrameWriter:
        """The connection's frame writer."""

    @property
    def budget(self) -> ReceiveBudget:
        """The port's memory budget for large, partially received messages."""

    @property
    def stream_count(self) -> int:
        """The number of open streams."""

    def on_end(self, stream: Http2Stream, /) -> None:
        """Close a stream whose response has been sent completely."""

    def reset(self, stream: Http2Stream, code: ErrorCode, /) -> None:
        """Abort ``stream`` with RST_STREAM."""


class Http2Stream(OutStream):
    """A client-initiated stream.

    :ivar has_ended: whether the request is complete.
    :ivar content_bytes: the part of the request's ``content-length`` that has not arrived, or None if it has none.
    """

    __slots__ = (
        "_credit_bytes", "_is_padded", "_owner", "_uses_budget", "_wanted_bytes", "content_bytes", "handler",
        "has_ended",
    )  # fmt: skip

    handler: RequestHandler

    def __init__(self, owner: StreamOwner, stream_id: int, window_bytes: int, content_bytes: int | None) -> None:
        super().__init__(stream_id, window_bytes)
        self._owner = owner
        self._uses_budget = False  # a large message holds or awaits receive budget
        self._wanted_bytes = 0
        self._credit_bytes = CREDIT_BYTES  # the stream's receive window
        self._is_padded = False
        self.has_ended = False
        self.content_bytes = content_bytes

    # --- the response ---

    @property
    def is_full(self) -> bool:
        """Whether the stream's send buffer is full."""
        return self.unsent_bytes >= FULL_BYTES

    def respond(self, headers: bytes, data: bytes, last: bytes) -> None:
        """Send a complete response: headers, data and a final frame.

        :param last: the serialized frame that ends the stream.
        """
        self._owner.writer.respond(self, headers, data, last, self._owner.stream_count == 1)

    def begin(self, headers: bytes) -> None:
        """Send the response's field block in a HEADERS frame."""
        self._owner.writer.write(frame(HEADERS, END_HEADERS, self.stream_id, headers))

    def send(self, data: bytes, last: bytes = b"") -> None:
        """Send response data.

        :param last: if given, a serialized frame that follows the data and ends the stream.
        """
        self._owner.writer.send(self, data, last)

    def on_sent(self) -> None:
        """Close the stream if the response is complete. Otherwise tell the handler that it may send more."""
        if self.last:
            self._owner.on_end(self)
        else:
            self.handler.ready()

    def reset(self, code: ErrorCode) -> None:
        """Abort the stream, and discard its unsent data."""
        self._owner.reset(self, code)

    def begin_call(self, call: Callable[[], None]) -> None:
        """Start ``call`` as :meth:`FrameWriter.begin` does. The stream may have been reset by then."""
        self._owner.writer.begin(call)

    # --- the request ---

    def expect(self, size_bytes: int) -> None:
        """Open the receive window for more request data.

        For a large message, memory is first reserved from the port's receive budget.

        :param size_bytes: the bytes missing from a partially received message, or 0 if there is none.
        """
        if self._uses_budget or self.has_ended:
            return
        if size_bytes > CREDIT_BYTES:
            self._uses_budget = True
            self._wanted_bytes = size_bytes
            if self._owner.budget.enter(self, size_bytes):
                self.on_budget_available()
        elif self._credit_bytes < max(size_bytes, CREDIT_BYTES // 2):
            self._grant(CREDIT_BYTES)

    def consume_window(self, size_bytes: int) -> None:
        """Charge received DATA bytes to the stream's receive window.

        :raises H2StreamError: if the client has exceeded the window.
        """
        self._credit_bytes -= size_bytes
        if self._credit_bytes < _CREDIT_BYTES_MIN:
            raise H2StreamError(ErrorCode.FLOW_CONTROL_ERROR)
        if self._uses_budget:
            self._owner.budget.mark_active(self)

    def refund_padding(self, size_bytes: int) -> None:
        """Return a frame's padding to the receive window, which :meth:`expect` opens only for the message itself.

        The first refund adds room for the padding of the last frame.
        """
        self._credit_bytes += size_bytes
        self._owner.writer.write(
            window_update(self.stream_id, size_bytes + (0 if self._is_padded else PADDING_BYTES_MAX))
        )
        self._is_padded = True

    def count_content(self, size_bytes: int, has_ended: bool) -> None:
        """Count request data towards the request's ``content-length``.

        :raises H2StreamError: if the request is longer or shorter than declared.
        """
        if self.content_bytes is not None:
            self.content_bytes -= size_bytes
            if self.content_bytes < 0 or has_ended and self.content_bytes:
                raise H2StreamError(ErrorCode.PROTOCOL_ERROR)

    def on_budget_available(self) -> None:
        """Open the receive window for the rest of a large message, now that memory is reserved for it."""
        self._grant(self._wanted_bytes)

    def on_stalled(self) -> None:
        """Reset the stream, because its client has stalled while other calls are waiting for memory."""
        self._owner.reset(self, ErrorCode.ENHANCE_YOUR_CALM)

    def release_budget(self) -> None:
        """Release the memory that this stream has reserved for a large message, or cancel a pending reservation."""
        if self._uses_budget:
            self._uses_budget = False
            self._owner.budget.leave(self)

    def _grant(self, size_bytes: int) -> None:
        """Enlarge the receive window to ``size_bytes``, if it is smaller."""
        more_bytes = size_bytes - self._credit_bytes
        if more_bytes > 0:
            self._credit_bytes = size_bytes
            self._owner.writer.write(window_update(self.stream_id, more_bytes))
