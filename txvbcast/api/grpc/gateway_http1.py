"""HTTP/1.1 on the port of the etcd interface: JSON and plain documents."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

from twisted.internet.interfaces import IPushProducer
from twisted.python.failure import Failure
from twisted.web.resource import Resource
from twisted.web.server import Site
from zope.interface import implementer

from txvbcast.api.grpc.gateway import Gateway, PendingResponse, WebRequest, too_long
from txvbcast.api.listeners.http_channel import REQUEST_S, ApiChannel, ConnectionLimiter
from txvbcast.api.listeners.http_request import BoundedRequest
from txvbcast.api.listeners.receive_budget import ReceiveBudget


class JsonRequest(BoundedRequest):
    """A request; :class:`Http1Response` answers it."""

    _answer: Http1Response | None = None

    def too_large(self) -> tuple[bytes, bytes]:
        """What a client is told whose body is too large: content type and body."""
        _, content_type, body = too_long(self.received_bytes, self.bytes_max)
        return content_type.encode(), body

    def process(self) -> None:
        """The request is complete."""
        if self.is_cut_off:
            return
        self._answer = Http1Response(self)
        if self.is_too_large:
            self._answer.answer(*too_long(self.received_bytes, self.bytes_max))
        else:
            channel: Any = self.channel
            self._answer.serve(channel.site.gateway)

    def connectionLost(self, reason: Failure) -> None:
        """Twisted's: the client is gone."""
        super().connectionLost(reason)  # type: ignore[no-untyped-call]
        if self._answer is not None:
            self._answer.lost()

    def stop(self) -> None:
        """The node stops."""
        if self._answer is not None:
            self._answer.stop()


@implementer(IPushProducer)
class Http1Response:
    """Answers a request: provides :class:`~txvbcast.api.grpc.gateway.WebResponse`.

    As the producer of an answer in pieces it is told when the client does not read.
    """

    def __init__(self, request: Any) -> None:
        self._request = request
        self._ongoing: PendingResponse | None = None
        self.is_full = False

    def serve(self, gateway: Gateway) -> None:
        """Have ``gateway`` answer the request."""
        request = self._request
        fields = {
            name.decode("latin-1").lower(): values[-1].decode("latin-1")
            for name, values in request.requestHeaders.getAllRawHeaders()
        }
        peer = request.getClientAddress()
        self._ongoing = gateway.serve(
            WebRequest(
                verb=request.method.decode("latin-1"),
                path=request.path.decode("latin-1"),
                host=fields.get("host", ""),
                fields=fields,
                peer=f"{peer.host}:{peer.port}",
                timeout=fields.get("grpc-timeout", ""),
                body=request.content.read(),
                auth=request.channel.auth,
            ),
            self,
        )

    def answer(self, status: int, content_type: str, body: bytes) -> None:
        """Answer."""
        self._set_head(status, content_type)
        self._request.setHeader("Content-Length", str(len(body)))
        self._request.write(body)
        self._request.finish()

    def begin(self, status: int, content_type: str) -> None:
        """Begin an answer in pieces."""
        self._set_head(status, content_type)
        self._request.registerProducer(self, True)

    def _set_head(self, status: int, content_type: str) -> None:
        self._request.setResponseCode(status, HTTPStatus(status).phrase.encode())
        self._request.setHeader("Content-Type", content_type)
        self._request.setHeader("X-Content-Type-Options", "nosniff")

    def send(self, data: bytes) -> None:
        """Send a piece."""
        self._request.write(data)

    def end(self) -> None:
        """There are no more pieces."""
        self._request.unregisterProducer()
        self._request.finish()

    # --- what becomes of it ---

    def pauseProducing(self) -> None:
        """The channel's word that the client does not read fast enough."""
        self.is_full = True

    def resumeProducing(self) -> None:
        """The channel's word that the client has read what was under way."""
        self.is_full = False
        if self._ongoing is not None:
            self._ongoing.ready()

    def stopProducing(self) -> None:
        """The channel's word that the client is gone; :meth:`lost` says it again."""

    def lost(self) -> None:
        """The client is gone."""
        if self._ongoing is not None:
            self._ongoing.lost()

    def stop(self) -> None:
        """The node stops."""
        if self._ongoing is not None:
            self._ongoing.stop()


class JsonChannel(ApiChannel):
    """A connection of HTTP/1.1."""

    requests: list[JsonRequest]

    def close(self) -> None:
        """The node stops: tell whoever waits, and end the connection."""
        for request in tuple(self.requests):
            request.stop()
        self.loseConnection()  # type: ignore[no-untyped-call]


class JsonSite(Site):
    """Serves HTTP/1.1.

    :ivar gateway: answers the requests.
    """

    protocol = JsonChannel  # type: ignore[assignment]  # Twisted's own chooses between this and HTTP/2
    requestFactory = JsonRequest

    def __init__(
        self, gateway: Gateway, body_bytes_max: int, places: ConnectionLimiter, room: ReceiveBudget, reactor: Any
    ) -> None:
        super().__init__(  # type: ignore[no-untyped-call]
            Resource(), parsePOSTFormSubmission=False, timeout=REQUEST_S, reactor=reactor
        )
        self.gateway = gateway
        self.body_bytes_max = body_bytes_max
        self.places = places
        self.room = room

    def log(self, request: object) -> None:
        """Nothing: there may be hundreds of requests a second."""
