"""The native client port: framing, timeouts and connection limits.

**Back-pressure.**  While a client does not read its responses, the port stops reading its requests, which limits the
number of buffered responses.  A client is disconnected if too many bytes accumulate, or if it reads nothing for too
long.  Unread responses are charged to the node's memory budget, for which the responses to large reads wait.

The messages produced in one reactor turn are written together at the end of that turn.
"""

import enum
from collections.abc import Callable, Iterator
from itertools import pairwise
from typing import Any, Final, override

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IAddress, IDelayedCall, IPushProducer, ISSLTransport, ISystemHandle
from twisted.internet.protocol import Factory, connectionDone
from twisted.internet.protocol import Protocol as TwistedProtocol
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.api.listeners.receive_budget import ReceiveBudget
from txvbcast.api.listeners.response_budget import SMALL_BYTES, ResponseBudget, Share
from txvbcast.api.native.registry import ClientConnections
from txvbcast.api.native.session import ClientConnection
from txvbcast.errors import RemoteProtocolError
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.runtime.sockets import limit_unacknowledged, prepare, send
from txvbcast.security.access import AuthContext
from txvbcast.wire.bodies import CLIENTS
from txvbcast.wire.client_messages import AskWork, Changes, ClientMessage, ToClient
from txvbcast.wire.codec import FrameDecoder, encode_frame
from txvbcast.wire.limits import FRAME_BYTES_MAX
from txvbcast.wire.problems import RefusalCode

log = Logger()

#: How long a new connection may take to send ClientHello.
HELLO_TIMEOUT_S: Final = 5.0

#: Maximum size of a ClientHello.  It is small because the client is not yet authenticated.
HELLO_BYTES_MAX: Final = 4096

#: How far a frame may exceed ``limits.payload``, to hold many small transactions or the keys of one query.
FRAME_SPARE_BYTES: Final = 4 * 1024 * 1024

#: How long a frame may take to arrive, measured from its first byte.
FRAME_S: Final = 30.0

#: Extra connections allowed beyond ``limits.clients``, for clients that have not yet sent ClientHello or are being
#: rejected.
BESIDE_MAX: Final = 64

#: How many bytes of responses a client may leave unread, and for how long.
UNREAD_BYTES_MAX: Final = 64 * 1024 * 1024
UNREAD_S: Final = 30.0

#: All clients together may leave this many times as much unread.  This limits the messages that cannot wait for memory,
#: such as the results of transactions.
UNREAD_TOTAL_FACTOR: Final = 2

#: The fields that follow the entries of an encoded watch response take at most this size.
CHANGES_TAIL_BYTES: Final = 64
#: Approximate limit on the responses of one reactor turn that are combined into one write.
GATHERED_BYTES_MAX: Final = 1 << 16

#: How long a client may take to close its side after we closed ours.
CLOSE_TIMEOUT_S: Final = 1.0

#: How long the host of an external resource manager may leave data unacknowledged.  Votes wait for a connected
#: instance, and the kernel would take a quarter of an hour to give up on a dead host.  The value is a rough choice.
INSTANCE_UNACKNOWLEDGED_S: Final = 5.0

_HTTP_STARTS: Final = (b"GET ", b"HEAD", b"POST", b"PUT ", b"DELE", b"OPTI", b"PATC", b"TRAC", b"CONN", b"PRI ")
_TLS_START: Final = b"\x16\x03"
_START_BYTES: Final = 4


class _State(enum.Enum):
    GREETING = "greeting"  # waiting for ClientHello
    OPEN = "open"
    CLOSING = "closing"  # nothing more is sent, and input is ignored


@implementer(IPushProducer)
class ClientProtocol(TwistedProtocol):
    """One native client connection.  It registers as its transport's producer to detect back-pressure."""

    def __init__(self, port: ClientPort) -> None:
        self._port = port
        self._state = _State.GREETING
        self._decoder: FrameDecoder[ClientMessage] = FrameDecoder(HELLO_BYTES_MAX, family=CLIENTS)
        self._start = b""  # the first bytes received, to recognize HTTP and TLS
        self._full = False
        self._partial = False  # a partial frame holds receive budget and has a deadline
        self._awaits_budget = False  # reading is paused until receive budget is available
        self._frames: list[bytes] = []
        self._frames_bytes = 0
        self._unsent = bytearray()  # waits for room in the transport's buffer
        self._pieces: list[bytes] = []  # the rest of a large watch response, last piece first; it precedes _unsent
        self.unread_bytes = 0  #: added since that buffer became full
        self._share = Share(self._on_unread_stalled)  # the memory of both buffers
        self._deadline: IDelayedCall | None = None
        self._tcp: Any = None  # provides ITCPTransport, IConsumer and IHalfCloseableDescriptor
        self._socket: Any = None
        self._connection: ClientConnection

    # --- connection lifecycle ---

    @override
    def connectionMade(self) -> None:
        """Create the session and start the handshake timer.  Called again when the connection switches to TLS."""
        self._tcp = self.transport
        prepare(self._tcp)
        self._tcp.registerProducer(self, True)
        peer = str(self._tcp.getPeer().host)
        self._connection = self._port.connections.open(self._send_message, self._close_connection, peer)
        self._connection.queries.large.budget = self._port.responses
        self._set_deadline(self._port.hello_timeout_s, self._on_hello_timeout)
        if self._socket is None and ISystemHandle.providedBy(self._tcp):
            self._socket = self._tcp.getHandle()  # TLS replaces the transport
        self._port.opened(self)

    def set_auth(self, auth: AuthContext) -> None:
        """Record the caller's identity, which the listener has determined before the first message."""
        self._connection.auth = auth

    @override
    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._leave("")
        self._port.responses.release(self._share)
        self._port.gone(self)

    def _closing(self) -> bool:
        return self._state is _State.CLOSING

    def close(self, reason: str) -> None:
        """Flush pending messages, half-close the connection, and give the client a moment to close its side.

        A full close with unread input would reset the connection, and the client might lose the final message.
        """
        if self._closing():
            return
        self._flush()
        self._tcp.writeSequence([*reversed(self._pieces), bytes(self._unsent)])
        self._leave(reason)
        self._port.closing(self)
        self._tcp.unregisterProducer()
        self._tcp.resumeProducing()  # further input is discarded
        self._tcp.loseWriteConnection()
        self._set_deadline(CLOSE_TIMEOUT_S, self._tcp.abortConnection)

    def abort(self, reason: str = "") -> None:
        """Drop the connection and its unsent data, even if it is already closing."""
        self._leave(reason)
        self._tcp.abortConnection()

    def reject(self, reason: str) -> None:
        """Reject a connection that has not yet sent ClientHello, because the port is full."""
        if self._port.has_tls and not self._start and not ISSLTransport.providedBy(self._tcp):
            self.close(f"rejected: {reason}")  # a TLS client would take a plaintext message for a permanent error
        else:
            self._connection.reject(RefusalCode.FULL, reason)

    def _leave(self, reason: str) -> None:
        """Enter the closing state and release the connection's resources. Log ``reason`` unless it is empty."""
        self._clear_deadline()
        if self._closing():
            return
        self._state = _State.CLOSING
        self._partial = False
        self._decoder = FrameDecoder(family=CLIENTS)  # free the buffered input
        self._port.budget.leave(self)
        self._unsent.clear()
        self._pieces.clear()
        self._clear_unread()
        self._connection.gone()
        if reason:
            log.warn(
                "closing the connection of client {program!r} at {host}: {reason}",
                program=self._connection.program, host=self._tcp.getPeer().host, reason=reason,
            )  # fmt: skip

    def _set_deadline(self, delay_s: float, on_timeout: Callable[[], None]) -> None:
        self._clear_deadline()
        self._deadline = self._port.reactor.callLater(delay_s, on_timeout)

    def _clear_deadline(self) -> None:
        if self._deadline is not None and self._deadline.active():
            self._deadline.cancel()
        self._deadline = None

    def _on_hello_timeout(self) -> None:
        self._connection.refuse(
            RefusalCode.TIMEOUT,
            f"no ClientHello received within {self._port.hello_timeout_s:g} s; this is {CLIENTS.port}, "
            "where the client must send the first message",
        )

    # --- receiving ---

    @override
    def dataReceived(self, data: bytes) -> None:
        if self._state is _State.GREETING and len(self._start) < _START_BYTES:
            self._start += data[: _START_BYTES - len(self._start)]
        self._port.budget.mark_active(self)
        self._read(data)

    def _read(self, data: bytes) -> None:
        for message in self._messages(data):
            if isinstance(message, RemoteProtocolError):
                self._on_malformed(message)
                return
            if self._partial:
                self._on_complete_frame()
            if type(message) is AskWork and self._socket is not None:
                limit_unacknowledged(self._socket, INSTANCE_UNACKNOWLEDGED_S)
            self._connection.received(message)
            if self._state is _State.GREETING and self._connection.session:
                self._on_handshake()
        if self._state is _State.OPEN and not self._full and self._decoder.buffered_bytes:
            self._on_partial_frame()

    def _on_partial_frame(self) -> None:
        """Reserve memory for a partially received frame, and start a timeout for the rest of the frame."""
        if not self._port.budget.enter(self, self._decoder.begun_bytes):
            self._awaits_budget, self._partial = True, False
            self._clear_deadline()
            self._tcp.pauseProducing()
        elif not self._partial:
            self._partial = True
            self._set_deadline(FRAME_S, self._on_frame_timeout)

    def on_budget_available(self) -> None:
        """Resume reading a partially received frame, now that memory is reserved for it."""
        self._awaits_budget = False
        if not self._full:
            self._on_partial_frame()
            self._tcp.resumeProducing()

    def on_stalled(self) -> None:
        """Disconnect the client, because its partial frame has stalled while other clients are waiting for memory."""
        if not self._full:  # otherwise the stall is due to this node having paused reading
            self._connection.refuse(
                RefusalCode.TIMEOUT,
                "a partial message stalled while other clients were waiting for memory; send smaller messages",
            )

    def _on_complete_frame(self) -> None:
        self._partial = False
        self._clear_deadline()
        self._port.budget.leave(self)

    def _on_frame_timeout(self) -> None:
        self._connection.refuse(
            RefusalCode.TIMEOUT, f"message still incomplete after {FRAME_S:g} s; send smaller messages"
        )

    def _messages(self, data: bytes) -> Iterator[ClientMessage | RemoteProtocolError]:
        """Yield the decoded messages, followed by the decoding error, if any.

        The error is yielded to distinguish it from errors raised while handling a message.  Decoding stops when the
        connection closes, and pauses while the client is not reading its responses.
        """
        if self._closing():
            return
        try:
            for message in self._decoder.feed(data):
                yield message
                if self._full or self._closing():
                    return
        except RemoteProtocolError as error:
            yield error

    def _on_handshake(self) -> None:
        """Enter the open state after a successful handshake."""
        self._state = _State.OPEN
        self._decoder.frame_bytes_max = self._port.frame_bytes_max
        self._clear_deadline()
        self._port.handshake_completed(self)

    def _on_malformed(self, error: RemoteProtocolError) -> None:
        start = self._start
        if start in _HTTP_STARTS:
            send(self._tcp, _http_response())
            self.close("the client sent HTTP to the native port")
        elif start.startswith(_TLS_START):
            self._connection.refuse(
                RefusalCode.PROTOCOL_ERROR, f"TLS is not enabled on {CLIENTS.port}; connect without TLS"
            )
        else:
            self._connection.refuse(RefusalCode.PROTOCOL_ERROR, error.reply)

    # --- sending ---

    def _send_message(self, message: ToClient) -> None:
        frame = encode_frame(message)
        if type(message) is Changes and len(frame) > SMALL_BYTES:
            self._flush()
            if not self._full:
                self._send_shared(frame)
                return
        if self._full:
            self._send_while_full(frame)
            return
        if not self._frames:
            self._port.turn.at_end_first(self._flush)
        self._frames.append(frame)
        self._frames_bytes += len(frame)
        if self._frames_bytes > GATHERED_BYTES_MAX:
            self._flush()  # only a write reveals whether the client is reading

    def _send_shared(self, frame: bytes) -> None:
        """Send a large watch response, and share the pieces that have to wait with the other connections.

        The responses to different queries differ only in the frame's header, and in the fields after the entries.
        """
        starts = [*range(0, len(frame) - CHANGES_TAIL_BYTES, SMALL_BYTES), len(frame) - CHANGES_TAIL_BYTES]
        self._pieces = [frame[start:end] for start, end in pairwise([*starts, len(frame)])][::-1]
        self._write_unsent()
        self._pieces = [self._port.responses.hold_shared(self._share, piece) for piece in self._pieces]

    def _send_while_full(self, frame: bytes) -> None:
        self._unsent += frame
        self._port.responses.hold(self._share, len(frame))
        self.unread_bytes += len(frame)
        self._port.unread_bytes += len(frame)
        if self.unread_bytes > self._port.unread_bytes_max:
            self.abort(f"more than {self._port.unread_bytes_max} bytes of responses are unread")
        self._port.limit_unread()

    def _clear_unread(self) -> None:
        self._port.unread_bytes -= self.unread_bytes
        self.unread_bytes = 0

    def _flush(self) -> None:
        """Write the frames collected in this reactor turn."""
        frames, self._frames, self._frames_bytes = self._frames, [], 0
        if not frames:
            return
        data = b"".join(frames)
        if len(data) <= SMALL_BYTES:
            send(self._tcp, data)
        else:
            self._unsent += data
            self._write_unsent()
        if self._full:
            self._port.responses.hold(self._share, len(data))

    def _write_unsent(self) -> None:
        """Write in pieces until the transport is full.

        Data that stays here shows whether a slow client makes progress, and is freed as soon as the client is gone.
        """
        while self._pieces and not self._full:
            send(self._tcp, self._pieces.pop())
        while self._unsent and not self._full:
            piece = bytes(self._unsent[:SMALL_BYTES])
            del self._unsent[:SMALL_BYTES]
            send(self._tcp, piece)

    def _close_connection(self) -> None:
        self.close(self._connection.refusal and f"rejected: {self._connection.refusal}")

    def pauseProducing(self) -> None:
        """Stop reading requests, because the client reads its responses too slowly."""
        self._full = True
        self._tcp.pauseProducing()
        self._connection.pause()
        if self._state is _State.OPEN:
            self._set_deadline(self._port.unread_s, self._on_unread_timeout)

    def resumeProducing(self) -> None:
        """Resume sending responses and reading requests, because the transport's buffer has drained."""
        self._full = False
        self._share.has_progressed = True
        self._write_unsent()
        if self._full:
            return
        self._clear_unread()
        drained, self._share = self._share, Share(self._on_unread_stalled)
        if self._partial:
            self._set_deadline(FRAME_S, self._on_frame_timeout)
        elif self._state is _State.OPEN:
            self._clear_deadline()
        self._port.responses.release(drained)  # first, so that the waiting responses are sent before new ones
        self._connection.resume()
        if not self._full:
            self._read(b"")  # process input that was buffered before the pause
        if not self._full and not self._awaits_budget:
            self._tcp.resumeProducing()

    def stopProducing(self) -> None:
        """Do nothing, because :meth:`connectionLost` handles the disconnect."""

    def _on_unread_timeout(self) -> None:
        self.abort(f"responses have been unread for {self._port.unread_s:g} s")

    def _on_unread_stalled(self) -> None:
        self.abort("its responses are unread while other clients are waiting for memory")


class ClientPort(Factory):
    """The protocol factory of the native client port.

    :param reactor: the clock for timeouts.
    :param hello_timeout_s: how long a new connection may take to send ClientHello.
    :param unread_bytes_max: how many bytes of responses a client may leave unread before it is disconnected.
    :param unread_s: how long a client may leave responses unread before it is disconnected.
    :param responses: the node's memory budget for large responses.
    :param has_tls: whether the port's listener accepts TLS.
    """

    noisy = False

    def __init__(
        self,
        connections: ClientConnections,
        reactor: Any,
        hello_timeout_s: float = HELLO_TIMEOUT_S,
        unread_bytes_max: int = UNREAD_BYTES_MAX,
        unread_s: float = UNREAD_S,
        turn: EndOfTurnQueue | None = None,
        responses: ResponseBudget | None = None,
        has_tls: bool = False,
    ) -> None:
        self.has_tls = has_tls
        self.connections = connections
        self.reactor = reactor
        self.turn = turn or EndOfTurnQueue(reactor)
        self.hello_timeout_s = hello_timeout_s
        self.unread_bytes_max = unread_bytes_max
        self.unread_s = unread_s
        self.frame_bytes_max = min(connections.facts.payload_bytes_max + FRAME_SPARE_BYTES, FRAME_BYTES_MAX)
        self.budget = ReceiveBudget(reactor)
        self.responses = responses or ResponseBudget(reactor)
        self.unread_bytes = 0  #: the total of all connections
        self._open: dict[ClientProtocol, None] = {}
        self._awaiting_hello: dict[ClientProtocol, None] = {}  # waiting for ClientHello, oldest first
        self._closing: dict[ClientProtocol, None] = {}  # half-closed, oldest first
        self._closed: Deferred[None] | None = None

    @override
    def buildProtocol(self, addr: IAddress | None) -> ClientProtocol | None:
        """Create the protocol for a new connection, or return None if the port is closed."""
        return None if self._closed is not None else ClientProtocol(self)

    def close(self) -> Deferred[None]:
        """Flush and close all connections.  The caller stops the listening port.

        :return: a Deferred that fires when all connections are closed, within :data:`CLOSE_TIMEOUT_S`.
        """
        self._closed = Deferred()
        for connection in tuple(self._open):
            connection.close("")
        self._check_all_gone()
        return self._closed

    # --- called by the connections ---

    def opened(self, connection: ClientProtocol) -> None:
        """Register a new connection, and evict another one if there are too many."""
        self._open[connection] = None
        self._awaiting_hello[connection] = None
        if len(self._open) - len(self._closing) > self.connections.facts.clients_max + BESIDE_MAX:
            self._evict_one()
        if len(self._closing) > BESIDE_MAX:
            next(iter(self._closing)).abort()

    def _evict_one(self) -> None:
        """Close one connection to free a slot for a new one.

        A standby connection, which a client keeps open only for failover, is closed first. If there is none, the oldest
        connection that has not sent ClientHello is closed.
        """
        if not self.connections.evict_standby():
            next(iter(self._awaiting_hello)).reject(
                f"{len(self._awaiting_hello)} connections to this node have not sent ClientHello yet, "
                "and limits.clients "
                f"allows {self.connections.facts.clients_max} clients; connect to another node, or raise the limit"
            )

    def limit_unread(self) -> None:
        """Disconnect the client with the most unread bytes, if all clients together have too many."""
        bytes_max = UNREAD_TOTAL_FACTOR * self.unread_bytes_max
        while self.unread_bytes > bytes_max:
            slowest = max(self._open, key=lambda connection: connection.unread_bytes)
            slowest.abort(f"more than {bytes_max} bytes of responses are unread, and this client has the largest share")

    def handshake_completed(self, connection: ClientProtocol) -> None:
        """Record that a connection has completed its handshake."""
        self._awaiting_hello.pop(connection, None)

    def closing(self, connection: ClientProtocol) -> None:
        """Record that a connection is half-closed."""
        self._awaiting_hello.pop(connection, None)
        self._closing[connection] = None

    def gone(self, connection: ClientProtocol) -> None:
        """Remove a closed connection."""
        del self._open[connection]
        self._awaiting_hello.pop(connection, None)
        self._closing.pop(connection, None)
        self._check_all_gone()

    def _check_all_gone(self) -> None:
        if self._closed is not None and not self._open and not self._closed.called:
            self._closed.callback(None)


def _http_response() -> bytes:
    text = (
        f"This is not the HTTP port of this node but {CLIENTS.port}, for applications that use txvbcast.client.\n"
        "HTTP is served at the address under listen.http in the node's configuration, usually one port higher.\n"
    ).encode()
    return (
        b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n"
        b"Content-Length: %d\r\n\r\n%b" % (len(text), text)
    )
