"""Requests on streams of HTTP/2 that are not gRPC's."""

from __future__ import annotations

from txvbcast.api.grpc.gateway import Gateway, PendingResponse, WebRequest, too_long
from txvbcast.api.http2.frames import DATA, END_STREAM, frame
from txvbcast.api.http2.headers import RequestHeaders, block_of
from txvbcast.api.http2.streams import Http2Stream


class WebStream:
    """Takes in a whole request, and has it answered: provides :class:`.Receiver` and :class:`.WebAnswer`.

    :param body_bytes_max: of the request.
    """

    def __init__(self, head: RequestHeaders, stream: Http2Stream, gateway: Gateway, body_bytes_max: int) -> None:
        self._head = head
        self._stream = stream
        self._gateway = gateway
        self._body = bytearray()
        self._body_bytes_max = body_bytes_max
        self._ongoing: PendingResponse | None = None

    # --- the request ---

    def opened(self) -> None:
        """The stream stands: nothing is answered before the request is complete."""

    def received(self, data: bytes, has_ended: bool) -> None:
        """More of the request has come, and perhaps all."""
        self._body += data
        if len(self._body) > self._body_bytes_max:
            self.answer(*too_long(len(self._body), self._body_bytes_max))
        elif has_ended:
            self._stream.begin_call(self._begin)
        else:
            self._stream.want(self._expected_bytes() - len(self._body))

    def _expected_bytes(self) -> int:
        """How long the body is, or may be if the client does not say."""
        length = self._head.fields.get("content-length", "")
        return min(int(length), self._body_bytes_max + 1) if length.isdecimal() else self._body_bytes_max + 1

    def _begin(self) -> None:
        self._stream.leave_room()
        head = self._head
        path = head.path.partition("?")[0]
        caller = head.caller
        request = WebRequest(
            head.verb, path, head.host, head.fields, caller.peer, head.timeout, bytes(self._body), caller.auth
        )
        self._ongoing = self._gateway.serve(request, self)

    # --- the answer ---

    @property
    def is_full(self) -> bool:
        """The client leaves too much unread."""
        return self._stream.is_full

    def answer(self, status: int, content_type: str, body: bytes) -> None:
        """Answer."""
        head = block_of([*_fields(status, content_type), ("content-length", str(len(body)))])
        self._stream.answer(head, body, self._last())

    def begin(self, status: int, content_type: str) -> None:
        """Begin an answer in pieces."""
        self._stream.begin(block_of(_fields(status, content_type)))

    def send(self, data: bytes) -> None:
        """Send a piece."""
        self._stream.send(data)

    def end(self) -> None:
        """There are no more pieces."""
        self._stream.send(b"", self._last())

    def _last(self) -> bytes:
        return frame(DATA, END_STREAM, self._stream.stream_id)

    # --- what becomes of it ---

    def ready(self) -> None:
        """All that was sent has left."""
        if self._ongoing is not None:
            self._ongoing.ready()

    def lost(self) -> None:
        """The client has given up, or is gone."""
        if self._ongoing is not None:
            self._ongoing.lost()

    def stop(self) -> None:
        """The node stops."""
        if self._ongoing is not None:
            self._ongoing.stop()


def _fields(status: int, content_type: str) -> list[tuple[str, str]]:
    return [(":status", str(int(status))), ("content-type", content_type)]
