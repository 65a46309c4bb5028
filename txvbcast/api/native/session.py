"""One client's dealings with a node: what it asks, and what it is told.

No sockets and no clock: the port of a real node and the simulator put messages in and take
messages out.  Transactions go to the driver batch by batch and are answered by it batch by
batch (:class:`Batch` is its sink); everything else is :mod:`txvbcast.api.native.queries`.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, Protocol

import attrs
import msgspec

from txvbcast.api.interfaces import Event, EventLog, Leases, ProgramManager
from txvbcast.api.native.external_managers import served
from txvbcast.api.native.kv import stores
from txvbcast.api.native.queries import Queries, QueryNode, kind_of
from txvbcast.errors import Forbidden, SubmissionError
from txvbcast.kv.manager import KeyValueManager
from txvbcast.security.access import NOBODY, OPEN, WITHOUT_TLS, Access, Open, Unknown, Visitor
from txvbcast.security.requirements import check_manager, check_transaction, may_all
from txvbcast.wire.client_messages import (
    CLIENT_OPCODES,
    ClientHello,
    ClientMessage,
    Committed,
    Failed,
    FailureKind,
    Leaving,
    NodeLine,
    Ping,
    Pong,
    Query,
    Refused,
    Submit,
    ToClient,
    Unfollow,
    Welcome,
)
from txvbcast.wire.labels import label_of_one, neighbours
from txvbcast.wire.limits import REQUEST_ID_CHARS_MAX, TIMEOUT_MS_MAX, VERSION
from txvbcast.wire.messages import Label, Mode

#: Transactions that may be unanswered on one connection, however many the node may keep pending: twice what keeps a
#: node busy.  More would only wait between client and node, where nobody counts how long.
OUTSTANDING_MAX: Final = 2048

#: The results in one message have about so many bytes at most; the rest follow in the next one.
RESULTS_BYTES_MAX: Final = 4 * 1024 * 1024

#: One result of more bytes is not told.
RESULT_BYTES_MAX: Final = 16 * 1024 * 1024

#: Characters of a client's name for itself.
SESSION_CHARS_MAX: Final = 64

#: How much of a client's own words goes into a text.
_QUOTED_CHARS_MAX: Final = 80

#: How much is said about a request that was wrong: it may quote the request.
_REASON_CHARS_MAX: Final = 400


class ClientNode(QueryNode, Protocol):
    """The driver, as far as clients use it; see there for duties and errors."""

    @property
    def events(self) -> EventLog:
        """What happened in the cluster, as this node saw it."""

    def hand_in(
        self, payloads: tuple[bytes, ...], labels: tuple[Label, ...], mode: Mode, timeout_s: float, sink: Batch
    ) -> int:
        """Hand in transactions; each is answered once."""

    def forget(self, ticket: int) -> None:
        """Nobody listens to the answers any more."""


@attrs.frozen
class PortFacts:
    """What a node says of itself and its cluster, and its bounds.

    :ivar outstanding_max: transactions that may be unanswered on one connection.
    :ivar clients_max: that may be connected.
    :ivar nodes: all nodes of the cluster, given the host by which a client reached this one.
    :ivar heartbeat_timeout_ms: of this node.
    """

    cluster_id: str
    cluster_name: str
    node_id: int
    payload_bytes_max: int
    outstanding_max: int
    clients_max: int
    nodes: Callable[[str], tuple[NodeLine, ...]]
    heartbeat_timeout_ms: int


class ClientConnections:
    """All clients of one node.

    :param key_values: the stores that clients may read.
    :param leases: the clock of the first store's leases.
    :param later: calls a function at the end of the present turn of the event loop.
    :param managers: those that programs serve.
    :param access: who may what; by default everybody everything.
    :param by_token: finds out whose token that is, given it and the address from which it came; raises
        :class:`~txvbcast.security.access.Unknown`.
    """

    def __init__(
        self,
        node: ClientNode,
        key_values: Iterable[KeyValueManager],
        facts: PortFacts,
        leases: Leases | None = None,
        later: Callable[[Callable[[], None]], None] = lambda call: call(),
        managers: Iterable[ProgramManager] = (),
        access: Access | None = None,
        by_token: Callable[[str, str], Visitor] = lambda token, address: OPEN,
    ) -> None:
        self.node = node
        self.access = access or Open()
        self.by_token = by_token
        self.key_values = stores(key_values, leases, later)
        self.served = served(managers, later)
        self.facts = facts
        self.life = secrets.token_urlsafe(9)  # names the count of this node's events, which begins with it
        self.leaving: str = ""  # why the node stops, once it does
        self._open: dict[ClientConnection, None] = {}
        self._standbys: dict[ClientConnection, None] = {}  # their clients use other nodes; who came first is first
        self._unsubscribe = node.events.subscribe(self._on_event)

    def open(
        self, host: str, say: Callable[[ToClient], None], hang_up: Callable[[], None], peer: str = ""
    ) -> ClientConnection:
        """A connection for a client that has come.

        :param host: the address of this node by which it came.
        :param say: sends it a message; may be called in the middle of a call of the connection.
        :param hang_up: ends the connection behind the last message.
        :param peer: the client's address.
        """
        return ClientConnection(self, host, say, hang_up, peer)

    def leave(self, reason: str) -> None:
        """The node stops: tell every client, and let no other one in."""
        self.leaving = reason
        self._unsubscribe()
        self._tell_leaving(reason, 0)

    def enter(self, connection: ClientConnection, standby: bool) -> str:
        """A client has said who it is.  Why it may not stay, empty: it may.

        :param standby: it uses another node already, and takes nobody's place here.
        """
        if self.leaving:
            return f"{self.leaving}: connect to another one"
        if self.is_full and (standby or not self.give_way()):
            return self.full
        self._open[connection] = None
        self.place(connection, standby)
        return ""

    @property
    def connected(self) -> int:
        """How many there are."""
        return len(self._open)

    @property
    def is_full(self) -> bool:
        """Whether there are as many clients as there may be, those counted that only want this node at hand."""
        return len(self._open) >= self.facts.clients_max

    @property
    def full(self) -> str:
        """What a client hears that finds no place."""
        return (
            f"{len(self._open)} clients are connected to this node, and limits.clients allows no more: "
            "connect to another node, or raise it"
        )

    def place(self, connection: ClientConnection, standby: bool) -> None:
        """Note whether a client that is here uses this node, or only wants it at hand."""
        if standby:
            self._standbys[connection] = None
            connection.queries.on_standby()
        else:
            self._standbys.pop(connection, None)

    def give_way(self) -> bool:
        """Send one away that uses another node; False: there is none."""
        connection = next(iter(self._standbys), None)
        if connection is not None:
            connection.leave("a client that has no other node takes the place")
        return connection is not None

    def tell_nodes(self) -> None:
        """Other nodes belong to the cluster, or are to be found elsewhere: tell every client."""
        for connection in tuple(self._open):
            connection.tell_nodes()

    def gone(self, connection: ClientConnection) -> None:
        """A client has left."""
        self._open.pop(connection, None)
        self._standbys.pop(connection, None)

    def usable(self) -> tuple[bool, bool]:
        """Whether this node takes transactions now as one of the normal ones, or else passes them on to these."""
        status = self.node.status()
        has_master = status["master"] is not None and status["quorum"]["ok"]
        is_normal = status["state"] == "normal"
        return has_master and is_normal, has_master and not is_normal

    def _on_event(self, event: Event) -> None:
        """First of all clients hear that the node leaves, then those who follow its events."""
        if event["kind"] == "own_standing" and event.get("before") == "normal":
            self._tell_leaving(event["reason"], self._expected_ms())
        for connection in tuple(self._open):
            connection.queries.on_event(event)

    def _expected_ms(self) -> int:
        """How long this node expects to be away, by the absences that are announced."""
        under_way = (
            each["expected_ms"]
            for each in self.node.absences.documents()
            if each["outcome"] is None and each["member"] == self.facts.node_id
        )
        return max(under_way, default=0)

    def _tell_leaving(self, reason: str, expected_ms: int) -> None:
        message = Leaving(reason, expected_ms)
        for connection in tuple(self._open):
            connection.say(message)


class Batch:
    """The answers to one Submit, as the driver gives them: a :class:`txvbcast.node.submissions.Sink`.

    :param begin: the place in that Submit of the first of them.
    :ivar left: transactions that are not answered yet.
    :ivar ticket: the driver's, 0 until it has given one.
    """

    __slots__ = ("_begin", "_connection", "_number", "left", "ticket")

    def __init__(self, connection: ClientConnection, number: int, count: int, begin: int) -> None:
        self._connection = connection
        self._number = number
        self._begin = begin
        self.left = count
        self.ticket = 0

    def committed(self, place: int, seq: int, index: int, results: Sequence[bytes]) -> None:
        """The driver's word: transactions from ``place`` on stand at (seq, index) and behind."""
        if len(results) > 1 and sum(map(len, results)) > RESULTS_BYTES_MAX:
            half = len(results) // 2
            self.committed(place, seq, index, results[:half])
            self.committed(place + half, seq, index + half, results[half:])
            return
        if len(results[0]) > RESULT_BYTES_MAX:
            reason = (
                f"it is committed at seq {seq}, index {index}, but its result has {len(results[0])} bytes, "
                f"and no more than {RESULT_BYTES_MAX} can be told"
            )
            self._connection.say(Failed(self._number, (self._begin + place,), FailureKind.OUTCOME_UNKNOWN, reason))
        else:
            self._connection.say(Committed(self._number, self._begin + place, seq, index, tuple(results)))
        self._answered(len(results))

    def failed(self, places: Sequence[int], error: SubmissionError) -> None:
        """The driver's word: these are not committed, or nobody knows."""
        found = tuple([self._begin + place for place in places])
        self._connection.say(Failed(self._number, found, kind_of(error), error.reason, error.who))
        self._answered(len(places))

    def _answered(self, count: int) -> None:
        self.left -= count
        self._connection.answered(self, count)


class ClientConnection:
    """One client's.  Made by :meth:`ClientConnections.open`.

    :ivar session: the client's name for itself, empty until it has said it.
    :ivar program: what it says that it is.
    :ivar closed: nothing is heard or said any more.
    :ivar visitor: who is at the other end.
    """

    def __init__(
        self,
        connections: ClientConnections,
        host: str,
        say: Callable[[ToClient], None],
        hang_up: Callable[[], None],
        peer: str,
    ) -> None:
        self.session = ""
        self.program = ""
        self.closed = False
        self.refusal = ""
        self.visitor = OPEN
        self.queries = Queries(
            connections.node,
            connections.key_values,
            connections.served,
            self.say,
            connections.life,
            connections.access,
            lambda: self.visitor,
        )
        self._connections = connections
        self._host = host
        self._peer = peer
        self._say = say
        self._hang_up = hang_up
        self._nodes: tuple[NodeLine, ...] = ()  # the client was told of these
        self._batches: dict[int, Batch] = {}
        self._outstanding = 0
        self._last_number = {"batch": 0, "query": 0}

    # --- what the connection tells -----------------------------------------------------

    def received(self, message: ClientMessage) -> None:
        """A message has come in."""
        if self.closed:
            return
        kind = type(message)
        if isinstance(message, ClientHello):
            self._on_hello(message)
        elif not self.session:
            self.refuse(f"{kind.__name__} came before ClientHello")
        elif isinstance(message, Submit):
            self._on_submit(message)
        elif isinstance(message, Ping):
            self._connections.place(self, message.standby)
            self.say(Pong(message.number))
        elif isinstance(message, Query):
            self._on_query(message)
        elif isinstance(message, Unfollow):
            self.queries.ask(message)
        else:
            self.refuse(f"{kind.__name__} is what a node says to its clients, not the reverse")

    def refuse(self, reason: str) -> None:
        """Say why the connection cannot go on, and end it."""
        self._end(Refused(reason), reason)

    def turn_away(self, reason: str, tell: bool = True) -> None:
        """Refuse a client that any other node may take.

        :param tell: whether operators should know.
        """
        self._end(Refused(reason, self._connections.facts.nodes(self._host)), reason if tell else "")

    def leave(self, reason: str) -> None:
        """Ask a client that uses another node to go, and end the connection."""
        self._end(Leaving(reason), "")

    def tell_nodes(self) -> None:
        """Tell the client of the cluster's nodes, if they are not those that it knows."""
        nodes = self._connections.facts.nodes(self._host)
        if nodes != self._nodes:
            self._nodes = nodes
            self.say(Pong(0, nodes))

    def _end(self, last: ToClient, refusal: str) -> None:
        if not self.closed:
            self.refusal = refusal
            self.say(last)
            self.gone()
            self._hang_up()

    def hold(self) -> None:
        """The client does not read as fast as it asks: what would be much to read waits."""
        self.queries.hold()

    def go_on(self) -> None:
        """It has read everything."""
        self.queries.go_on()

    def gone(self) -> None:
        """The connection is no more, or as good as that."""
        if self.closed:
            return
        self.closed = True
        self._connections.gone(self)
        self.queries.close()
        for ticket in self._batches:
            self._connections.node.forget(ticket)
        self._batches.clear()

    # --- inside --------------------------------------------------------------------------

    def say(self, message: ToClient) -> None:
        """Send a message, unless nobody hears it any more."""
        if not self.closed:
            self._say(message)

    def _on_hello(self, hello: ClientHello) -> None:
        objection = "a second ClientHello came on one connection" if self.session else self._objection(hello)
        objection = objection or self._identify(hello.token)
        if objection:
            self.refuse(objection)
            return
        no_place = self._connections.enter(self, hello.standby)
        if no_place:
            self.turn_away(no_place, tell=not hello.standby)
            return
        self.session, self.program = hello.session, hello.program[:_QUOTED_CHARS_MAX]
        facts = self._connections.facts
        serving, passes_on = self._connections.usable()
        self._nodes = facts.nodes(self._host)
        self.say(
            Welcome(
                version=VERSION,
                cluster_id=facts.cluster_id,
                cluster_name=facts.cluster_name,
                node_id=facts.node_id,
                serving=serving,
                payload_bytes_max=facts.payload_bytes_max,
                outstanding_max=facts.outstanding_max,
                nodes=self._nodes,
                passes_on=passes_on,
                heartbeat_timeout_ms=facts.heartbeat_timeout_ms,
                newest=max(CLIENT_OPCODES),
            )
        )

    def _identify(self, token: str) -> str:
        """Find out who the client is, if its certificate does not say it.  Why it may not stay, empty: it may."""
        if self.visitor == WITHOUT_TLS:
            return (
                "this port takes clients with TLS alone: give connect() the argument tls=, with the files of this "
                "cluster (docs/client.md)"
            )
        if token and not self.visitor.may_everything:
            try:
                self.visitor = self._connections.by_token(token, self._peer)
            except Unknown as error:
                return str(error)
        if self.visitor == NOBODY:
            return "the client does not say who it is: give it a certificate of this cluster, or a token"
        return ""

    def _objection(self, hello: ClientHello) -> str:
        if not hello.version_min <= VERSION <= hello.version_max:
            return (
                f"no common version of the clients' protocol: this node speaks {VERSION}, the client "
                f"{hello.version_min} to {hello.version_max}; use a client library of this node's release"
            )
        facts = self._connections.facts
        if hello.cluster_id not in ("", facts.cluster_id):
            return (
                f"this node belongs to cluster {facts.cluster_id!r} (name {facts.cluster_name!r}), the client wants "
                f"{hello.cluster_id[:_QUOTED_CHARS_MAX]!r}: correct the address, or the cluster_id that it is given"
            )
        if not 1 <= len(hello.session) <= SESSION_CHARS_MAX:
            length = len(hello.session)
            return f"the session in ClientHello has {length} characters, it must have 1 to {SESSION_CHARS_MAX}"
        return ""

    def _is_new(self, what: str, number: int) -> bool:
        """Whether a batch or query has a number of its own; an end is made of the connection if not."""
        last = self._last_number[what]
        if number <= last:
            self.refuse(f"{what} {number} came after {what} {last}: each has a higher number than the one before")
            return False
        self._last_number[what] = number
        return True

    def _on_query(self, query: Query) -> None:
        if self._is_new("query", query.query):
            self.queries.ask(query)

    def _on_submit(self, wanted: Submit) -> None:
        if not self._is_new("batch", wanted.batch):
            return
        count = len(wanted.payloads)
        outstanding_max = self._connections.facts.outstanding_max
        if self._outstanding + count > outstanding_max:
            self._fail(
                wanted,
                FailureKind.OVERLOADED,
                f"{self._outstanding} transactions are unanswered on this connection, and with these {count} it "
                f"would be more than the {outstanding_max} that may",
            )
            return
        if not count or may_all(self._connections.access, self.visitor):
            self._hand_in(wanted, 0)
            return
        for begin, part in tuple(self._allowed(wanted)):
            self._hand_in(part, begin)

    def _allowed(self, wanted: Submit) -> Iterator[tuple[int, Submit]]:
        """The parts of what is wanted that the client may have performed, each with its place; it is told of others."""
        access, visitor, store = self._connections.access, self.visitor, self._connections.key_values.get(wanted.rm)
        found = []
        for place, payload in enumerate(wanted.payloads):
            try:
                check_transaction(access, visitor, payload, None if store is None else store.keys_of)
                found.append(place)
            except Forbidden as error:
                self.say(Failed(wanted.batch, (place,), FailureKind.FORBIDDEN, error.reason))
        for piece in neighbours(found):
            yield piece.start, _part(wanted, piece)

    def _hand_in(self, wanted: Submit, begin: int) -> None:
        """Submit what stands in a message from ``begin`` on."""
        count = len(wanted.payloads)
        batch = Batch(self, wanted.batch, count, begin)
        self._outstanding += count
        try:
            batch.ticket = self._submit(wanted, batch)
        except ValueError as error:
            self._outstanding -= count
            self._fail(wanted, FailureKind.BAD_REQUEST, str(error)[:_REASON_CHARS_MAX], begin)
            return
        if not batch.left:
            return
        if self.closed:
            self._connections.node.forget(batch.ticket)
        else:
            self._batches[batch.ticket] = batch

    def _submit(self, wanted: Submit, batch: Batch) -> int:
        if wanted.timeout_ms > TIMEOUT_MS_MAX:
            raise ValueError(f"the timeout is {wanted.timeout_ms} ms, it must be at most {TIMEOUT_MS_MAX}")
        if not wanted.payloads:
            raise ValueError("there is no transaction: the list of payloads is empty")
        check_manager(wanted.rm)
        return self._connections.node.hand_in(
            wanted.payloads, self._labels(wanted), wanted.mode, wanted.timeout_ms / 1000, batch
        )

    def _labels(self, wanted: Submit) -> tuple[Label, ...]:
        names = wanted.request_ids
        if names is None:
            return (Label(len(wanted.payloads), wanted.rm, self.session, wanted.first, wanted.done),)
        lengths = tuple(map(len, names))
        if not 1 <= min(lengths) <= max(lengths) <= REQUEST_ID_CHARS_MAX:
            raise ValueError(f"a request id has 1 to {REQUEST_ID_CHARS_MAX} characters; here is one that has not")
        return tuple([label_of_one(wanted.rm, name) for name in names])

    def _fail(self, wanted: Submit, kind: FailureKind, reason: str, begin: int = 0) -> None:
        self.say(Failed(wanted.batch, tuple(range(begin, begin + len(wanted.payloads))), kind, reason))

    def answered(self, batch: Batch, count: int) -> None:
        """So many transactions of a batch have their answer."""
        self._outstanding -= count
        if not batch.left:
            self._batches.pop(batch.ticket, None)


def _part(wanted: Submit, piece: range) -> Submit:
    """Some of the transactions in a message, with the names that they have there."""
    if len(piece) == len(wanted.payloads):
        return wanted
    names = wanted.request_ids
    return msgspec.structs.replace(
        wanted,
        payloads=wanted.payloads[piece.start : piece.stop],
        first=wanted.first + piece.start,
        request_ids=None if names is None else names[piece.start : piece.stop],
    )
