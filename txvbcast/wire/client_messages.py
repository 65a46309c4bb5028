"""The messages between a client and a node, and their type numbers.

A client numbers its **batches** (of transactions) and its **queries** (all other requests that get a response). The
numbers increase, and are never reused on a connection. Across connections and nodes, a transaction is identified by
(session, number); see :class:`txvbcast.wire.labels.Request`.

The docstrings of the classes generate the tables in ``docs/protocol/messages.md``.
"""

import enum
from typing import Final, Union

import msgspec

from txvbcast.wire.external_messages import ExternalTx
from txvbcast.wire.messages import INT64_MAX, Count, Mode, NodeId, Positive, Signed


class FailureKind(enum.Enum):
    """Why a transaction or a query failed. The values correspond to the client's exception classes."""

    ABORTED = "aborted"
    OUTCOME_UNKNOWN = "outcome-unknown"
    OVERLOADED = "overloaded"
    NO_QUORUM = "no-quorum"
    BAD_REQUEST = "bad-request"
    FORBIDDEN = "forbidden"


# --- connections -------------------------------------------------------------------------


class NodeLine(msgspec.Struct, frozen=True):
    """A node that clients can connect to.

    :ivar node_id: the node's ID.
    :ivar name: the node's name.
    :ivar client: the node's client address as ``host:port``; empty if unknown.
    """

    node_id: NodeId
    name: str
    client: str


class ClientHello(msgspec.Struct, frozen=True):
    """The client's first message on a connection.

    :ivar version_min: the lowest protocol version that the client supports.
    :ivar version_max: the highest protocol version that the client supports.
    :ivar session: an unguessable ID that each client instance generates, and uses on all its connections.
    :ivar program: a description of the client application, for logs.
    :ivar cluster_id: the ID of the cluster that the client expects; empty to accept any.
    :ivar standby: whether this is a standby connection of a client that is using another node.
    :ivar token: the token that authenticates the client over TLS; empty if it uses a certificate, or is anonymous.
    :ivar require_quorum: whether queries that need a quorum fail with ``no-quorum`` as soon as the node has lost it,
        instead of waiting for it to return.
    :ivar wants_applied: whether the node should report ``applied`` in :class:`Welcome`, :class:`Pong` and
        :class:`Failed`.
    """

    version_min: Positive
    version_max: Positive
    session: str
    program: str = ""
    cluster_id: str = ""
    standby: bool = False
    token: str = ""
    require_quorum: bool = False
    wants_applied: bool | msgspec.UnsetType = msgspec.UNSET


class Welcome(msgspec.Struct, frozen=True):
    """The node's response to :class:`ClientHello`.

    :ivar version: the protocol version for the rest of the connection.
    :ivar cluster_id: the cluster's ID.
    :ivar cluster_name: the cluster's name.
    :ivar node_id: the ID of this node.
    :ivar serving: whether the node is normal and accepts transactions. If not, the client should prefer another node.
    :ivar payload_bytes_max: the maximum payload size of one transaction.
    :ivar outstanding_max: the maximum number of outstanding transactions on this connection; further ones fail as
        ``overloaded``.
    :ivar nodes: all nodes of the cluster, including this one.
    :ivar passes_on: whether the node, though not serving, forwards requests to one that is. Clients use it as a last
        resort.
    :ivar heartbeat_timeout_ms: the silence after which nodes consider each other failed; 0 if not reported.
    :ivar newest: the highest message type number that the node supports; 0 means 162.
    :ivar applied: a recent committed seq for use as ``since``, if the client wants it.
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
    applied: Count | msgspec.UnsetType = msgspec.UNSET


class Refused(msgspec.Struct, frozen=True):
    """The node's last message, which gives its reason for closing the connection.

    :ivar reason: a human-readable explanation.
    :ivar nodes: all nodes of the cluster if another node may accept this client; otherwise empty.
    :ivar code: the cause. A client accepts unknown codes. The codes are ``protocol-error`` for an invalid frame or
        message, ``timeout`` for one that arrives too slowly, ``version``, ``other-cluster``, ``tls-required``,
        ``unauthenticated``, ``no-quorum`` if the node cannot check a token yet, ``full``, ``stopping`` and ``witness``
        (CLIENT-24).
    :ivar cluster_id: the ID of the node's cluster, if ``code`` is ``other-cluster``.
    :ivar node_id: the node's ID, if ``code`` is ``witness``.
    """

    reason: str
    nodes: tuple[NodeLine, ...] = ()
    code: str | msgspec.UnsetType = msgspec.UNSET
    cluster_id: str | msgspec.UnsetType = msgspec.UNSET
    node_id: NodeId | msgspec.UnsetType = msgspec.UNSET


class Leaving(msgspec.Struct, frozen=True):
    """Notifies the client that the node is about to be paused or stopped, so that it switches to another node.

    :ivar reason: a human-readable explanation.
    :ivar expected_ms: the expected duration of the absence; 0 if unknown.
    """

    reason: str
    expected_ms: Count = 0


class Ping(msgspec.Struct, frozen=True):
    """A liveness check, to which the node responds with :class:`Pong`.

    :ivar number: a number that the response echoes.
    :ivar standby: whether this is a standby connection from now on; see :class:`ClientHello`.
    """

    number: Count
    standby: bool = False


class Pong(msgspec.Struct, frozen=True):
    """The response to :class:`Ping`, or an unsolicited update of the node list.

    :ivar number: the number from the Ping; 0 for an update of the node list.
    :ivar nodes: all nodes of the cluster if ``number`` is 0; otherwise empty.
    :ivar applied: as in :class:`Welcome`, if the client wants it and has sent a Ping.
    """

    number: Count
    nodes: tuple[NodeLine, ...] = ()
    applied: Count | msgspec.UnsetType = msgspec.UNSET


# --- transactions ------------------------------------------------------------------------


class Submit(msgspec.Struct, frozen=True):
    """Submits a batch of transactions that share a resource manager, a mode and a timeout.

    :ivar batch: the number that the client gives this batch.
    :ivar rm: the name of the resource manager.
    :ivar mode: the commit mode.
    :ivar timeout_ms: the time after which the node fails the transactions that are still outstanding.
    :ivar first: the request number of the first transaction; the others are numbered consecutively.
    :ivar done: the client has received the outcome of every request number up to this one.
    :ivar payloads: one payload per transaction.
    :ivar request_ids: one application-chosen request ID per transaction. If present, ``first`` and ``done`` are
        ignored.
    :ivar since: a seq that was committed before the first attempt of each transaction, for its label.
    :ivar with_reads: the offsets of the key-value transactions whose :class:`Committed` should include their reads.
        It is no longer than ``payloads``. Offsets of other transactions, or of none, have no effect.
    """

    batch: Positive
    rm: str
    mode: Mode
    timeout_ms: Positive
    first: Count
    done: Count
    payloads: tuple[bytes, ...]
    request_ids: tuple[str, ...] | None = None
    since: Count | msgspec.UnsetType = msgspec.UNSET
    with_reads: tuple[Count, ...] | msgspec.UnsetType = msgspec.UNSET

    def __post_init__(self) -> None:
        if self.with_reads and len(self.with_reads) > len(self.payloads):
            raise ValueError(f"with_reads has {len(self.with_reads)} offsets for {len(self.payloads)} payloads")
        if self.request_ids is not None:
            if len(self.request_ids) != len(self.payloads):
                raise ValueError(
                    "request_ids must have one ID per payload, "
                    f"got {len(self.request_ids)} IDs for {len(self.payloads)} payloads"
                )
        elif not self.done < self.first <= INT64_MAX - len(self.payloads):
            raise ValueError(
                f"request number 'first' must be greater than 'done' and at most {INT64_MAX - len(self.payloads)}, "
                f"got first={self.first}, done={self.done}"
            )


class Committed(msgspec.Struct, frozen=True):
    """Reports that consecutive transactions of a batch were committed in one log entry.

    :ivar batch: the number of the batch.
    :ivar place: the offset of the first of these transactions in the batch, from 0.
    :ivar seq: the seq of the log entry.
    :ivar index: the index of the first of these transactions in the log entry.
    :ivar results: one result per transaction.
    :ivar failed: true if each result is an SQL manager's ``failed:``, so that the transactions have changed nothing.
    :ivar reads: if the message reports one transaction of ``with_reads``, the result of each read that it has executed,
        in order. If it is absent, the client can fetch them with :class:`ReadSpans`.
    """

    batch: Positive
    place: Count
    seq: Positive
    index: Count
    results: tuple[bytes, ...]
    failed: bool | msgspec.UnsetType = msgspec.UNSET
    reads: tuple[SpanRead, ...] | msgspec.UnsetType = msgspec.UNSET


class Failed(msgspec.Struct, frozen=True):
    """Reports that transactions of a batch failed, or that their outcome is unknown.

    :ivar batch: the number of the batch.
    :ivar places: the offsets of these transactions in the batch.
    :ivar kind: the kind of failure.
    :ivar reason: a human-readable explanation.
    :ivar who: the IDs of the nodes that the reason refers to.
    :ivar code: ``id-reused`` if the request ID belongs to another transaction, ``result-dropped`` if its session has
        passed its number, ``already-applied`` if it was applied but the result is no longer kept,
        ``session-forgotten`` if this attempt had no effect because an earlier one may have been forgotten, or
        ``no-space``; absent for other causes.
    :ivar applied: as in :class:`Welcome`, if the client wants it and ``code`` is ``session-forgotten``.
    :ivar veto: true if ``kind`` is ``aborted``, and the voter has marked ``reason`` as its application's veto.
    """

    batch: Positive
    places: tuple[Count, ...]
    kind: FailureKind
    reason: str
    who: tuple[int, ...] = ()
    code: str | msgspec.UnsetType = msgspec.UNSET
    applied: Count | msgspec.UnsetType = msgspec.UNSET
    veto: bool | msgspec.UnsetType = msgspec.UNSET


# --- queries -----------------------------------------------------------------------------


class GetKeys(msgspec.Struct, frozen=True):
    """Requests the values of keys in a key-value store. The response is :class:`Values`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar rm: the name of the resource manager.
    :ivar keys: the keys to read.
    :ivar linearizable: whether the read is linearizable; otherwise it returns the data that this node has applied.
    :ivar timeout_ms: the time after which the node fails the query.
    """

    query: Positive
    rm: str
    keys: tuple[str, ...]
    linearizable: bool
    timeout_ms: Positive


class Value(msgspec.Struct, frozen=True):
    """The value of one key.

    :ivar value: the value; empty if the key does not exist.
    :ivar version: the seq of the entry that last wrote the key; 0 if the key does not exist.
    """

    value: bytes
    version: Count


class Values(msgspec.Struct, frozen=True):
    """The response to :class:`GetKeys`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar applied: the seq at which the keys were read.
    :ivar values: one value per requested key.
    """

    query: Positive
    applied: Count
    values: tuple[Value, ...]


class ListKeys(msgspec.Struct, frozen=True):
    """Requests the keys with a prefix, in order. The response is :class:`Items`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar rm: the name of the resource manager.
    :ivar prefix: the prefix of the keys to list.
    :ivar after: only keys that sort after this one are listed.
    :ivar limit: the maximum number of keys.
    :ivar linearizable: whether the read is linearizable; otherwise it returns the data that this node has applied.
    :ivar timeout_ms: the time after which the node fails the query.
    """

    query: Positive
    rm: str
    prefix: str
    after: str
    limit: Positive
    linearizable: bool
    timeout_ms: Positive


class Item(msgspec.Struct, frozen=True, gc=False):
    """One key in a listing.

    :ivar key: the key.
    :ivar value: the key's value.
    :ivar version: the seq of the entry that last wrote the key.
    """

    key: str
    value: bytes
    version: Positive


class Items(msgspec.Struct, frozen=True):
    """The response to :class:`ListKeys`: one page of a listing.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar applied: the seq at which the keys were read.
    :ivar items: the keys, in order.
    :ivar more: whether more keys follow the last item.
    """

    query: Positive
    applied: Count
    items: tuple[Item, ...]
    more: bool


class KeyState(msgspec.Struct, frozen=True, gc=False):
    """A key with its value and metadata.

    :ivar key: the key.
    :ivar value: the key's value.
    :ivar version: the seq of the entry that wrote the value; 0 if the key was deleted. It is one less while the key
        holds another value from the same entry.
    :ivar revision: the store revision of the key's last change (etcd's ``mod_revision``).
    :ivar create_revision: the store revision at which the key was created.
    :ivar writes: the number of writes since the key was created (etcd's ``version``).
    :ivar lease: the ID of the key's lease; 0 if it has none.
    """

    key: bytes
    value: bytes
    version: Count
    revision: Count
    create_revision: Count = 0
    writes: Count = 0
    lease: int = 0


class Changed(msgspec.Struct, frozen=True):
    """The key events of one log entry.

    :ivar seq: the seq of the log entry.
    :ivar keys: the state of each key after its change, in the order of the changes.
    """

    seq: Positive
    keys: tuple[KeyState, ...]


class AskChanges(msgspec.Struct, frozen=True):
    """Watches the keys with a prefix. The node responds with :class:`Changes` when it has events or progress.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar rm: the name of the resource manager.
    :ivar prefix: the prefix of the keys to watch.
    :ivar first: the first seq of interest. 0 means the oldest in the key history. Nil means the next entry, and gets an
        immediate response.
    :ivar told: the number of key events of entry ``first`` to skip, because an earlier response covered them.
    """

    query: Positive
    rm: str
    prefix: str
    first: int | None = None
    told: Count = 0


class Changes(msgspec.Struct, frozen=True):
    """The response to :class:`AskChanges`. It may have no entries, and only report progress.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar next: the first seq that has not been fully examined; use it as ``first`` in the next request.
    :ivar entries: the log entries that changed matching keys.
    :ivar lost: whether the entries from the requested seq up to, but excluding, ``next`` were compacted from the key
        history.
    :ivar told: the number of key events of entry ``next`` that were examined, if that entry is too large for one
        response. Its matching keys come last in ``entries``.
    """

    query: Positive
    next: Positive
    entries: tuple[Changed, ...] = ()
    lost: bool = False
    told: Count = 0


class KeySpan(msgspec.Struct, frozen=True):
    """A key range to read.

    :ivar key: the first key of the range.
    :ivar end: the exclusive end of the range; nil means all keys from ``key`` on.
    :ivar place: the position in the key history to read at, as a count of key events; nil means the current data.
    :ivar listing: asks the node to keep the rest of the range for the next page: 0, or the ID that a node has given.
    :ivar revision: with ``listing``, the store revision that the listing's first page had at ``place``.
    """

    key: bytes
    end: bytes | None
    place: Count | None = None
    listing: Count | msgspec.UnsetType = msgspec.UNSET
    revision: Count | msgspec.UnsetType = msgspec.UNSET


class ReadSpans(msgspec.Struct, frozen=True):
    """Requests a linearizable read of key ranges, with metadata. The response is :class:`Spans`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar rm: the name of the resource manager.
    :ivar spans: the key ranges to read.
    :ivar timeout_ms: the time after which the node fails the query.
    :ivar transaction: an encoded read-only transaction, whose result is also returned.
    :ivar with_reads: whether to read the key ranges that ``transaction`` reads, in place of ``spans``.
    """

    query: Positive
    rm: str
    spans: tuple[KeySpan, ...]
    timeout_ms: Positive
    transaction: bytes | None = None
    with_reads: bool | msgspec.UnsetType = msgspec.UNSET


class SpanRead(msgspec.Struct, frozen=True):
    """The result of reading one key range.

    :ivar keys: the first keys of the range.
    :ivar more: whether the range has more keys.
    :ivar forgotten: whether the requested position was compacted from the key history.
    :ivar listing: the ID of the listing, if the node keeps it.
    """

    keys: tuple[KeyState, ...] = ()
    more: bool = False
    forgotten: bool = False
    listing: Positive | msgspec.UnsetType = msgspec.UNSET


class Spans(msgspec.Struct, frozen=True):
    """The response to :class:`ReadSpans`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar applied: the seq at which the keys were read.
    :ivar spans: one result per requested range, in order. If there are fewer, request the remaining ranges again.
    :ivar result: the result of the request's ``transaction``, if it had one.
    """

    query: Positive
    applied: Count
    spans: tuple[SpanRead, ...]
    result: bytes | None = None


class AskLease(msgspec.Struct, frozen=True):
    """Requests a lease's remaining time, or renews it. :class:`LeaseLeft` follows once the master has responded.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar rm: the name of the resource manager.
    :ivar lease: the lease ID.
    :ivar renews: whether to renew the lease for its full TTL.
    :ivar timeout_ms: the time after which the node fails the query.
    """

    query: Positive
    rm: str
    lease: Signed
    renews: bool
    timeout_ms: Positive


class LeaseLeft(msgspec.Struct, frozen=True):
    """The response to :class:`AskLease`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar full_s: the lease's TTL; 0 if the lease does not exist.
    :ivar left_ms: the time until the lease expires.
    """

    query: Positive
    full_s: Count
    left_ms: Count


class AskWork(msgspec.Struct, frozen=True):
    """Polls for work for an external resource manager. The node responds with :class:`Work` as soon as there is any.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar rm: the name of the resource manager.
    :ivar applied: the last seq that the external manager has applied.
    :ivar life: the registration ID from the last :class:`Work`; empty in the first request.
    :ivar heard: the number of the last instruction that the external manager has received; see ``newest`` in
        :class:`Work`.
    :ivar state_seq: the seq of the snapshot that the external manager is receiving.
    :ivar pieces: the number of chunks of that snapshot received so far.
    :ivar guest: whether the external manager's home is another node.
    :ivar required_mode: the weakest mode that the external manager accepts. The query fails unless the node is
        configured to require at least that mode.
    :ivar offers_first: true if the external manager may be asked for the first snapshot.
    :ivar skips_first: true if it cannot restore the first snapshot, and needs all transactions instead.
    """

    query: Positive
    rm: str
    applied: Count
    life: str = ""
    heard: Count = 0
    state_seq: Count = 0
    pieces: Count = 0
    guest: bool = False
    required_mode: Mode = Mode.BROADCAST
    offers_first: bool | msgspec.UnsetType = msgspec.UNSET
    skips_first: bool | msgspec.UnsetType = msgspec.UNSET


class TxName(msgspec.Struct, frozen=True):
    """The ID of a transaction, as in :class:`txvbcast.interfaces.Tx`.

    :ivar flight: the ID of the transaction's flight.
    :ivar index: the transaction's index in that flight.
    """

    flight: str
    index: Count


class Work(msgspec.Struct, frozen=True):
    """Instructions for an external resource manager, to be carried out in order: abort, restore, apply, vote.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar life: the registration ID. If it has changed, the node has no record of transactions that the manager prepared
        earlier.
    :ivar applied: the seq up to which ``performed`` includes all of the manager's committed transactions.
    :ivar newest: the number of the last instruction, to vote or to abort, in this message.
    :ivar given_up: the prepared transactions to abort.
    :ivar state_seq: the seq of the snapshot that ``pieces`` belong to; 0 if no snapshot is needed.
    :ivar pieces: the next chunks of that snapshot.
    :ivar more: whether more chunks follow.
    :ivar performed: the committed transactions to apply.
    :ivar asked: the transactions to vote on with :class:`CastVotes`.
    :ivar state_above: if not 0, the node retains more than this many bytes, and the manager may offer a snapshot.
    :ivar wants_first: true if the nodes have no snapshot, and the manager may offer the first one.
    :ivar is_first: true if ``pieces`` belong to the first snapshot, which replaces no transaction.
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
    wants_first: bool | msgspec.UnsetType = msgspec.UNSET
    is_first: bool | msgspec.UnsetType = msgspec.UNSET


class ProgramVote(msgspec.Struct, frozen=True):
    """An external resource manager's vote on one transaction.

    :ivar flight: the ID of the transaction's flight.
    :ivar index: the transaction's index in that flight.
    :ivar refusal: the reason for rejecting the transaction; nil is a yes vote.
    :ivar retry: true if the cause of the rejection is temporary.
    :ivar veto: true if the manager's own code has rejected the transaction for good, and has not merely failed.
    """

    flight: str
    index: Count
    refusal: str | None = None
    retry: bool | msgspec.UnsetType = msgspec.UNSET
    veto: bool | msgspec.UnsetType = msgspec.UNSET


class CastVotes(msgspec.Struct, frozen=True):
    """Sends the votes of an external resource manager. The response is :class:`VotesCast`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar rm: the name of the resource manager.
    :ivar life: the registration ID from :class:`Work`.
    :ivar votes: the votes.
    """

    query: Positive
    rm: str
    life: str
    votes: tuple[ProgramVote, ...]


class VotesCast(msgspec.Struct, frozen=True):
    """Acknowledges :class:`CastVotes`.

    :ivar query: the number that the client gives a query, which the responses echo.
    """

    query: Positive


class AskLastSeq(msgspec.Struct, frozen=True):
    """Requests, linearizably, how far an external manager's instances must apply. The response is :class:`LastSeq`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar rm: the name of the resource manager.
    :ivar timeout_ms: the time after which the node fails the query.
    """

    query: Positive
    rm: str
    timeout_ms: Positive


class LastSeq(msgspec.Struct, frozen=True):
    """The response to :class:`AskLastSeq`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar seq: the seq of the manager's last committed transaction or of its snapshot, whichever is later, or 0.
    """

    query: Positive
    seq: Count


class AskManager(msgspec.Struct, frozen=True):
    """Reads a resource manager through its ``query`` method. The response is :class:`ManagerResult`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar rm: the name of the resource manager.
    :ivar payload: what to read, in that resource manager's own encoding.
    :ivar linearizable: whether the read is linearizable; otherwise it sees the state that this node has applied.
    :ivar timeout_ms: the time after which the node fails the query.
    """

    query: Positive
    rm: str
    payload: bytes
    linearizable: bool
    timeout_ms: Positive


class ManagerResult(msgspec.Struct, frozen=True):
    """The response to :class:`AskManager`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar result: the bytes that the resource manager has returned.
    """

    query: Positive
    result: bytes


class AskOutcome(msgspec.Struct, frozen=True):
    """Requests a transaction's outcome from the log that this node has applied. The response is :class:`Outcome`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar request_id: the request ID of the transaction.
    """

    query: Positive
    request_id: str


class Outcome(msgspec.Struct, frozen=True):
    """The response to :class:`AskOutcome`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar seq: the seq of the transaction's log entry. 0 means that this node has no record of a commit, which does not
        prove that there was none.
    :ivar index: the transaction's index in that entry.
    :ivar result: the transaction's result.
    """

    query: Positive
    seq: Count
    index: Count
    result: bytes


class Settle(msgspec.Struct, frozen=True):
    """Settles a request ID. The response is :class:`Settled`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar request_id: the request ID to settle.
    :ivar timeout_ms: the time after which the node fails the query.
    :ivar since: a seq that was committed before the request's first attempt.
    """

    query: Positive
    request_id: str
    timeout_ms: Positive
    since: Count | msgspec.UnsetType = msgspec.UNSET


class Settled(msgspec.Struct, frozen=True):
    """The response to :class:`Settle`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar applied: whether the request was applied. If not, no attempt that has a ``since`` will be.
    :ivar seq: the seq of the request's log entry; 0 if it was not applied, or if its result cannot be given.
    :ivar index: the request's index in that entry.
    :ivar result: the request's result.
    """

    query: Positive
    applied: bool
    seq: Count = 0
    index: Count = 0
    result: bytes = b""


class AskStatus(msgspec.Struct, frozen=True):
    """Requests the node's status, as ``GET /v1/status`` does. The response is :class:`Status`.

    :ivar query: the number that the client gives a query, which the responses echo.
    """

    query: Positive


class Status(msgspec.Struct, frozen=True):
    """The response to :class:`AskStatus`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar document: the node's status, as JSON.
    """

    query: Positive
    document: bytes


class Place(msgspec.Struct, frozen=True):
    """A cursor for resuming an event subscription. It holds a log position and the last event ID received.

    :ivar life: an ID of the node incarnation that numbered the events.
    :ivar event: the ID of the last event received from that incarnation.
    :ivar seq: the first seq for which no event has been received; 0 if the log position is unknown.
    :ivar epoch: the first epoch whose master has not been reported.
    :ivar inactive: the members that were last reported as inactive, which can happen before the log records it.
    """

    life: str = ""
    event: Count = 0
    seq: Count = 0
    epoch: Count = 0
    inactive: tuple[NodeId, ...] = ()


class Follow(msgspec.Struct, frozen=True):
    """Subscribes to the node's events. Each one arrives as an :class:`Event`.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar after: resume with the first retained event after this ID; nil means only new events. Event IDs are local to a
        node, and start again when it restarts.
    :ivar place: a cursor. If present, the node first responds with :class:`Following`. If the cursor's ``seq`` is not
        0, it overrides ``after``, and may come from any node.
    """

    query: Positive
    after: int | None = None
    place: Place | None = None


class Following(msgspec.Struct, frozen=True):
    """Confirms a subscription and returns its cursor. Any missed events from the log are sent first.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar place: the cursor after which the events begin.
    """

    query: Positive
    place: Place


class Unfollow(msgspec.Struct, frozen=True):
    """Cancels an event subscription, or an outstanding :class:`AskChanges`.

    :ivar query: the number of the query to cancel.
    """

    query: Positive


class Event(msgspec.Struct, frozen=True):
    """One event of a subscription.

    :ivar query: the number of the :class:`Follow` query.
    :ivar document: the event, as JSON.
    :ivar missed: the number of events immediately before this one that are no longer retained.
    """

    query: Positive
    document: bytes
    missed: Count = 0


class QueryFailed(msgspec.Struct, frozen=True):
    """Reports that a query failed.

    :ivar query: the number that the client gives a query, which the responses echo.
    :ivar kind: the kind of failure.
    :ivar reason: a human-readable explanation.
    :ivar code: for :class:`Settle`, the cause of an unknown outcome, as in :class:`Failed`.
    :ivar veto: for :class:`AskManager`, true if ``kind`` is ``aborted``, and ``reason`` is the resource manager's veto.
    """

    query: Positive
    kind: FailureKind
    reason: str
    code: str | msgspec.UnsetType = msgspec.UNSET
    veto: bool | msgspec.UnsetType = msgspec.UNSET


Query = (
    GetKeys | ListKeys | AskOutcome | AskStatus | Follow | AskChanges | ReadSpans | AskLease | AskWork | CastVotes
    | Settle | AskManager | AskLastSeq
)  # fmt: skip
ToNode = Union[ClientHello, Submit, Query, Unfollow, Ping]
ToClient = Union[
    Welcome, Refused, Leaving, Pong, Committed, Failed, Values, Items, Outcome, Status, Following, Event, QueryFailed,
    Changes, Spans, LeaseLeft, Work, VotesCast, Settled, ManagerResult, LastSeq,
]  # fmt: skip
ClientMessage = Union[ToNode, ToClient]

#: The type numbers of client messages. They are never reused, and do not overlap with those of peer messages.
CLIENT_OPCODES: Final[dict[int, type[ClientMessage]]] = {
    128: ClientHello, 129: Welcome, 130: Refused, 131: Leaving, 132: Ping, 133: Pong,
    140: Submit, 141: Committed, 142: Failed,
    150: GetKeys, 151: Values, 152: ListKeys, 153: Items, 154: AskOutcome, 155: Outcome, 156: AskStatus, 157: Status,
    158: Follow, 159: Unfollow, 160: Event, 161: QueryFailed, 162: Following,
    163: AskChanges, 164: Changes, 165: ReadSpans, 166: Spans, 167: AskLease, 168: LeaseLeft,
    169: AskWork, 170: Work, 171: CastVotes, 172: VotesCast, 173: Settle, 174: Settled,
    175: AskManager, 176: ManagerResult, 177: AskLastSeq, 178: LastSeq,
}  # fmt: skip
#: The highest message type number to assume for a node that does not report one in its Welcome.
FIRST_NEWEST: Final = 162
