"""The JSON gateway over HTTP/1.1, using ``twisted.web``."""

from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import Any, override

from twisted.internet.interfaces import IPushProducer
from twisted.python.failure import Failure
from twisted.web.resource import Resource
from twisted.web.server import Site
from zope.interface import implementer

from txvbcast.api.grpc.calls import Method
from txvbcast.api.grpc.gateway import Gateway, PendingResponse, WebRequest, too_long
from txvbcast.api.grpc.gateway_websocket import WebSocket, is_upgrade
from txvbcast.api.listeners.http_channel import REQUEST_S, ApiChannel, ConnectionLimiter, LimitedConnection
from txvbcast.api.listeners.http_request import BoundedRequest
from txvbcast.api.listeners.receive_budget import ReceiveBudget
from txvbcast.api.listeners.waiting_input import after_input_of


class JsonRequest(BoundedRequest):
    """An HTTP/1.1 request to the gateway. An :class:`Http1Response` writes its response."""

    _response: Http1Response | None = None

    def too_large(self) -> tuple[bytes, bytes]:
        """Return the content type and body of the error response to an oversized request body."""
        _, content_type, body = too_long(self.received_bytes, self.bytes_max)
        return content_type.encode(), body

    @override
    def process(self) -> None:
        """Pass the completely received request to the gateway."""
        if self.is_cut_off:
            return
        self._response = Http1Response(self)
        if self.is_too_large:
            self._response.respond(*too_long(self.received_bytes, self.bytes_max))
        else:
            channel: Any = self.channel
            self._response.serve(channel.site.gateway)

    @override
    def connectionLost(self, reason: Failure) -> None:
        """Cancel the call, because the client has disconnected."""
        super().connectionLost(reason)  # type: ignore[no-untyped-call]
        if self._response is not None:
            self._response.lost()

    def stop(self) -> None:
        """End the call with an error, because the node is stopping."""
        if self._response is not None:
            self._response.stop()


@implementer(IPushProducer)
class Http1Response:
    """Writes an HTTP/1.1 response. Implements :class:`~txvbcast.api.grpc.gateway.WebResponse`.

    For a streamed response, it registers as a push producer to learn when the client stops reading.
    """

    def __init__(self, request: Any) -> None:
        self._request = request
        self._pending: PendingResponse | None = None
        self._is_mid_chunk = False
        self.is_full = False

    def serve(self, gateway: Gateway) -> None:
        """Pass the request to ``gateway``, which writes its response to this object."""
        request = self._request
        fields = {
            name.decode("latin-1").lower(): values[-1].decode("latin-1")
            for name, values in request.requestHeaders.getAllRawHeaders()
        }
        peer = request.getClientAddress()
        received = WebRequest(
            verb=request.method.decode("latin-1"),
            path=request.path.decode("latin-1"),
            host=fields.get("host", ""),
            fields=fields,
            peer=f"{peer.host}:{peer.port}",
            timeout=fields.get("grpc-timeout", ""),
            body=request.content.read(),
            auth=request.channel.auth,
            query=request.uri.partition(b"?")[2].decode("latin-1"),
            admit=partial(request.channel.site.admit, request.channel),
            after_input=after_input_of(request.channel.transport),
        )
        if is_upgrade(received) and gateway.has_method(received.path):
            websocket = WebSocket(self, request.channel)
            if websocket.accept(received, gateway):
                self._pending = request.channel.websocket = websocket
        else:
            self._pending = gateway.serve(received, self)

    def respond(self, status: int, content_type: str, body: bytes) -> None:
        """Send a complete response."""
        self._set_headers(status, content_type)
        self._request.setHeader("Content-Length", str(len(body)))
        self._request.write(body)
        self._request.finish()

    def begin(self, status: int, content_type: str) -> None:
        """Start a streamed response."""
        self._set_headers(status, content_type)
        self._request.registerProducer(self, True)

    def _set_headers(self, status: int, content_type: str) -> None:
        self._request.setResponseCode(status, HTTPStatus(status).phrase.encode())
        self._request.setHeader("Content-Type", content_type)
        self._request.setHeader("X-Content-Type-Options", "nosniff")
        channel = self._request.channel
        if channel.site.is_leaving():
            channel.persistent = False
            self._request.setHeader("Connection", "close")

    def send(self, data: bytes) -> None:
        """Send a chunk of a streamed response."""
        self._request.write(data)

    def send_piece(self, piece: bytes, left_bytes: int) -> None:
        """Send a piece of a chunk. ``Request.write`` would make each piece a chunk of its own."""
        request = self._request
        if not request.startedWriting:
            request.write(b"")  # sends the headers, which decide whether the response is chunked
        if not request.chunked:
            request.write(piece)
            return
        header = b"" if self._is_mid_chunk else b"%x\r\n" % (len(piece) + left_bytes)
        self._is_mid_chunk = left_bytes > 0
        request.channel.writeSequence([header, piece, b"" if left_bytes else b"\r\n"])

    def end(self) -> None:
        """Finish a streamed response."""
        self._request.unregisterProducer()
        self._request.finish()

    def abort(self) -> None:
        """Abort the connection, because HTTP/1.1 cannot abandon a single response."""
        self._request.channel.transport.abortConnection()

    # --- connection events ---

    def pauseProducing(self) -> None:
        """Record that the send buffer is full, because the client is reading too slowly."""
        self.is_full = True

    def resumeProducing(self) -> None:
        """Resume the call, because the client has read the pending data."""
        self.is_full = False
        if self._pending is not None:
            self._pending.ready()

    def stopProducing(self) -> None:
        """Do nothing: :meth:`lost` is also called when the client disconnects."""

    def lost(self) -> None:
        """Cancel the call, because the client has disconnected."""
        if self._pending is not None:
            self._pending.lost()

    def stop(self) -> None:
        """End the call with an error, because the node is stopping."""
        if self._pending is not None:
            self._pending.stop()


class JsonChannel(ApiChannel):
    """An HTTP/1.1 connection to the etcd API port."""

    requests: list[JsonRequest]
    websocket: WebSocket | None = None  # set once the connection has been upgraded

    @override
    def dataReceived(self, data: bytes) -> None:
        """Pass data to the HTTP parser, or to the WebSocket that has taken over the connection."""
        if self.websocket is None:
            super().dataReceived(data)
        else:
            self.websocket.received(data)

    def close(self) -> None:
        """Fail the calls in progress and close the connection, because the node is stopping."""
        for request in tuple(self.requests):
            request.stop()
        if self.websocket is None:  # a WebSocket closes the connection when its call ends
            self.loseConnection()  # type: ignore[no-untyped-call]


class JsonSite(Site):
    """The HTTP/1.1 site of the etcd API port.

    :ivar gateway: handles the requests.
    :ivar admit: applies the port's connection limit to a call on a connection.
    :ivar is_leaving: returns whether responses should ask clients to close their connections, so that a load balancer
        can send their next request to another node.
    """

    noisy = False
    protocol = JsonChannel  # type: ignore[assignment]  # Twisted's default would also negotiate HTTP/2
    requestFactory = JsonRequest

    def __init__(
        self,
        gateway: Gateway,
        body_bytes_max: int,
        limiter: ConnectionLimiter,
        admit: Callable[[LimitedConnection, Method], None],
        budget: ReceiveBudget,
        reactor: Any,
        is_leaving: Callable[[], bool],
    ) -> None:
        super().__init__(  # type: ignore[no-untyped-call]
            Resource(), parsePOSTFormSubmission=False, timeout=REQUEST_S, reactor=reactor
        )
        self.gateway = gateway
        self.is_leaving = is_leaving
        self.body_bytes_max = body_bytes_max
        self.limiter = limiter
        self.admit = admit
        self.budget = budget

    @override
    def log(self, request: object) -> None:
        """Skip the access log, because there may be hundreds of requests per second."""
