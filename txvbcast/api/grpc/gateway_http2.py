"""The JSON gateway over HTTP/2."""

from txvbcast.api.grpc.calls import Admit
from txvbcast.api.grpc.gateway import Gateway, PendingResponse, WebRequest, too_long
from txvbcast.api.http2.frames import DATA, END_STREAM, frame
from txvbcast.api.http2.headers import RequestHeaders, block_of
from txvbcast.api.http2.streams import Http2Stream


class WebStream:
    """An HTTP/2 stream that buffers a whole request and passes it to the gateway.

    Implements :class:`~txvbcast.api.http2.streams.RequestHandler` and :class:`~.gateway.WebResponse`.

    :param body_bytes_max: the maximum size of the request body.
    """

    def __init__(
        self, headers: RequestHeaders, stream: Http2Stream, gateway: Gateway, body_bytes_max: int, admit: Admit
    ) -> None:
        self._admit = admit
        self._headers = headers
        self._stream = stream
        self._gateway = gateway
        self._body = bytearray()
        self._body_bytes_max = body_bytes_max
        self._pending: PendingResponse | None = None
        self._is_draining = False
        self._is_lost = False

    # --- the request ---

    def opened(self) -> None:
        """Do nothing until the request is complete."""

    def received(self, data: bytes, has_ended: bool) -> None:
        """Buffer request data, and start the call once the request is complete."""
        self._body += data
        if len(self._body) > self._body_bytes_max:
            self.respond(*too_long(max(len(self._body), self._declared_bytes()), self._body_bytes_max))
        elif has_ended:
            self._stream.begin_call(self._begin)
        else:
            self._stream.expect(min(self._declared_bytes(), self._body_bytes_max + 1) - len(self._body))

    def _declared_bytes(self) -> int:
        """Return the request's Content-Length, or the size limit plus one if it has none."""
        length = self._headers.content_bytes
        return self._body_bytes_max + 1 if length is None else length

    def _begin(self) -> None:
        if self._is_lost:
            return
        self._stream.release_budget()
        headers = self._headers
        path, _, query = headers.path.partition("?")
        caller = headers.caller
        request = WebRequest(
            headers.verb,
            path,
            headers.host,
            headers.fields,
            caller.peer,
            headers.timeout,
            bytes(self._body),
            caller.auth,
            query,
            self._admit,
        )
        self._pending = self._gateway.serve(request, self)
        if self._is_draining:
            self.drain()

    # --- the response ---

    @property
    def is_full(self) -> bool:
        """Whether the send buffer is full."""
        return self._stream.is_full

    def respond(self, status: int, content_type: str, body: bytes) -> None:
        """Send a complete response."""
        headers = block_of([*_fields(status, content_type), ("content-length", str(len(body)))])
        self._stream.respond(headers, b"" if self._headers.verb == "HEAD" else body, self._last())

    def begin(self, status: int, content_type: str) -> None:
        """Start a streamed response by sending its headers."""
        self._stream.begin(block_of(_fields(status, content_type)))

    def send(self, data: bytes) -> None:
        """Send a chunk of a streamed response."""
        self._stream.send(data)

    def send_piece(self, piece: bytes, left_bytes: int) -> None:
        """Send a piece of a line. HTTP/2's frames do not delimit messages."""
        self._stream.send(piece)

    def end(self) -> None:
        """Finish a streamed response."""
        self._stream.send(b"", self._last())

    def abort(self) -> None:
        """Reset the stream."""
        self._stream.on_stalled()

    def _last(self) -> bytes:
        return frame(DATA, END_STREAM, self._stream.stream_id)

    # --- stream events ---

    def ready(self) -> None:
        """Resume the call, because the send buffer has drained."""
        if self._pending is not None:
            self._pending.ready()

    def lost(self) -> None:
        """Cancel the call, because the client has reset the stream or disconnected."""
        self._is_lost = True
        if self._pending is not None:
            self._pending.lost()

    def stop(self) -> None:
        """End the call with an error, because the node is stopping."""
        if self._pending is not None:
            self._pending.stop()

    def drain(self) -> None:
        """End the call if it would never end by itself, now or as soon as its request is complete."""
        self._is_draining = True
        if self._pending is not None:
            self._pending.drain()


def _fields(status: int, content_type: str) -> list[tuple[str, str]]:
    return [(":status", str(int(status))), ("content-type", content_type)]
