"""An HTTP/2 connection: startup, draining, shutdown and back-pressure."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final, override

import attrs
from twisted.internet.interfaces import IDelayedCall, IPushProducer
from twisted.internet.protocol import Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.api.http2 import frames
from txvbcast.api.http2.demultiplexer import Demultiplexer
from txvbcast.api.http2.frames import ErrorCode, FrameReader, H2ConnectionError
from txvbcast.api.http2.headers import HeaderDecoder, RequestHeaders
from txvbcast.api.http2.streams import Http2Stream, RequestHandler
from txvbcast.api.http2.writer import FrameWriter
from txvbcast.api.listeners.http_channel import ConnectionLimiter
from txvbcast.api.listeners.receive_budget import ReceiveBudget
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.runtime.pacer import SEND_WORK
from txvbcast.security.access import OPEN, AuthContext

log = Logger()

#: How long a client may take to close its side after we closed ours.
CLOSE_TIMEOUT_S: Final = 1.0
#: The work of writing to a connection or closing it, for :class:`txvbcast.runtime.pacer.Pacer`.
CONNECTION_WORK: Final = 4 * SEND_WORK

_LEAVING: Final = "the node is about to be paused or stopped, or is short of CPU; use another one"


@attrs.frozen
class Http2Context:
    """The state and settings that all HTTP/2 connections of a port share.

    :ivar reactor: an IReactorTime provider.
    :ivar streams_max: the maximum number of concurrent streams per connection.
    :ivar open: returns the handler for a new request on a connection.
    """

    reactor: Any
    turn: EndOfTurnQueue
    limiter: ConnectionLimiter
    budget: ReceiveBudget
    streams_max: int
    open: Callable[[Http2Connection, RequestHeaders, Http2Stream], RequestHandler]


@implementer(IPushProducer)
class Http2Connection(Protocol):
    """The server side of an HTTP/2 connection. It registers as a push producer to learn when the transport is full."""

    auth = OPEN  # the caller's identity

    def __init__(self, context: Http2Context) -> None:
        self._context = context
        self._frames = FrameReader()
        self._is_closing = False  # further input is ignored
        self._is_held = False  # the server's preface is to be withheld
        self._is_draining = False
        self._hold_limit: IDelayedCall | None = None
        self._pings = 0
        self._on_settled: Callable[[], None] = lambda: None
        self._deadline: IDelayedCall | None = None
        self._tcp: Any = None  # provides ITCPTransport, IConsumer and IHalfCloseableDescriptor
        self._writer: FrameWriter
        self._streams: Demultiplexer

    def set_auth(self, auth: AuthContext) -> None:
        """Record the caller's identity, which the listener determines before any data is delivered."""
        self.auth = auth

    @override
    def connectionMade(self) -> None:
        """Set up the connection, and send the server's connection preface."""
        context = self._context
        self._tcp = self.transport
        peer = self._tcp.getPeer()
        self._writer = FrameWriter(self._tcp, context.turn)
        self._writer.is_held = self._is_held
        self._streams = Demultiplexer(
            HeaderDecoder(f"{peer.host}:{peer.port}", self.auth),
            self._writer,
            context.budget,
            context.reactor,
            context.streams_max,
            partial(context.open, self),
            self._on_busy,
            self._on_calls_ended,
            self._on_pong,
        )
        self._tcp.registerProducer(self, True)
        context.limiter.opened(self)
        self._streams.send_preface()

    @override
    def dataReceived(self, data: bytes) -> None:
        """Process received frames, unless the connection is closing."""
        if not self._is_closing:
            self._read(data)

    def _read(self, data: bytes) -> None:
        try:
            for each in self._frames.read(data):
                self._streams.on_frame(*each)
                if self._is_closing:
                    return
        except H2ConnectionError as error:
            log.warn(
                "closing the connection of etcd client {host}: {error}", host=self._tcp.getPeer().host, error=error
            )
            self._end(error.code, str(error))

    def _on_busy(self, is_busy: bool) -> None:
        if is_busy:
            self._context.limiter.mark_busy(self)
            self.release()
        elif not self._is_closing:
            self._context.limiter.mark_idle(self)
            self._on_calls_ended()

    def _on_calls_ended(self) -> None:
        if self._is_draining and not self._is_closing:
            self._send_ping()

    # --- draining ---

    @property
    def is_draining(self) -> bool:
        """Whether the client has been asked to leave."""
        return self._is_draining

    @property
    def is_held(self) -> bool:
        """Whether the server's SETTINGS are being withheld."""
        return self._writer.is_held

    @property
    def ending_work(self) -> int:
        """The work of draining or closing this connection, with all of its streams."""
        return CONNECTION_WORK + 2 * SEND_WORK * self._streams.stream_count

    def hold(self, limit_s: float | None = None) -> None:
        """Withhold the server's SETTINGS until :meth:`release`. Call this before the connection is made.

        A gRPC client waits for them, and uses its other endpoints meanwhile. A client that sends a request without
        waiting, such as a health check, releases the connection itself.

        :param limit_s: the time after which the connection is aborted, unless it has been released.
        """
        self._is_held = True
        if limit_s is not None:
            self._hold_limit = self._context.reactor.callLater(limit_s, self._abort_if_held)

    def _abort_if_held(self) -> None:
        # A GOAWAY would have to follow SETTINGS, on which a client begins to send calls.
        if self._writer.is_held:
            self._tcp.abortConnection()

    def release(self) -> None:
        """Send the withheld frames, if there are any."""
        if self._writer.is_held:
            self._writer.flush()

    def drain(self) -> None:
        """Ask the client to open no more streams, and close the connection when its calls and streams have ended.

        The first GOAWAY allows any stream ID, because requests may be on their way (RFC 9113, section 6.8). A
        connection that is held has no calls, and stays as it is.
        """
        if self._is_closing or self._writer.is_held or self.is_draining:
            return
        self._ask_to_leave()

    def end_streams(self, ends_all: bool) -> None:
        """End the endless streams that can be resumed, or all of them, including those that are opened later."""
        self._streams.drain(ends_all)

    def keep_streams(self) -> None:
        """Leave the streams that are opened from now on alone, despite an earlier :meth:`end_streams`."""
        self._streams.is_draining = False

    def when_settled(self, on_settled: Callable[[], None]) -> None:
        """Call ``on_settled`` when the client has read the GOAWAY and its last response, but keeps endless streams."""
        self._on_settled = on_settled
        if self._streams.is_busy and not self._streams.has_calls:
            self._on_calls_ended()

    def mark_endless(self, stream: Http2Stream, is_resumable: bool) -> None:
        """Record that a new stream never ends by itself, and whether a client can resume it on another node."""
        self._streams.endless[stream] = is_resumable

    def renew(self) -> None:
        """Make the client replace a held connection without backing off, by sending SETTINGS together with GOAWAY."""
        self._ask_to_leave()
        self.release()

    def _ask_to_leave(self) -> None:
        self._writer.write(frames.goaway(frames.STREAM_ID_MAX, ErrorCode.NO_ERROR, _LEAVING))
        self._send_ping()
        self._is_draining = True

    def _send_ping(self) -> None:
        self._pings += 1
        self._writer.write(frames.frame(frames.PING, 0, 0, self._pings.to_bytes(8)))

    def _on_pong(self, payload: bytes) -> None:
        """Close a drained connection once its client has read the GOAWAY and the last response."""
        if not self.is_draining or self._streams.has_calls or int.from_bytes(payload) != self._pings:
            return
        if self._streams.is_busy:
            self._on_settled()
        else:
            self._end(ErrorCode.NO_ERROR, _LEAVING)

    # --- back-pressure ---

    def pauseProducing(self) -> None:
        """Stop sending DATA frames and stop reading, because the client is reading too slowly."""
        self._writer.is_full = True
        self._tcp.pauseProducing()

    def resumeProducing(self) -> None:
        """Resume sending now that the send buffer has drained. Resume reading too, unless the buffer fills up again."""
        self._writer.on_writable()
        if not self._writer.is_full:
            self._tcp.resumeProducing()

    def stopProducing(self) -> None:
        """Do nothing: :meth:`connectionLost` is also called when the connection is lost."""

    # --- shutdown ---

    @override
    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Cancel all streams, and stop counting this connection towards the port's limit."""
        self._is_closing = True
        for timer in (self._deadline, self._hold_limit):
            if timer is not None and timer.active():
                timer.cancel()
        self._streams.lose_all()
        self._context.limiter.gone(self)

    def close(self) -> None:
        """Fail the calls in progress and close the connection, because the node is stopping."""
        self._streams.stop()
        self._end(ErrorCode.NO_ERROR, "the node is stopping")

    def timeoutConnection(self) -> None:
        """Close this idle connection, because the port has reached its connection limit."""
        self._end(ErrorCode.NO_ERROR, "connection limit reached; closing an idle connection")

    def _end(self, code: ErrorCode, message: str) -> None:
        """Send GOAWAY after the pending frames, half-close, and give the client a moment to close its side.

        Closing outright with unread input would reset the connection, and the client might never read the GOAWAY.
        """
        if self._is_closing:
            return
        self._is_closing = True
        self._streams.lose_all()
        self._writer.write(frames.goaway(self._streams.last_id, code, message))
        self._writer.flush()
        self._tcp.unregisterProducer()
        self._tcp.resumeProducing()  # read and discard further input
        self._tcp.loseWriteConnection()
        self._deadline = self._context.reactor.callLater(CLOSE_TIMEOUT_S, self._tcp.abortConnection)
