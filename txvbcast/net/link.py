"""One connection between two nodes: Hello, then messages until it ends.

**Hello.**  The first message of both sides is Hello.  The listening side speaks first; the
dialling side answers with its own only when it has accepted what it read.  A dialler that
reached the wrong node can therefore leave before that node takes its connection for a newer
one of the pair and closes a link that works.  When the answer arrives, both sides have
accepted.  Where both know TLS, that begins behind the first Hello, and Hello is said anew
(:mod:`txvbcast.net.tls`).

**Writing.**  What is sent to a peer within one turn of the reactor leaves as one write.  While
the transport is full the frames wait here, counted; a peer that lets more than
``link_bytes_max`` gather has its connection aborted, and fetches what it missed when it
is linked again.

**Still there?**  A peer may ask whether this process still runs, because another one has come
with the same node id.  The link answers by itself.
"""

from __future__ import annotations

import enum
import re
from collections import deque
from collections.abc import Iterator
from typing import Any, Final, Protocol

import msgspec
from OpenSSL import SSL
from twisted.internet.error import ConnectionDone
from twisted.internet.interfaces import IDelayedCall, IPushProducer
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.core.inputs import Identity
from txvbcast.errors import RemoteProtocolError
from txvbcast.net.tls import Encryption, Securable
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.runtime.sockets import prepare, send
from txvbcast.security.tls_errors import explain
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.limits import FRAME_BYTES_MAX
from txvbcast.wire.messages import Hello, HelloRefused, Message, StartTls, StillThere

#: What programs begin with who take this port for another one of the node.
_OTHERS_BEGIN: Final = {"TLS": re.compile(rb"\x16\x03"), "HTTP": re.compile(rb"[A-Z]{3,7} ")}

#: What may wait for one peer before its connection is aborted.
LINK_BYTES_MAX: Final = 64 * 1024 * 1024

#: About the most that is handed to a transport while more waits behind it.
WRITE_BYTES_MAX: Final = 1024 * 1024

#: How long a new connection may take to say Hello.  The kernel of a frozen peer accepts connections.
HELLO_TIMEOUT_S: Final = 5.0

#: How long a peer may take to close its side after we closed ours.
CLOSE_TIMEOUT_S: Final = 1.0

#: How long a process may take to answer that it is still there.  The machine may be gone and have closed nothing.
ANSWER_TIMEOUT_S: Final = 1.0

#: Why somebody left who was told so first: a program that does not know TLS, as a rule.
_TURNED_AWAY: Final = (
    "it left when it heard that this node has links with TLS alone: it needs a program that knows TLS, and 'security:' "
    "in its configuration"
)

#: How much of a peer's own words goes into a log line.
QUOTED_CHARS_MAX: Final = 300


class Receiver(Protocol):
    """Who hears what the network learns: the driver."""

    def received(self, peer: int, message: Message) -> None:
        """A message of a peer, in the order sent as far as links carry it."""

    def peer_up(self, peer: int, identity: Identity, vms: tuple[str, ...]) -> None:
        """A link to a peer was opened and both Hello were accepted."""

    def peer_down(self, peer: int, reason: str) -> None:
        """The link is gone: exactly once after each ``peer_up``."""

    def peer_refused(self, peer: int) -> None:
        """The link was lost, and the peer's machine says that nobody listens at its address."""

    def identity(self) -> Identity:
        """What this node says of itself now, on a new link."""

    def speaks_for(self, peer: int, identity: Identity) -> bool:
        """Whether that process works on the disk that the log names for the peer."""

    def objection(self, peer: int, identity: Identity) -> str | None:
        """Why there is to be no link with a peer that says this of itself; None: there may be one."""

    def conflict(self, peer: int, identity: Identity) -> str | None:
        """Return why the peer's log conflicts with this node's, or None if they may link."""

    def peer_diverged(self, peer: int, identity: Identity, reason: str) -> None:
        """Handle a link that either side has rejected because of such a conflict."""

    def removal_notice(self, peer: int) -> str | None:
        """Why the process of a peer is to end, because it was removed from the cluster; None: it was not."""

    def superseded(self, reason: str) -> None:
        """Another process is this node, and this one is to stop; told once."""


class LinkOwner(Protocol):
    """Who keeps the links: what a link needs to know, and whom it tells.

    :ivar reactor: provides IReactorTime.
    :ivar turn: the reactor's turns.
    :ivar node_id: this node.
    :ivar encryption: how it speaks with its peers.
    """

    reactor: Any
    turn: EndOfTurnQueue
    node_id: int
    encryption: Encryption
    receiver: Receiver
    hello_timeout_s: float
    link_bytes_max: int

    def hello(self) -> Hello:
        """What this node says first on a new link."""

    def refusal(self, link: Link, theirs: Hello) -> HelloRefused | None:
        """What a peer that says this Hello on ``link`` is told when it is refused; None: it is not."""

    def rivalled(self, reason: str, linked_s: float) -> None:
        """A peer hears another process with this node's id, and has been linked with it for so long."""

    def opened(self, link: Link) -> None:
        """The connection stands; Hello is due."""

    def up(self, link: Link, hello: Hello) -> None:
        """Its Hello was accepted."""

    def refused(self, link: Link, reason: str) -> None:
        """One of the two sides will not go on; the connection is being closed."""

    def diverged(self, link: Link, theirs: Hello, reason: str) -> None:
        """Handle a link that either side has rejected because the logs have diverged; ``theirs`` is not checked yet."""

    def gone(self, link: Link, reason: str) -> None:
        """The connection is no more; the last that is heard of it."""


class _State(enum.Enum):
    GREETING = "greeting"  # Hello is still due, or due again
    UP = "up"
    CLOSING = "closing"  # nothing is sent or believed any more


@implementer(IPushProducer)
class Link(Securable):
    """One connection to a peer, accepted or dialled.

    As the producer of its transport it is told when that is full.

    :ivar dialled: the id of the node that was dialled; None on an accepted connection.
    :ivar peer: the id of the node at the other end, 0 until its Hello is accepted.
    :ivar said_id: the id that the other end says it has, accepted or not; 0: it has said none.
    :ivar up_since_s: the reactor's time when it was, None before.
    :ivar was_lost: whether the connection is gone and this side did not end it.
    :ivar was_ended: whether the process at the other end did; without TLS nobody can tell that from its death.
    :ivar answered_s: the reactor's time when the peer said that it is still there, None since it was asked.
    """

    def __init__(self, keeper: LinkOwner, dialled: int | None) -> None:
        super().__init__(keeper.encryption, dialled is not None)
        self.dialled = dialled
        self.peer = 0
        self.said_id = 0
        self.up_since_s: float | None = None
        self.was_lost = False
        self.was_ended = False
        self.answered_s: float | None = None
        self._keeper = keeper
        self._state = _State.GREETING
        self._reason = ""
        self._frames: deque[bytes] = deque()
        self._frames_bytes = 0
        self._full = False
        self._in_transport_bytes = 0
        self._deadline: IDelayedCall | None = None

    @property
    def host(self) -> str:
        """The address at the other end, without the port."""
        return str(self.transport.getPeer().host)

    @property
    def whom(self) -> str:
        """The other end, for people."""
        known = self.peer or self.dialled
        return f"node {known}" if known else f"a peer at {self.host}"

    @property
    def was_visit(self) -> bool:
        """Whether somebody came and left without a word, as a peer does to see if anybody listens."""
        has_spoken = self.peer or self._decoder.buffered_bytes or (self._has_begun_tls and self.shown is None)
        return self.dialled is None and self.was_lost and not has_spoken and not self.was_turned_away

    @property
    def was_turned_away(self) -> bool:
        """Whether the other end has left because it would have had to begin TLS."""
        return self._reason == _TURNED_AWAY

    def is_closing(self) -> bool:
        """Whether it is about to end: nothing is sent or believed any more."""
        return self._state is _State.CLOSING

    # --- the connection ----------------------------------------------------------------

    def connectionMade(self) -> None:
        """Twisted's: the connection stands."""
        prepare(self.transport)
        self._deadline = self._keeper.reactor.callLater(self._keeper.hello_timeout_s, self._hello_is_late)
        if self.dialled is None:
            self.transport.write(encode_frame(self._encryption.opening(self._keeper.hello())))
        self._keeper.opened(self)

    def handshakeCompleted(self) -> None:
        """Twisted's: both ends have shown their certificates, and the one that has accepted speaks first again."""
        super().handshakeCompleted()
        if self.dialled is None:
            self._say_hello()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Twisted's: the connection is gone."""
        self.was_lost = not self.is_closing()
        self.was_ended = self.was_lost and self.shown is not None and reason.check(ConnectionDone) is not None
        self._leave(self._reason or self._why_lost(reason))
        if self.was_lost and not self.peer and reason.check(SSL.Error):
            self._keeper.refused(self, self._reason)
        self._keeper.gone(self, self._reason)

    def _why_lost(self, failure: Failure) -> str:
        assert failure.value is not None
        if not failure.check(ConnectionDone):
            return explain(failure.value).rstrip(".")
        is_told_first = self.dialled is None and not (self._encryption.has_plain or self._has_begun_tls)
        return _TURNED_AWAY if is_told_first else "it closed the connection"

    def abort(self, reason: str) -> None:
        """Drop the connection with all that waits in it; the keeper hears of it in a later turn."""
        if self.is_closing():
            return
        self._leave(reason)
        self.transport.abortConnection()

    def close(self, reason: str, last_words: bytes = b"") -> None:
        """Send what waits, then end our side, and give the peer a moment to end its own.

        An outright close with unread input would reset the connection, and the peer might never
        read the last words.

        :param last_words: a frame to send behind all others.
        """
        if self.is_closing():
            return
        if self._state is _State.UP:
            self.transport.unregisterProducer()
        self.transport.write(b"".join((*self._frames, last_words)))
        self._leave(reason)
        self.transport.loseWriteConnection()
        self._deadline = self._keeper.reactor.callLater(CLOSE_TIMEOUT_S, self.transport.abortConnection)

    def refuse(self, refusal: HelloRefused) -> None:
        """Tell the peer why, and close."""
        self.close(refusal.reason, encode_frame(msgspec.structs.replace(refusal, node_id=self._keeper.node_id)))
        self._keeper.refused(self, refusal.reason)

    def _hello_is_late(self) -> None:
        self.abort(f"it did not say Hello within {self._keeper.hello_timeout_s:g} s")

    def _leave(self, reason: str) -> None:
        self._state = _State.CLOSING
        self._reason = reason
        self._frames.clear()
        self._frames_bytes = 0
        self._drop_deadline()

    def _drop_deadline(self) -> None:
        if self._deadline is not None and self._deadline.active():
            self._deadline.cancel()

    # --- what comes in -----------------------------------------------------------------

    def dataReceived(self, data: bytes) -> None:
        """Twisted's: bytes, cut anyhow.

        What the receiver raises goes through: Twisted logs it and closes the connection.
        """
        for message in self._messages(data):
            if isinstance(message, RemoteProtocolError):
                self.refuse(HelloRefused(message.reply))
            else:
                self._on_message(message)

    def _messages(self, data: bytes) -> Iterator[Message | RemoteProtocolError]:
        """The decoder's messages, and last its error, which so is told from one that the receiver raises.

        They end as soon as the link does: what follows is not believed.
        """
        if self.is_closing():
            return
        try:
            for message in self._decoder.feed(data):
                yield message
                if self.is_closing():
                    return
        except RemoteProtocolError as error:
            is_stranger = self.dialled is None and self._state is _State.GREETING
            yield (_mistaken(data) if is_stranger else None) or error

    def _on_message(self, message: Message) -> None:
        if self._state is _State.GREETING:
            self._on_greeting(message)
        elif isinstance(message, HelloRefused):
            self._on_refused(message)
        elif isinstance(message, StillThere):
            self._on_still_there(message)
        elif isinstance(message, Hello | StartTls):
            self.refuse(HelloRefused(f"a second {type(message).__name__} came on one link"))
        else:
            self._keeper.receiver.received(self.peer, message)

    def _on_greeting(self, message: Message) -> None:
        if isinstance(message, StartTls):
            self.said_id = message.node_id
        if self._begins_tls(message):
            return
        if isinstance(message, HelloRefused):
            self._on_refused(message)
        elif isinstance(message, Hello):
            self._on_hello(message)
        else:
            self.refuse(HelloRefused(f"{type(message).__name__} came before Hello"))

    def _on_hello(self, hello: Hello) -> None:
        self.said_id = hello.node_id
        refusal = self._keeper.refusal(self, hello)
        if refusal is not None:
            self.refuse(refusal)
            if refusal.diverged:
                self._keeper.diverged(self, hello, refusal.reason)
            return
        self._drop_deadline()
        if self.dialled is not None:
            self._say_hello()
        self.peer = hello.node_id
        self.up_since_s = self._keeper.reactor.seconds()
        self._state = _State.UP
        self._decoder.frame_bytes_max = FRAME_BYTES_MAX
        self.transport.registerProducer(self, True)
        self._keeper.up(self, hello)

    def _on_refused(self, message: HelloRefused) -> None:
        """The peer will not go on; of a rival only a member is believed, which has said Hello before."""
        why = _printable(message.reason)
        reason = f"it refused the link: {why}"
        if isinstance(message.node_id, int):
            self.said_id = message.node_id
        self.close(reason, b"" if self.shown else self._encryption.excuse(message))
        self._keeper.refused(self, reason)
        if message.diverged:
            self._keeper.diverged(self, message.diverged, why)
        if self.peer and isinstance(message.rival_ms, int):
            self._keeper.rivalled(why, message.rival_ms / 1000)

    def _on_still_there(self, message: StillThere) -> None:
        if message.answer:
            self.answered_s = self._keeper.reactor.seconds()
            self._drop_deadline()
        else:
            self._say(StillThere(answer=True))

    # --- what goes out -----------------------------------------------------------------

    def _say_hello(self) -> None:
        self.transport.write(encode_frame(self._keeper.hello()))

    def _say(self, message: Message) -> None:
        self.send(encode_frame(message))
        self.flush()

    def ask(self) -> None:
        """Ask the peer whether it is still there, unless it is being asked; without an answer the link is aborted."""
        if self._deadline is not None and self._deadline.active():
            return
        self.answered_s = None
        self._deadline = self._keeper.reactor.callLater(ANSWER_TIMEOUT_S, self._answer_is_late)
        self._say(StillThere(answer=False))

    def _answer_is_late(self) -> None:
        self.abort(f"it did not say within {ANSWER_TIMEOUT_S:g} s that it is still there, and another process has come")

    def send(self, frame: bytes) -> None:
        """Add a frame to what the next :meth:`flush` writes."""
        if self._state is not _State.UP:
            return
        self._frames.append(frame)
        self._frames_bytes += len(frame)
        waiting_bytes = self._frames_bytes + self._in_transport_bytes
        if waiting_bytes > self._keeper.link_bytes_max:
            self.abort(
                f"{waiting_bytes} bytes wait to be read by it, more than the {self._keeper.link_bytes_max} "
                "that may; it gets the rest when it is linked again"
            )

    def flush(self) -> None:
        """Write what waits, unless the transport is full."""
        while self._frames and not self._full:
            batch = self._next_batch()
            send(self.transport, batch)
            self._in_transport_bytes = len(batch) if self._full else 0

    def _next_batch(self) -> bytes:
        """Frames to write at once; bounded, because what has left a full transport is only known when all has."""
        batch = [self._frames.popleft()]
        batch_bytes = len(batch[0])
        while self._frames and batch_bytes + len(self._frames[0]) <= WRITE_BYTES_MAX:
            batch.append(self._frames.popleft())
            batch_bytes += len(batch[-1])
        self._frames_bytes -= batch_bytes
        return b"".join(batch)

    def pauseProducing(self) -> None:
        """The transport's word that it is full."""
        self._full = True

    def resumeProducing(self) -> None:
        """The transport's word that it has passed on everything."""
        self._full = False
        self._in_transport_bytes = 0
        self.flush()

    def stopProducing(self) -> None:
        """The transport's word that the connection is lost; :meth:`connectionLost` says it with the reason."""


def identity_of(hello: Hello) -> Identity:
    """What a Hello says of its sender's process and disk."""
    return Identity(**{name: getattr(hello, name) for name in Identity.__struct_fields__})


def _printable(text: str) -> str:
    """A peer's words for a log: without control characters, and not endless."""
    return "".join(char if char.isprintable() else "?" for char in text[:QUOTED_CHARS_MAX])


def _mistaken(data: bytes) -> RemoteProtocolError | None:
    """What to say to a program that has not come as a node does, if it is known what it speaks."""
    spoken = next((name for name, beginning in _OTHERS_BEGIN.items() if beginning.match(data)), None)
    if spoken is None:
        return None
    return RemoteProtocolError(f"it speaks {spoken}, and this port is for the other nodes (listen.peer)")
