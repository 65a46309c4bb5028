"""One connection of HTTP/2: how it begins and ends, and when it is read from."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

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
from txvbcast.security.access import OPEN, AuthContext

log = Logger()

#: How long a client may take to close its side after we closed ours.
CLOSE_TIMEOUT_S: Final = 1.0


@attrs.frozen
class Http2Context:
    """What all connections of a port have in common.

    :ivar reactor: provides IReactorTime.
    :ivar open: finds out who answers a request.
    :ivar streams_max: of one connection.
    """

    reactor: Any
    turn: EndOfTurnQueue
    places: ConnectionLimiter
    room: ReceiveBudget
    streams_max: int
    open: Callable[[RequestHeaders, Http2Stream], RequestHandler]


@implementer(IPushProducer)
class Http2Connection(Protocol):
    """A client's.  As the producer of its transport it is told when that is full."""

    auth = OPEN  # who it is

    def __init__(self, shared: Http2Context) -> None:
        self._shared = shared
        self._frames = FrameReader()
        self._is_closing = False  # nothing is believed any more
        self._deadline: IDelayedCall | None = None
        self._tcp: Any = None  # provides ITCPTransport, IConsumer and IHalfCloseableDescriptor
        self._outflow: FrameWriter
        self._streams: Demultiplexer

    def meet(self, auth: AuthContext) -> None:
        """The port's word who it is that speaks."""
        self.auth = auth

    def connectionMade(self) -> None:
        """Twisted's: the connection stands."""
        shared = self._shared
        self._tcp = self.transport
        peer = self._tcp.getPeer()
        self._outflow = FrameWriter(self._tcp, shared.turn)
        self._streams = Demultiplexer(
            HeaderDecoder(f"{peer.host}:{peer.port}", self.auth),
            self._outflow,
            shared.room,
            shared.reactor,
            shared.streams_max,
            shared.open,
            self._on_busy,
        )
        self._tcp.registerProducer(self, True)
        shared.places.opened(self)
        self._streams.greet()

    def dataReceived(self, data: bytes) -> None:
        """Twisted's: bytes, cut anyhow."""
        if not self._is_closing:
            self._read(data)

    def _read(self, data: bytes) -> None:
        try:
            for each in self._frames.read(data):
                self._streams.on_frame(*each)
                if self._is_closing:
                    return
        except H2ConnectionError as fault:
            log.warn(
                "ending the connection of an etcd client at {host}: {fault}", host=self._tcp.getPeer().host, fault=fault
            )
            self._end(fault.reason, str(fault))

    def _on_busy(self, is_busy: bool) -> None:
        if is_busy:
            self._shared.places.asked(self)
        elif not self._is_closing:
            self._shared.places.answered(self)

    # --- back-pressure ---

    def pauseProducing(self) -> None:
        """The transport's word that it is full: the client is slow to read, and nothing more is read of it."""
        self._outflow.is_full = True
        self._tcp.pauseProducing()

    def resumeProducing(self) -> None:
        """The transport's word that it has passed on everything."""
        self._outflow.on_budget_available()
        if not self._outflow.is_full:
            self._tcp.resumeProducing()

    def stopProducing(self) -> None:
        """The transport's word that the connection is lost; :meth:`connectionLost` says it again."""

    # --- the end ---

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Twisted's: the connection is gone."""
        self._is_closing = True
        if self._deadline is not None and self._deadline.active():
            self._deadline.cancel()
        self._streams.lose_all()
        self._shared.places.gone(self)

    def close(self) -> None:
        """The node stops: tell whoever waits, and end the connection."""
        self._streams.stop()
        self._end(ErrorCode.NO_ERROR, "the node stops")

    def timeoutConnection(self) -> None:
        """There are too many connections, and nothing is under way on this one."""
        self._end(ErrorCode.NO_ERROR, "other clients need the place")

    def _end(self, reason: ErrorCode, words: str) -> None:
        """Say why, end our side behind what waits, and give the client a moment to end its own.

        An outright close with unread input would reset the connection, and the client might never
        read the last words.
        """
        if self._is_closing:
            return
        self._is_closing = True
        self._streams.lose_all()
        self._outflow.write(frames.goaway(self._streams.last_id, reason, words))
        self._outflow.flush()
        self._tcp.unregisterProducer()
        self._tcp.resumeProducing()  # of input, which is thrown away
        self._tcp.loseWriteConnection()
        self._deadline = self._shared.reactor.callLater(CLOSE_TIMEOUT_S, self._tcp.abortConnection)
