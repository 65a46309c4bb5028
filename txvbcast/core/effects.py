"""What a replica wants done: :meth:`Replica.step` returns these, in the order to do them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Union

import msgspec

from txvbcast.core.compacted_prefix import CompactedPrefix
from txvbcast.wire.messages import (
    Entry,
    Flight,
    FlightId,
    Forward,
    KeepLeases,
    LeasesKept,
    MemberLine,
    Message,
    SnapshotChunk,
)


class Persist(msgspec.Struct, frozen=True):
    """Write to disk as one step; answered by Persisted(token) once it is durable.

    :ivar truncate_from: drop every stored entry with this seq or a higher one first.
    :ivar entries: append these.
    :ivar promised_epoch, log_epoch, incarnation, disk_id, was: None leaves the stored value.
    :ivar committed: kept lazily; may ride along.
    :ivar begin: entries up to this one are kept no longer, and need not be there: a state stands for them.
    :ivar state: the names of the files that hold the state on disk, in order, separated by blanks.
    :ivar level: what a program has to understand that reads the log with this in it.
    """

    token: int
    truncate_from: int | None = None
    entries: tuple[Entry, ...] = ()
    promised_epoch: int | None = None
    log_epoch: int | None = None
    committed: int | None = None
    incarnation: int | None = None
    disk_id: str | None = None
    was: str | None = None
    begin: int | None = None
    state: str | None = None
    level: int = 1


class Send(msgspec.Struct, frozen=True):
    """Send over the link to ``to``; dropped when there is no link."""

    to: int
    message: Message


class SendDatagram(msgspec.Struct, frozen=True):
    """Send as a datagram to ``to``; may be lost."""

    to: int
    message: Message


class SetTimer(msgspec.Struct, frozen=True):
    """Fire TimerFired(key) after ``delay_s``; replaces an earlier timer of that key."""

    key: str
    delay_s: float


class DropDatagrams(msgspec.Struct, frozen=True):
    """Throw away the datagrams that wait in the socket: they are from before a pause."""


class ResetLinks(msgspec.Struct, frozen=True):
    """Close every link and open it anew: after a long pause the peers' retransmissions come slowly."""

    reason: str


class MembersKnown(msgspec.Struct, frozen=True):
    """These belong to the cluster from here on, and nobody else."""

    members: tuple[MemberLine, ...]


class ReadLog(msgspec.Struct, frozen=True):
    """Read entries ``first`` to ``last`` from the store; answered by LogRead(token, ...).

    :ivar is_covered: the snapshot can be sent instead, so corruption is answered by CoveredEntriesCorrupt.
    """

    token: int
    first: int
    last: int
    bytes_max: int
    is_covered: bool = False


class TakeSnapshot(msgspec.Struct, frozen=True):
    """Put the state as it is now on disk, while the node goes on; answered by StateKept if that is done.

    It is not while another one is being made.
    """

    prefix: CompactedPrefix


class ReadSnapshot(msgspec.Struct, frozen=True):
    """Read a piece of a state for a member that lacks the beginning of the log; answered by StateRead.

    :ivar name: which one, empty for the latest; a piece of the latest comes where it is there no longer.
    """

    token: int
    name: str
    offset: int


class ReceiveSnapshotChunk(msgspec.Struct, frozen=True):
    """Keep a piece of a state that this node is sent; answered by StateTaken once it is on disk."""

    piece: SnapshotChunk


class RetainSnapshot(msgspec.Struct, frozen=True):
    """Have the state that was taken last on disk, for this node's start and for others; answered by StateKept."""


class Install(msgspec.Struct, frozen=True):
    """Go on with the state as of ``seq``, which was taken and is loaded, instead of what there is."""

    seq: int


class Prepare(msgspec.Struct, frozen=True):
    """Ask the resource managers for their votes; answered by Prepared."""

    flight: Flight


class Release(msgspec.Struct, frozen=True):
    """Tell the resource managers to abort what they prepared for this flight."""

    flight: FlightId
    reason: str


class Apply(msgspec.Struct, frozen=True):
    """Perform a committed entry; ``dead`` entries change nothing but take their place.

    An own flight's results are kept by the driver until ReplyCommitted or ForgetResults.
    """

    entry: Entry
    dead: bool = False


class LevelReached(msgspec.Struct, frozen=True):
    """From entry ``seq`` on the log may hold what programs of that level understand: the resource managers are told."""

    level: int
    seq: int


class LeaseMessageReceived(msgspec.Struct, frozen=True):
    """A message about the time of leases, which is no matter of the log: the clock of leases is given it."""

    peer: int
    message: KeepLeases | LeasesKept


class SubmissionSlice(msgspec.Struct, frozen=True):
    """Transactions of one submission, side by side in it: ``count`` of them from ``place`` on.

    :ivar ticket: the driver's name for the submission.
    :ivar in_doubt: a member that was to submit them may have done so, and will not say: a failure proves nothing.
    """

    ticket: int
    place: int
    count: int
    in_doubt: bool = False

    def part(self, begin: int, end: int) -> SubmissionSlice:
        """Those of them from ``begin`` up to ``end``, counted from their first."""
        return SubmissionSlice(self.ticket, self.place + begin, end - begin, self.in_doubt)


class ReplyCommitted(msgspec.Struct, frozen=True):
    """The clients of an own flight hear committed.

    :ivar indices: where in the entry each of the shares begins.
    """

    shares: tuple[SubmissionSlice, ...]
    indices: tuple[int, ...]
    flight: FlightId
    seq: int


class ReplyForwarded(msgspec.Struct, frozen=True):
    """The clients of ``share`` hear committed: another member has submitted their transactions.

    :ivar index: where in the entry ``seq`` the share begins; results: of its transactions.
    """

    share: SubmissionSlice
    seq: int
    index: int
    results: tuple[bytes, ...]


class ReplyAborted(msgspec.Struct, frozen=True):
    """These clients hear Aborted, or NoQuorum when ``no_quorum``."""

    shares: tuple[SubmissionSlice, ...]
    reason: str
    who: tuple[int, ...] = ()
    no_quorum: bool = False


class ReplyUnknown(msgspec.Struct, frozen=True):
    """These clients hear OutcomeUnknown."""

    shares: tuple[SubmissionSlice, ...]
    reason: str
    who: tuple[int, ...] = ()


class ReplyOverloaded(msgspec.Struct, frozen=True):
    """These clients hear Overloaded: a bound was reached before anything happened."""

    shares: tuple[SubmissionSlice, ...]
    reason: str


class SubmitForwarded(msgspec.Struct, frozen=True):
    """Submit what ``peer`` has forwarded, as if its clients were this node's, and send it the answers."""

    peer: int
    forward: Forward


class ForgetResults(msgspec.Struct, frozen=True):
    """Nobody waits any more for the results of this own flight."""

    flight: FlightId


class ReadReady(msgspec.Struct, frozen=True):
    """A linearizable read may be served: this node has applied ``seq``."""

    ticket: int
    seq: int


class ReadFailed(msgspec.Struct, frozen=True):
    """A linearizable read cannot be served; the client hears NoQuorum."""

    ticket: int
    reason: str


class ChangeOpened(msgspec.Struct, frozen=True):
    """The answer to ChangeBegan and MemberAbsent: the name of the change, and how long it is expected to take.

    :ivar ticket: 0 when nobody on this node asked: a third party elsewhere spoke of this node.
    :ivar basis: what the estimate rests on.
    """

    ticket: int
    change_id: int
    member: int
    kind: str
    source: str
    expected_s: float
    basis: str


class ChangeEstimated(msgspec.Struct, frozen=True):
    """A change is expected to take ``expected_s`` from now on."""

    change_id: int
    expected_s: float
    basis: str


class ChangeAnswered(msgspec.Struct, frozen=True):
    """The cluster's word on an announced change: confirmed, or why it is unsafe."""

    change_id: int
    confirmed: bool
    unsafe: str = ""


class ChangeClosed(msgspec.Struct, frozen=True):
    """A change is over, by its source's word or by its time limit (``outcome`` ``overdue``)."""

    change_id: int
    outcome: str


class MoveAnswered(msgspec.Struct, frozen=True):
    """The answer to MasterMoveRequested, MemberChangeRequested and ReplaceRequested.

    :ivar refused: why it is not done, empty when it is; no_quorum: because there is no master.
    """

    ticket: int
    refused: str = ""
    no_quorum: bool = False


class StopAllowed(msgspec.Struct, frozen=True):
    """The answer to StopRequested: nothing keeps the node any more."""


class Notify(msgspec.Struct, frozen=True):
    """Something that operators and applications are told, with its reason; also logged.

    :ivar kind: node_inactive, node_catching_up, node_normal, node_failed, master_changed,
        quorum_lost, quorum_regained, own_standing, mastership.
    :ivar node_id: whom it is about, 0 where it is about the cluster.
    """

    kind: str
    node_id: int
    reason: str
    facts: Mapping[str, object]


Effect = Union[
    Persist, Send, SendDatagram, SetTimer, DropDatagrams, ResetLinks, MembersKnown, ReadLog, TakeSnapshot,
    ReadSnapshot, ReceiveSnapshotChunk,
    RetainSnapshot, Install, Prepare, Release, Apply, LevelReached, LeaseMessageReceived,
    ReplyCommitted, ReplyForwarded, ReplyAborted, ReplyUnknown, ReplyOverloaded, SubmitForwarded, ForgetResults,
    ReadReady, ReadFailed, ChangeOpened, ChangeEstimated, ChangeAnswered, ChangeClosed, MoveAnswered, StopAllowed,
    Notify,
]  # fmt: skip
