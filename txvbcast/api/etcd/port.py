"""The etcd API port, which serves gRPC over HTTP/2, and JSON over HTTP/1.1 or HTTP/2."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any, Final, override

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IAddress, IDelayedCall
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.python.failure import Failure

from txvbcast.api.etcd import rpcs
from txvbcast.api.etcd.admission import Admission
from txvbcast.api.etcd.drain import Connections
from txvbcast.api.etcd.limits import Limits
from txvbcast.api.grpc.callers import ByToken
from txvbcast.api.grpc.calls import Method
from txvbcast.api.grpc.deadlines import Deadlines
from txvbcast.api.grpc.gateway import BODY_BYTES_PER_BYTE, Document, Gateway
from txvbcast.api.grpc.gateway_http1 import JsonSite
from txvbcast.api.grpc.gateway_http2 import WebStream
from txvbcast.api.grpc.server import GrpcServer
from txvbcast.api.http2.connection import CLOSE_TIMEOUT_S, CONNECTION_WORK, Http2Connection, Http2Context
from txvbcast.api.http2.frames import PREFACE
from txvbcast.api.http2.headers import RequestHeaders
from txvbcast.api.http2.streams import CREDIT_BYTES, Http2Stream, RequestHandler
from txvbcast.api.listeners.receive_budget import ReceiveBudget
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.runtime.pacer import Job, Pacer
from txvbcast.runtime.sockets import prepare
from txvbcast.security.access import OPEN, AuthContext

#: The number of initial bytes needed to distinguish the HTTP/2 preface from every HTTP/1.1 method.
_SNIFF_BYTES: Final = 3

#: The paths of the streams that never end by themselves, and whether each can be resumed. Observe cannot, because its
#: request has no revision.
_ENDLESS: Final = {
    path: each is not rpcs.OBSERVE
    for each in rpcs.STREAMING.values()
    if each is not rpcs.SNAPSHOT
    for path in (each.path, each.json_path)
}
_GRPC: Final = "application/grpc"


class EtcdConnection(Protocol):
    """A client connection that detects the HTTP version from its first bytes and delegates to that protocol."""

    def __init__(self, port: EtcdPort) -> None:
        self._port = port
        self._start = b""
        self._protocol: Any = None  # an Http2Connection or a JsonChannel, once that is known
        self._tcp: Any = None  # provides ITCPTransport
        self._auth = OPEN

    @override
    def connectionMade(self) -> None:
        """Set the socket options, and register the connection with the port."""
        self._tcp = self.transport
        prepare(self._tcp)
        self._port.opened(self)

    def set_auth(self, auth: AuthContext) -> None:
        """Record the caller's identity, which the listener determines before any data is delivered."""
        self._auth = auth

    @override
    def dataReceived(self, data: bytes) -> None:
        """Pass data to the HTTP protocol, once enough has arrived to detect the version."""
        if self._protocol is None:
            self._start += data
            data = self._start
            if len(data) < _SNIFF_BYTES and PREFACE.startswith(data):
                return
            # After ALPN has chosen HTTP/2, anything else is an invalid preface (RFC 9113, section 3.4).
            is_http_2 = data.startswith(PREFACE[:_SNIFF_BYTES]) or getattr(self._tcp, "negotiatedProtocol", "") == b"h2"
            self._protocol = self._port.build_http_protocol(self, is_http_2)
            self._protocol.set_auth(self._auth)
            self._protocol.makeConnection(self._tcp)
        self._protocol.dataReceived(data)

    @override
    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Notify the HTTP protocol and the port that the connection has closed."""
        if self._protocol is not None:
            self._protocol.connectionLost(reason)
            self._port.connections.remove(self._protocol)
        self._port.closed(self)

    def timeoutConnection(self) -> None:
        """Close this idle connection, to free its slot for another client."""
        self._tcp.loseConnection()

    def close(self) -> None:
        """Close the connection gracefully, because the node is stopping."""
        if self._protocol is None:
            self._tcp.loseConnection()
        else:
            self._protocol.close()

    @property
    def ending_work(self) -> int:
        """The work of closing this connection."""
        return self._protocol.ending_work if isinstance(self._protocol, Http2Connection) else CONNECTION_WORK

    def abort(self) -> None:
        """Abort the connection, discarding any unsent data."""
        self._tcp.abortConnection()


class EtcdPort(Factory):
    """The protocol factory for the etcd API port.

    :param methods: the gRPC methods to serve.
    :param documents: the GET handlers, by path.
    :param reactor: an IReactorTime provider.
    :param turn: the queue that delays responses to the end of the reactor turn, so that they are written together.
    :param by_token: authenticates a caller by token.
    :param connections: the registry through which the node drains the port's clients.
    :param timeouts: the reactor for timeouts that judge a connection; by default ``reactor``.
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
        connections: Connections | None = None,
        timeouts: Any = None,
    ) -> None:
        timeouts = timeouts or reactor
        self.connections = connections or Connections(reactor)
        self._closing = Pacer(reactor)
        limits = limits or Limits()
        self._reactor = timeouts
        admission = Admission(limits.connections_max, reactor.seconds)
        self._limiter, self._admit = admission.limiter, admission.check
        self._body_bytes_max = limits.message_bytes_max * BODY_BYTES_PER_BYTE
        self._deadlines = Deadlines(reactor)
        self._grpc = GrpcServer(methods, limits.message_bytes_max, self._deadlines, by_token)
        self._gateway = Gateway(methods, documents, limits.message_bytes_max, self._deadlines, by_token)
        budget = ReceiveBudget(timeouts, small_bytes=CREDIT_BYTES)
        self._site = JsonSite(
            self._gateway,
            self._body_bytes_max,
            self._limiter,
            self._admit,
            budget,
            timeouts,
            lambda: self.connections.is_leaving,
        )
        self._http2_context = Http2Context(
            timeouts, turn or EndOfTurnQueue(reactor), self._limiter, budget, limits.streams_max, self._open_handler
        )
        self._open: dict[EtcdConnection, None] = {}
        self._closed: Deferred[None] | None = None
        self._abort_timer: IDelayedCall | None = None

    @property
    def connected(self) -> int:
        """The number of open connections."""
        return len(self._open)

    @override
    def buildProtocol(self, addr: IAddress | None) -> EtcdConnection | None:
        """Create a connection, or reject it if the port is closing."""
        return None if self._closed is not None else EtcdConnection(self)

    def close(self) -> Deferred[None]:
        """End all calls and close all connections. The caller must stop the listening port itself.

        :return: a Deferred that fires when all connections have closed. They are aborted after
            :data:`CLOSE_TIMEOUT_S`.
        """
        self._closed = Deferred()
        self._abort_timer = self._reactor.callLater(CLOSE_TIMEOUT_S, self._abort_all)
        self._closing.run(self._close_all())
        return self._closed

    def _close_all(self) -> Job:
        for connection in tuple(self._open):
            if connection in self._open:
                work = connection.ending_work
                connection.close()
                yield work
        self._deadlines.close()
        self._check_all_closed()

    def _abort_all(self) -> None:
        self._closing.for_each(self._open, self._abort, CONNECTION_WORK)

    def _abort(self, connection: EtcdConnection) -> None:
        if connection in self._open:
            connection.abort()

    # --- callbacks from connections ---

    def opened(self, connection: EtcdConnection) -> None:
        """Register a new connection that has not sent any data yet."""
        self._open[connection] = None
        self._limiter.opened(connection)

    def build_http_protocol(self, connection: EtcdConnection, is_http_2: bool) -> Any:
        """Create the HTTP/1.1 or HTTP/2 protocol that takes over a connection."""
        self._limiter.gone(connection)
        site: Any = self._site
        protocol = Http2Connection(self._http2_context) if is_http_2 else site.buildProtocol(None)
        self.connections.add(protocol, connection.transport)
        return protocol

    def closed(self, connection: EtcdConnection) -> None:
        """Unregister a closed connection."""
        del self._open[connection]
        self._limiter.gone(connection)
        self._check_all_closed()

    def _check_all_closed(self) -> None:
        if self._closed is None or self._open or self._closed.called:
            return
        if self._abort_timer is not None and self._abort_timer.active():
            self._abort_timer.cancel()
        self._closed.callback(None)

    def _open_handler(
        self, connection: Http2Connection, headers: RequestHeaders, stream: Http2Stream
    ) -> RequestHandler:
        """Choose the handler for an HTTP/2 request by its content type: gRPC or the JSON gateway."""
        self.connections.on_request(connection, headers)
        if headers.path in _ENDLESS:
            connection.mark_endless(stream, _ENDLESS[headers.path])
        admit = partial(self._admit, connection)
        if headers.verb == "POST" and headers.fields.get("content-type", "").startswith(_GRPC):
            return self._grpc.open(headers, stream, admit)
        return WebStream(headers, stream, self._gateway, self._body_bytes_max, admit)
