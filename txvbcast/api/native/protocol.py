"""The TCP port of a node's clients: bytes to messages and back, and who may stay.

**Back-pressure.**  While a client does not read its answers, nothing more is read of its
requests; so what waits for it is bounded by what it may have asked.  One that lets too much
gather, or reads nothing for too long, is disconnected.

What is said in one turn of the reactor is written at its end, at once.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterator
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IAddress, IDelayedCall, IPushProducer
from twisted.internet.protocol import Factory, connectionDone
from twisted.internet.protocol import Protocol as TwistedProtocol
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.api.listeners.receive_budget import ReceiveBudget
from txvbcast.api.native.registry import ClientConnections
from txvbcast.api.native.session import ClientConnection
from txvbcast.errors import RemoteProtocolError
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.runtime.sockets import prepare, send
from txvbcast.security.access import AuthContext
from txvbcast.wire.client_messages import ClientMessage, ToClient
from txvbcast.wire.codec import CLIENTS, FrameDecoder, encode_frame
from txvbcast.wire.limits import FRAME_BYTES_MAX

log = Logger()

#: How long a new connection may take to say ClientHello.
HELLO_TIMEOUT_S: Final = 5.0

#: The longest ClientHello that is read: nobody has said yet who he is.
HELLO_BYTES_MAX: Final = 4096

#: A frame may hold so much besides one payload of ``limits.payload``: many small transactions, or keys of one query.
FRAME_SPARE_BYTES: Final = 4 * 1024 * 1024

#: How long a frame may take to come, from its first byte on.
FRAME_S: Final = 30.0

#: Connections that may be there beyond ``limits.clients``: of those who have still to say ClientHello, or to hear
#: that there is no place.
BESIDE_MAX: Final = 64

#: What may wait for a client that does not read, and for how long.
UNREAD_BYTES_MAX: Final = 64 * 1024 * 1024
UNREAD_S: Final = 30.0

#: Answers of one turn are written together up to about so many bytes.
GATHERED_BYTES_MAX: Final = 1 << 16

#: How long a client may take to close its side after we closed ours.
CLOSE_TIMEOUT_S: Final = 1.0

_HTTP_STARTS: Final = (b"GET ", b"HEAD", b"POST", b"PUT ", b"DELE", b"OPTI", b"PATC", b"TRAC", b"CONN", b"PRI ")
_TLS_START: Final = b"\x16\x03"
_START_BYTES: Final = 4


class _State(enum.Enum):
    GREETING = "greeting"  # ClientHello is still due
    OPEN = "open"
    CLOSING = "closing"  # nothing is sent or believed any more


@implementer(IPushProducer)
class ClientProtocol(TwistedProtocol):
    """One client's.  As the producer of its transport it is told when that is full."""

    def __init__(self, port: ClientPort) -> None:
        self._port = port
        self._state = _State.GREETING
        self._decoder: FrameDecoder[ClientMessage] = FrameDecoder(HELLO_BYTES_MAX, family=CLIENTS)
        self._start = b""  # the first bytes that came, to tell who speaks another protocol
        self._full = False
        self._half = False  # only a part of a frame is there; it has room, and a deadline
        self._waits = False  # nothing more is read of it before there is room
        self._frames: list[bytes] = []
        self._frames_bytes = 0
        self._unread_bytes = 0
        self._deadline: IDelayedCall | None = None
        self._tcp: Any = None  # provides ITCPTransport, IConsumer and IHalfCloseableDescriptor
        self._connection: ClientConnection

    # --- the connection ------------------------------------------------------------------

    def connectionMade(self) -> None:
        """Twisted's: the connection stands, or goes on with TLS."""
        self._tcp = self.transport
        prepare(self._tcp)
        self._tcp.registerProducer(self, True)
        host, peer = str(self._tcp.getHost().host), str(self._tcp.getPeer().host)
        self._connection = self._port.connections.open(host, self._say, self._hang_up, peer)
        self._set_deadline(self._port.hello_timeout_s, self._hello_is_late)
        self._port.opened(self)

    def meet(self, auth: AuthContext) -> None:
        """The port's word who it is that begins to speak."""
        self._connection.auth = auth

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Twisted's: the connection is gone."""
        self._leave("")
        self._port.gone(self)

    def _closing(self) -> bool:
        return self._state is _State.CLOSING

    def close(self, reason: str) -> None:
        """Send what waits, then end our side, and give the client a moment to end its own.

        An outright close with unread input would reset the connection, and the client might never
        read the last words.
        """
        if self._closing():
            return
        self._send()
        self._leave(reason)
        self._port.closing(self)
        self._tcp.unregisterProducer()
        self._tcp.resumeProducing()  # of input, which is thrown away
        self._tcp.loseWriteConnection()
        self._set_deadline(CLOSE_TIMEOUT_S, self._tcp.abortConnection)

    def abort(self, reason: str = "") -> None:
        """Drop the connection with all that waits in it, also one that is being closed."""
        self._leave(reason)
        self._tcp.abortConnection()

    def reject(self, reason: str) -> None:
        """End the connection before its client has said who it is."""
        self._connection.reject(reason)

    def _leave(self, reason: str) -> None:
        """The one place where a connection begins to end; ``reason`` is empty when nothing was wrong."""
        self._clear_deadline()
        if self._closing():
            return
        self._state = _State.CLOSING
        self._half = False
        self._decoder = FrameDecoder(family=CLIENTS)  # what was read makes room
        self._port.room.leave(self)
        self._connection.gone()
        if reason:
            log.warn(
                "ending the connection of client {program!r} at {host}: {reason}",
                program=self._connection.program, host=self._tcp.getPeer().host, reason=reason,
            )  # fmt: skip

    def _set_deadline(self, delay_s: float, late: Callable[[], None]) -> None:
        self._clear_deadline()
        self._deadline = self._port.reactor.callLater(delay_s, late)

    def _clear_deadline(self) -> None:
        if self._deadline is not None and self._deadline.active():
            self._deadline.cancel()
        self._deadline = None

    def _hello_is_late(self) -> None:
        self._connection.refuse(
            f"no ClientHello came within {self._port.hello_timeout_s:g} s: {CLIENTS.port} was dialled, "
            "where the client speaks first"
        )

    # --- what comes in -------------------------------------------------------------------

    def dataReceived(self, data: bytes) -> None:
        """Twisted's: bytes, cut anyhow."""
        if self._state is _State.GREETING and len(self._start) < _START_BYTES:
            self._start += data[: _START_BYTES - len(self._start)]
        self._port.room.heard(self)
        self._read(data)

    def _read(self, data: bytes) -> None:
        for message in self._messages(data):
            if isinstance(message, RemoteProtocolError):
                self._on_malformed(message)
                return
            if self._half:
                self._on_whole()
            self._connection.received(message)
            if self._state is _State.GREETING and self._connection.session:
                self._on_known()
        if self._state is _State.OPEN and not self._full and self._decoder.buffered_bytes:
            self._on_half()

    def _on_half(self) -> None:
        """Only a part of a frame has come: the rest needs room, and has its time."""
        if not self._port.room.enter(self, self._decoder.begun_bytes):
            self._waits, self._half = True, False
            self._clear_deadline()
            self._tcp.pauseProducing()
        elif not self._half:
            self._half = True
            self._set_deadline(FRAME_S, self._frame_is_late)

    def on_budget_available(self) -> None:
        """The port's word that there is room for the rest of a frame."""
        self._waits = False
        if not self._full:
            self._on_half()
            self._tcp.resumeProducing()

    def on_stalled(self) -> None:
        """The port's word that others wait for the room of a frame that does not come."""
        if not self._full:  # else it is this side that does not read
            self._connection.refuse(
                "only a part of a message has come, and others wait for its room: send smaller ones"
            )

    def _on_whole(self) -> None:
        self._half = False
        self._clear_deadline()
        self._port.room.leave(self)

    def _frame_is_late(self) -> None:
        self._connection.refuse(f"only a part of a message has come within {FRAME_S:g} s: send smaller ones")

    def _messages(self, data: bytes) -> Iterator[ClientMessage | RemoteProtocolError]:
        """The decoder's messages, and last its error, which so is told from one that the node raises.

        They end when the connection does.  While the client does not read its answers they wait.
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

    def _on_known(self) -> None:
        """The client has said who it is, and may stay."""
        self._state = _State.OPEN
        self._decoder.frame_bytes_max = self._port.frame_bytes_max
        self._clear_deadline()
        self._port.known(self)

    def _on_malformed(self, error: RemoteProtocolError) -> None:
        start = self._start
        if start in _HTTP_STARTS:
            send(self._tcp, _http_answer())
            self.close("it speaks HTTP")
        elif start.startswith(_TLS_START):
            self._connection.refuse(f"it speaks TLS; {CLIENTS.port} is without: connect in the clear")
        else:
            self._connection.refuse(error.reply)

    # --- what goes out -------------------------------------------------------------------

    def _say(self, message: ToClient) -> None:
        frame = encode_frame(message)
        if self._full:
            self._say_later(frame)
            return
        if not self._frames:
            self._port.turn.at_end_first(self._send)
        self._frames.append(frame)
        self._frames_bytes += len(frame)
        if self._frames_bytes > GATHERED_BYTES_MAX:
            self._send()  # whether the client reads is known only then

    def _say_later(self, frame: bytes) -> None:
        self._tcp.write(frame)
        self._unread_bytes += len(frame)
        if self._unread_bytes > self._port.unread_bytes_max:
            self.abort(f"it leaves more than {self._port.unread_bytes_max} bytes of answers unread")

    def _send(self) -> None:
        """Write what has gathered in this turn."""
        frames, self._frames, self._frames_bytes = self._frames, [], 0
        if frames:
            send(self._tcp, b"".join(frames))

    def _hang_up(self) -> None:
        self.close(self._connection.refusal and f"refused: {self._connection.refusal}")

    def pauseProducing(self) -> None:
        """The transport's word that it is full: the client is slow to read."""
        self._full = True
        self._tcp.pauseProducing()
        self._connection.hold()
        if self._state is _State.OPEN:
            self._set_deadline(self._port.unread_s, self._is_stuck)

    def resumeProducing(self) -> None:
        """The transport's word that it has passed on everything."""
        self._full = False
        self._unread_bytes = 0
        if self._half:
            self._set_deadline(FRAME_S, self._frame_is_late)
        elif self._state is _State.OPEN:
            self._clear_deadline()
        self._connection.go_on()
        if not self._full:
            self._read(b"")  # what came before we stopped to read
        if not self._full and not self._waits:
            self._tcp.resumeProducing()

    def stopProducing(self) -> None:
        """The transport's word that the connection is lost; :meth:`connectionLost` says it again."""

    def _is_stuck(self) -> None:
        self.abort(f"it has read nothing, or too little, for {self._port.unread_s:g} s")


class ClientPort(Factory):
    """Listen with this.

    :param reactor: provides IReactorTime.
    :param hello_timeout_s: see :data:`HELLO_TIMEOUT_S`; the others likewise.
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
    ) -> None:
        self.connections = connections
        self.reactor = reactor
        self.turn = turn or EndOfTurnQueue(reactor)
        self.hello_timeout_s = hello_timeout_s
        self.unread_bytes_max = unread_bytes_max
        self.unread_s = unread_s
        self.frame_bytes_max = min(connections.facts.payload_bytes_max + FRAME_SPARE_BYTES, FRAME_BYTES_MAX)
        self.room = ReceiveBudget(reactor)
        self._open: dict[ClientProtocol, None] = {}
        self._strangers: dict[ClientProtocol, None] = {}  # those without ClientHello, oldest first
        self._closing: dict[ClientProtocol, None] = {}  # those that hear the last words, oldest first
        self._closed: Deferred[None] | None = None

    def buildProtocol(self, addr: IAddress | None) -> ClientProtocol | None:
        """Twisted's: someone has connected."""
        return None if self._closed is not None else ClientProtocol(self)

    def close(self) -> Deferred[None]:
        """End every connection behind what waits in it; the listening port is the caller's to stop.

        :return: fires when all are gone, after :data:`CLOSE_TIMEOUT_S` at the latest.
        """
        self._closed = Deferred()
        for connection in tuple(self._open):
            connection.close("")
        self._check_all_gone()
        return self._closed

    # --- what the connections tell -----------------------------------------------------------

    def opened(self, connection: ClientProtocol) -> None:
        """A connection stands."""
        self._open[connection] = None
        self._strangers[connection] = None
        if len(self._open) - len(self._closing) > self.connections.facts.clients_max + BESIDE_MAX:
            self._make_room()
        if len(self._closing) > BESIDE_MAX:
            next(iter(self._closing)).abort()

    def _make_room(self) -> None:
        """More have come than may be here: one goes that is the least loss to its client.

        That is one who uses another node; else the one who has said nothing for longest, and may never say anything.
        """
        if not self.connections.give_way():
            next(iter(self._strangers)).reject(
                f"{len(self._strangers)} connections to this node have not said ClientHello yet, and limits.clients "
                f"allows {self.connections.facts.clients_max} clients: connect to another node, or raise it"
            )

    def known(self, connection: ClientProtocol) -> None:
        """Its client has said who it is."""
        self._strangers.pop(connection, None)

    def closing(self, connection: ClientProtocol) -> None:
        """Its client hears the last words."""
        self._strangers.pop(connection, None)
        self._closing[connection] = None

    def gone(self, connection: ClientProtocol) -> None:
        """The connection is no more."""
        del self._open[connection]
        self._strangers.pop(connection, None)
        self._closing.pop(connection, None)
        self._check_all_gone()

    def _check_all_gone(self) -> None:
        if self._closed is not None and not self._open and not self._closed.called:
            self._closed.callback(None)


def _http_answer() -> bytes:
    text = (
        f"This is not the HTTP port of this node but {CLIENTS.port}, for programs that use txvbcast.client.\n"
        "HTTP is served at the address under listen.http in the node's configuration, usually one port higher.\n"
    ).encode()
    return (
        b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain; charset=utf-8\r\nConnection: close\r\n"
        b"Content-Length: %d\r\n\r\n%b" % (len(text), text)
    )
