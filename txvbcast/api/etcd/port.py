"""The port of the etcd interface: one for gRPC, and for JSON over either version of HTTP."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IAddress, IDelayedCall
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.python.failure import Failure

from txvbcast.api.etcd.limits import Limits
from txvbcast.api.grpc.callers import ByToken
from txvbcast.api.grpc.calls import Method
from txvbcast.api.grpc.deadlines import Deadlines
from txvbcast.api.grpc.gateway import BODY_BYTES_PER_BYTE, Document, Gateway
from txvbcast.api.grpc.gateway_http1 import JsonSite
from txvbcast.api.grpc.gateway_http2 import WebStream
from txvbcast.api.grpc.server import GrpcServer
from txvbcast.api.http2.connection import CLOSE_TIMEOUT_S, Http2Connection, Http2Context
from txvbcast.api.http2.frames import PREFACE
from txvbcast.api.http2.headers import RequestHeaders
from txvbcast.api.http2.streams import CREDIT_BYTES, Http2Stream, RequestHandler
from txvbcast.api.listeners.http_channel import ConnectionLimiter
from txvbcast.api.listeners.receive_budget import ReceiveBudget
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.runtime.sockets import prepare
from txvbcast.security.access import OPEN, AuthContext

#: So many bytes tell HTTP/2 from every method of HTTP/1.1.
_TELLING_BYTES: Final = 3

_GRPC: Final = "application/grpc"


class EtcdConnection(Protocol):
    """A connection, which speaks the version of HTTP that its first bytes tell."""

    def __init__(self, port: EtcdPort) -> None:
        self._port = port
        self._start = b""
        self._spoken: Any = None  # an Http2Connection or a JsonChannel, once that is known
        self._tcp: Any = None  # provides ITCPTransport
        self._auth = OPEN

    def connectionMade(self) -> None:
        """Twisted's: the connection stands, or goes on with TLS."""
        self._tcp = self.transport
        prepare(self._tcp)
        self._port.opened(self)

    def meet(self, auth: AuthContext) -> None:
        """The port's word who it is that begins to speak."""
        self._auth = auth

    def dataReceived(self, data: bytes) -> None:
        """Twisted's: bytes, cut anyhow."""
        if self._spoken is None:
            self._start += data
            data = self._start
            if len(data) < _TELLING_BYTES and PREFACE.startswith(data):
                return
            self._spoken = self._port.speak(self, is_http_2=data.startswith(PREFACE[:_TELLING_BYTES]))
            self._spoken.meet(self._auth)
            self._spoken.makeConnection(self._tcp)
        self._spoken.dataReceived(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Twisted's: the connection is gone."""
        if self._spoken is not None:
            self._spoken.connectionLost(reason)
        self._port.gone(self)

    def timeoutConnection(self) -> None:
        """Another client needs the place."""
        self._tcp.loseConnection()

    def close(self) -> None:
        """The node stops."""
        if self._spoken is None:
            self._tcp.loseConnection()
        else:
            self._spoken.close()

    def abort(self) -> None:
        """Drop the connection with all that waits in it."""
        self._tcp.abortConnection()


class EtcdPort(Factory):
    """Listen with this.

    :param methods: what is served.
    :param documents: what answers GET, by path: functions that give status, body and content type.
    :param reactor: provides IReactorTime.
    :param turn: whose end answers wait for, to be written together.
    :param by_token: finds out who calls by a token.
    """

    noisy = False

    def __init__(
        self,
        methods: Sequence[Method],
        documents: Mapping[str, Document],
        reactor: Any,
        limits: Limits | None = None,
        turn: EndOfTurnQueue | None = None,
        by_token: ByToken = lambda token, address: OPEN,
    ) -> None:
        limits = limits or Limits()
        self._reactor = reactor
        self._places = ConnectionLimiter(limits.connections_max)
        self._body_bytes_max = limits.message_bytes_max * BODY_BYTES_PER_BYTE
        self._deadlines = Deadlines(reactor)
        self._grpc = GrpcServer(methods, limits.message_bytes_max, self._deadlines, by_token)
        self._gateway = Gateway(methods, documents, limits.message_bytes_max, self._deadlines, by_token)
        room = ReceiveBudget(reactor, small_bytes=CREDIT_BYTES)
        self._site = JsonSite(self._gateway, self._body_bytes_max, self._places, room, reactor)
        self._shared = Http2Context(
            reactor, turn or EndOfTurnQueue(reactor), self._places, room, limits.streams_max, self._answerer
        )
        self._open: dict[EtcdConnection, None] = {}
        self._closed: Deferred[None] | None = None
        self._late: IDelayedCall | None = None

    @property
    def connected(self) -> int:
        """How many connections there are."""
        return len(self._open)

    def buildProtocol(self, addr: IAddress | None) -> EtcdConnection | None:
        """Twisted's: someone has connected."""
        return None if self._closed is not None else EtcdConnection(self)

    def close(self) -> Deferred[None]:
        """End every call and every connection; the listening port is the caller's to stop.

        :return: fires when all are gone, after :data:`CLOSE_TIMEOUT_S` at the latest.
        """
        self._closed = Deferred()
        self._late = self._reactor.callLater(CLOSE_TIMEOUT_S, self._abort_all)
        for connection in tuple(self._open):
            connection.close()
        self._deadlines.close()
        self._check_all_gone()
        return self._closed

    def _abort_all(self) -> None:
        for connection in tuple(self._open):
            connection.abort()

    # --- what the connections tell ---

    def opened(self, connection: EtcdConnection) -> None:
        """A connection stands, and has not said anything yet."""
        self._open[connection] = None
        self._places.opened(connection)

    def speak(self, connection: EtcdConnection, is_http_2: bool) -> Any:
        """What takes over a connection that has said something."""
        self._places.gone(connection)
        site: Any = self._site
        return Http2Connection(self._shared) if is_http_2 else site.buildProtocol(None)

    def gone(self, connection: EtcdConnection) -> None:
        """A connection is no more."""
        del self._open[connection]
        self._places.gone(connection)
        self._check_all_gone()

    def _check_all_gone(self) -> None:
        if self._closed is None or self._open or self._closed.called:
            return
        if self._late is not None and self._late.active():
            self._late.cancel()
        self._closed.callback(None)

    def _answerer(self, head: RequestHeaders, stream: Http2Stream) -> RequestHandler:
        """What answers a request over HTTP/2, by its content type."""
        if head.verb == "POST" and head.fields.get("content-type", "").startswith(_GRPC):
            return self._grpc.open(head, stream)
        return WebStream(head, stream, self._gateway, self._body_bytes_max)
