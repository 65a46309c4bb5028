"""Every message between a client and a node, as frozen classes, and the registry of their type numbers.

A client names its **batches** (of transactions) and its **queries** (everything else that is answered) by
numbers that rise with each and are never used twice on one connection.  Transactions are named
for all connections and nodes by (session, number), see :class:`txvbcast.wire.labels.Request`.
"""

from __future__ import annotations

import enum
from typing import Final, Union

import msgspec

from txvbcast.wire.external_messages import ExternalTx
from txvbcast.wire.messages import U64_MAX, Count, Mode, NodeId, Positive, Signed


class FailureKind(enum.Enum):
    """Why a transaction or a query was not answered as hoped; the classes of :mod:`txvbcast.errors`."""

    ABORTED = "aborted"
    OUTCOME_UNKNOWN = "outcome-unknown"
    OVERLOADED = "overloaded"
    NO_QUORUM = "no-quorum"
    BAD_REQUEST = "bad-request"
    FORBIDDEN = "forbidden"


# --- a connection ------------------------------------------------------------------------


class NodeLine(msgspec.Struct, frozen=True):
    """A node that clients may turn to.

    :ivar client: where it listens for clients, ``host:port``; empty when that is not known.
    """

    node_id: NodeId
    name: str
    client: str


class ClientHello(msgspec.Struct, frozen=True):
    """The client's first message.

    :ivar version_min, version_max: the versions of this format that it speaks.
    :ivar session: names the client for all its connections; unguessable, and made anew with each client.
    :ivar program: what it says of itself, for logs.
    :ivar cluster_id: the cluster that it wants, empty for any.
    :ivar standby: it uses another node, and wants this one only at hand.
    :ivar token: says who it is, over TLS; empty: its certificate does, or nothing.
    """

    version_min: Positive
    version_max: Positive
    session: str
    program: str = ""
    cluster_id: str = ""
    standby: bool = False
    token: str = ""


class Welcome(msgspec.Struct, frozen=True):
    """The node's answer.

    :ivar version: of the format, from now on.
    :ivar serving: it is normal and takes transactions; else another node is the better one.
    :ivar payload_bytes_max: of one transaction.
    :ivar outstanding_max: transactions that may be unanswered on this connection; one more is Overloaded.
    :ivar nodes: all nodes of the cluster, this one too.
    :ivar passes_on: it is not serving, but hands what it is asked to a node that is: for want of a better one.
    :ivar heartbeat_timeout_ms: after so long a silence the nodes take each other for failed. 0: nothing is told.
    :ivar newest: the highest type number of a message that the node understands; 0: :data:`FIRST_NEWEST`.
    """

    version: Positive
    cluster_id: str
    cluster_name: str
    node_id: NodeId
    serving: bool
    payload_bytes_max: Positive
    outstanding_max: Positive
    nodes: tuple[NodeLine, ...]
    passes_on: bool = False
    heartbeat_timeout_ms: Count = 0
    newest: Count = 0


class Refused(msgspec.Struct, frozen=True):
    """Why the node closes the connection; its last message.

    :ivar nodes: all nodes of the cluster, if another one may take this client; else none.
    """

    reason: str
    nodes: tuple[NodeLine, ...] = ()


class Leaving(msgspec.Struct, frozen=True):
    """The node is about to be away, or to stop: a client should go to another one now.

    :ivar expected_ms: how long it expects to be away, 0 when that is not known.
    """

    reason: str
    expected_ms: Count = 0


class Ping(msgspec.Struct, frozen=True):
    """Is the node there?

    :ivar standby: as in :class:`ClientHello`, from now on.
    """

    number: Count
    standby: bool = False


class Pong(msgspec.Struct, frozen=True):
    """It is.  Number 0 was not asked for: the client should know of other nodes than it was told before.

    :ivar nodes: all nodes of the cluster then; else none.
    """

    number: Count
    nodes: tuple[NodeLine, ...] = ()


# --- transactions ------------------------------------------------------------------------


class Submit(msgspec.Struct, frozen=True):
    """Transactions of one resource manager, one mode and one time limit.

    :ivar first: the request number of the first one; those of the others follow without a gap.
    :ivar done: the client has heard the outcome of every number up to this one.
    :ivar request_ids: names that the client's user gave instead, one each; then ``first`` and ``done`` mean nothing.
    """

    batch: Positive
    rm: str
    mode: Mode
    timeout_ms: Positive
    first: Count
    done: Count
    payloads: tuple[bytes, ...]
    request_ids: tuple[str, ...] | None = None

    def __post_init__(self) -> None:
        if self.request_ids is not None:
            if len(self.request_ids) != len(self.payloads):
                raise ValueError(
                    f"request_ids must name each payload: {len(self.request_ids)} for {len(self.payloads)}"
                )
        elif not self.done < self.first <= U64_MAX - len(self.payloads):
            raise ValueError(
                f"first must be above done and at most 2^63-1 less the {len(self.payloads)} payloads, "
                f"got first {self.first}, done {self.done}"
            )


class Committed(msgspec.Struct, frozen=True):
    """Transactions of a batch that are committed, side by side in one entry of the log.

    :ivar place: of the first one in its batch, from 0.
    :ivar seq, index: its place in the log.
    :ivar results: one for each of them.
    """

    batch: Positive
    place: Count
    seq: Positive
    index: Count
    results: tuple[bytes, ...]


class Failed(msgspec.Struct, frozen=True):
    """Transactions of a batch that are not committed, or nobody knows.

    :ivar who: the node ids that the reason speaks of.
    """

    batch: Positive
    places: tuple[Count, ...]
    kind: FailureKind
    reason: str
    who: tuple[int, ...] = ()


# --- queries -----------------------------------------------------------------------------


class GetKeys(msgspec.Struct, frozen=True):
    """The values of some keys of a key-value store; answered by :class:`Values`.

    :ivar linearizable: as of a moment after the question; otherwise what this node has applied.
    """

    query: Positive
    rm: str
    keys: tuple[str, ...]
    linearizable: bool
    timeout_ms: Positive


class Value(msgspec.Struct, frozen=True):
    """A key's value; ``version`` is the seq that wrote it, 0 (and no bytes) when it is not there."""

    value: bytes
    version: Count


class Values(msgspec.Struct, frozen=True):
    """One for each key that was asked for; ``applied`` is the seq of the state that they are from."""

    query: Positive
    applied: Count
    values: tuple[Value, ...]


class ListKeys(msgspec.Struct, frozen=True):
    """The keys that start with ``prefix``, in order, from the first one behind ``after``; answered by :class:`Items`.

    :ivar limit: so many at most.
    """

    query: Positive
    rm: str
    prefix: str
    after: str
    limit: Positive
    linearizable: bool
    timeout_ms: Positive


class Item(msgspec.Struct, frozen=True):
    """A key with its value and version."""

    key: str
    value: bytes
    version: Positive


class Items(msgspec.Struct, frozen=True):
    """A part of a listing; ``more``: there are further keys behind the last one."""

    query: Positive
    applied: Count
    items: tuple[Item, ...]
    more: bool


class KeyState(msgspec.Struct, frozen=True):
    """All that is known of a key, see ``docs/development/key-value-store.md``; ``version`` 0: it is not there any
    more."""

    key: bytes
    value: bytes
    version: Count
    revision: Count
    create_revision: Count = 0
    writes: Count = 0
    lease: int = 0


class Changed(msgspec.Struct, frozen=True):
    """What an entry of the log has done to some keys, in order."""

    seq: Positive
    keys: tuple[KeyState, ...]


class AskChanges(msgspec.Struct, frozen=True):
    """What becomes of the keys that start with ``prefix``; answered by :class:`Changes` as soon as there is something.

    :ivar first: the first entry of the log that is wanted; 0: the first that is known.  None: the next one, which is
        answered at once.
    :ivar told: so many changes of that entry were looked at already.
    """

    query: Positive
    rm: str
    prefix: str
    first: int | None = None
    told: Count = 0


class Changes(msgspec.Struct, frozen=True):
    """Entries that have changed such keys, or none: it may be told only how far the node has looked.

    :ivar next: the first entry that was not looked at: ask from there on.
    :ivar lost: the entries from the one that was wanted to before ``next`` are not known any more.
    :ivar told: so many changes of the entry ``next`` were looked at, and the keys among them are the last ones here;
        the others are left, because they are too many.
    """

    query: Positive
    next: Positive
    entries: tuple[Changed, ...] = ()
    lost: bool = False
    told: Count = 0


class KeySpan(msgspec.Struct, frozen=True):
    """Keys from ``key`` to before ``end``, None: all that follow.

    :ivar place: as they were after so many changes of the store; None: as they are.
    """

    key: bytes
    end: bytes | None
    place: Count | None = None


class ReadSpans(msgspec.Struct, frozen=True):
    """All that is known of some keys, as of a moment after the question; answered by :class:`Spans`.

    :ivar transaction: one that changes nothing; what comes of it is wanted, too.
    """

    query: Positive
    rm: str
    spans: tuple[KeySpan, ...]
    timeout_ms: Positive
    transaction: bytes | None = None


class SpanRead(msgspec.Struct, frozen=True):
    """The first keys of a span.

    :ivar more: there are others.
    :ivar forgotten: what was there is not known any more.
    """

    keys: tuple[KeyState, ...] = ()
    more: bool = False
    forgotten: bool = False


class Spans(msgspec.Struct, frozen=True):
    """One for each span that was asked for, or for the first of them: ask again for the others.

    :ivar applied: the seq of the state that they follow from.
    :ivar result: of the transaction that was asked for.
    """

    query: Positive
    applied: Count
    spans: tuple[SpanRead, ...]
    result: bytes | None = None


class AskLease(msgspec.Struct, frozen=True):
    """How long a lease has still to run; answered by :class:`LeaseLeft`, once a master can say.

    :ivar renews: give it its full time anew.
    """

    query: Positive
    rm: str
    lease: Signed
    renews: bool
    timeout_ms: Positive


class LeaseLeft(msgspec.Struct, frozen=True):
    """The full time of a lease and what is left of it; 0: there is no such lease."""

    query: Positive
    full_s: Count
    left_ms: Count


class AskWork(msgspec.Struct, frozen=True):
    """A program serves a resource manager: what has it to do?  Answered by :class:`Work` as soon as there is something.

    :ivar applied: it has performed the log up to this entry.
    :ivar life: names what the node knows of it; empty: nothing yet.
    :ivar heard: it has heard every order up to that number.
    :ivar state_seq, pieces: so much it has got of the state as of that entry.
    """

    query: Positive
    rm: str
    applied: Count
    life: str = ""
    heard: Count = 0
    state_seq: Count = 0
    pieces: Count = 0


class TxName(msgspec.Struct, frozen=True):
    """Names a transaction, as in :class:`txvbcast.interfaces.Tx`."""

    flight: str
    index: Count


class Work(msgspec.Struct, frozen=True):
    """What a program has to do, in this order: release, take over a state, perform, vote.

    :ivar life: another one than before: this node knows of nothing that the program has prepared.
    :ivar newest: the number of the last order among these.
    :ivar given_up: what it has to release.
    :ivar state_seq: of the state that these are the next ``pieces`` of; 0: it needs none.  ``more``: there are others.
    :ivar performed: what was performed; up to the entry ``applied`` there is nothing else.
    :ivar asked: on what it should vote; answered by :class:`CastVotes`.
    :ivar state_above: it may offer its state: more than so many bytes are kept.  0: none is wanted.
    """

    query: Positive
    life: str
    applied: Count
    newest: Count = 0
    given_up: tuple[TxName, ...] = ()
    state_seq: Count = 0
    pieces: tuple[bytes, ...] = ()
    more: bool = False
    performed: tuple[ExternalTx, ...] = ()
    asked: tuple[ExternalTx, ...] = ()
    state_above: Count = 0


class ProgramVote(msgspec.Struct, frozen=True):
    """A program's vote; ``refusal`` is why not, None: it agrees."""

    flight: str
    index: Count
    refusal: str | None = None


class CastVotes(msgspec.Struct, frozen=True):
    """The votes of a program that serves a resource manager; answered by :class:`VotesCast`."""

    query: Positive
    rm: str
    life: str
    votes: tuple[ProgramVote, ...]


class VotesCast(msgspec.Struct, frozen=True):
    """They were heard."""

    query: Positive


class AskOutcome(msgspec.Struct, frozen=True):
    """What became of the transaction of that request id, as far as this node has applied the log."""

    query: Positive
    request_id: str


class Outcome(msgspec.Struct, frozen=True):
    """The answer; ``seq`` 0: this node knows of no committed one, which is not a No."""

    query: Positive
    seq: Count
    index: Count
    result: bytes


class AskStatus(msgspec.Struct, frozen=True):
    """The document behind ``GET /v1/status``; answered by :class:`Status`."""

    query: Positive


class Status(msgspec.Struct, frozen=True):
    """JSON."""

    query: Positive
    document: bytes


class Place(msgspec.Struct, frozen=True):
    """How far a follower has come: by the log, which all nodes have in common, and by the count of one node.

    :ivar life: names the life of the node that counts; its events up to ``event`` were told.
    :ivar seq: the first entry of the log of which nothing was told yet; 0: nobody has said anything of the log.
    :ivar epoch: the first one whose master was not told yet.
    :ivar inactive: the members that were told to be inactive, which may be before the log says so.
    """

    life: str = ""
    event: Count = 0
    seq: Count = 0
    epoch: Count = 0
    inactive: tuple[NodeId, ...] = ()


class Follow(msgspec.Struct, frozen=True):
    """The node's events from now on, or from the first one behind ``after`` that is still kept.

    The ids are the node's own, and begin anew when it is started.

    :ivar place: answer with :class:`Following`.  If its ``seq`` is not 0, it counts instead of ``after``: go on
        from there, whichever node has told the events so far.
    """

    query: Positive
    after: int | None = None
    place: Place | None = None


class Following(msgspec.Struct, frozen=True):
    """Events for that query come behind this place; first those of the log that were not told yet."""

    query: Positive
    place: Place


class Unfollow(msgspec.Struct, frozen=True):
    """No more events for that query, which may also be one for changes."""

    query: Positive


class Event(msgspec.Struct, frozen=True):
    """An event of the node, as JSON; ``missed``: how many right before it are not kept any more."""

    query: Positive
    document: bytes
    missed: Count = 0


class QueryFailed(msgspec.Struct, frozen=True):
    """A query that is not answered, and why."""

    query: Positive
    kind: FailureKind
    reason: str


Query = GetKeys | ListKeys | AskOutcome | AskStatus | Follow | AskChanges | ReadSpans | AskLease | AskWork | CastVotes
ToNode = Union[ClientHello, Submit, Query, Unfollow, Ping]
ToClient = Union[
    Welcome, Refused, Leaving, Pong, Committed, Failed, Values, Items, Outcome, Status, Following, Event, QueryFailed,
    Changes, Spans, LeaseLeft, Work, VotesCast,
]  # fmt: skip
ClientMessage = Union[ToNode, ToClient]

#: The type number of every message of this family; never used again for another one, and none is a peer's.
CLIENT_OPCODES: Final[dict[int, type[ClientMessage]]] = {
    128: ClientHello, 129: Welcome, 130: Refused, 131: Leaving, 132: Ping, 133: Pong,
    140: Submit, 141: Committed, 142: Failed,
    150: GetKeys, 151: Values, 152: ListKeys, 153: Items, 154: AskOutcome, 155: Outcome, 156: AskStatus, 157: Status,
    158: Follow, 159: Unfollow, 160: Event, 161: QueryFailed, 162: Following,
    163: AskChanges, 164: Changes, 165: ReadSpans, 166: Spans, 167: AskLease, 168: LeaseLeft,
    169: AskWork, 170: Work, 171: CastVotes, 172: VotesCast,
}  # fmt: skip
#: What nodes understand that do not say it.
FIRST_NEWEST: Final = 162
