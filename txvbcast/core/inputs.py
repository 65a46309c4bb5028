"""What can happen to a replica: the only way in, besides the time, of :meth:`Replica.step`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Union

import msgspec
from msgspec import UNSET, UnsetType

from txvbcast.core.compacted_prefix import CompactedPrefix, SnapshotInfo
from txvbcast.wire.messages import (
    LEVEL,
    ChangeMember,
    Entry,
    FlightId,
    Label,
    LogSummary,
    Message,
    Mode,
    Refusal,
    SnapshotChecksum,
)


class Restored(msgspec.Struct, frozen=True):
    """A piece of the log as the store held it at start; ``last`` marks the final piece.

    :ivar unix_s: the wall-clock time, with the final piece.
    """

    entries: tuple[Entry, ...]
    last: bool
    unix_s: float = 0.0


class SnapshotLoaded(msgspec.Struct, frozen=True):
    """Before anything else: the applications have the state that the disk holds, and the log goes on from there.

    :ivar age_s: how long ago it was made.
    """

    prefix: CompactedPrefix
    age_s: float = 0.0


class Received(msgspec.Struct, frozen=True):
    """A message from a peer, over its link or as a datagram."""

    peer: int
    message: Message


class Identity(msgspec.Struct, frozen=True):
    """Who a node's process is, and what its disk knows: what its Hello says of it, field by field."""

    incarnation: int
    disk_id: str
    start: int = 0
    level: int = LEVEL
    was: str = ""
    promised: int = 0
    log_epoch: int = 0
    stored: int = 0
    heartbeat_timeout_ms: int = 0
    names_members: bool = False
    witness: bool = False
    log: LogSummary | UnsetType = UNSET


class PeerUp(msgspec.Struct, frozen=True):
    """A link to a peer was opened and both sides' Hello were accepted.

    :ivar vms: the virtual machines that it hosts, as it says.
    """

    peer: int
    identity: Identity
    vms: tuple[str, ...] = ()


class PeerDown(msgspec.Struct, frozen=True):
    """The link to a peer is gone; what was sent and not answered may be lost."""

    peer: int
    reason: str


class PeerDiverged(msgspec.Struct, frozen=True):
    """This node or the peer has rejected their link, because their logs have diverged."""

    peer: int
    identity: Identity
    reason: str


class PeerRefused(msgspec.Struct, frozen=True):
    """The machine of a peer says that nobody listens at its address: its process has ended, if that can be believed."""

    peer: int


class TimerFired(msgspec.Struct, frozen=True):
    """A timer that :class:`~txvbcast.core.effects.SetTimer` asked for is due."""

    key: str


class Persisted(msgspec.Struct, frozen=True):
    """Everything that Persist effects up to ``token`` asked for is on disk."""

    token: int


class LogRead(msgspec.Struct, frozen=True):
    """The answer to a ReadLog effect: entries from its ``first`` on, without a gap."""

    token: int
    entries: tuple[Entry, ...]


class SnapshotRetained(msgspec.Struct, frozen=True):
    """The state as of ``seq`` is on this node's disk: from now on a start begins with it.

    :ivar state_sum: for the others to compare; None if it cannot be.
    """

    seq: int
    state_sum: SnapshotChecksum | None = None


class Checksummed(msgspec.Struct, frozen=True):
    """This node has computed the checksum of its data for a corruption check."""

    state_sum: SnapshotChecksum


class SnapshotRead(msgspec.Struct, frozen=True):
    """The answer to a ReadState effect.

    :ivar name: of the state that it is from.
    :ivar seq, epoch: the last entry that this stands for; size: of the whole, in bytes.
    """

    token: int
    name: str
    seq: int
    epoch: int
    size: int
    offset: int
    data: bytes


class SnapshotChunkStored(msgspec.Struct, frozen=True):
    """The answer to a TakeState effect: of the state ``name`` all up to ``offset`` is on disk.

    :ivar state: once it is complete, and loaded.
    :ivar is_corrupt: the snapshot failed its checks, and all of it was discarded.
    """

    name: str
    offset: int
    state: SnapshotInfo | None = None
    is_corrupt: bool = False


class SnapshotCorrupt(msgspec.Struct, frozen=True):
    """The snapshot on this node's disk is corrupt, and a new one must replace it."""


class SnapshotUnreadable(msgspec.Struct, frozen=True):
    """The answer to a ReadState effect if the snapshot is corrupt."""

    token: int


class CoveredEntriesCorrupt(msgspec.Struct, frozen=True):
    """The answer to a ReadLog effect that began at an entry which the snapshot covers, and found corruption."""

    token: int


class Submitted(msgspec.Struct, frozen=True):
    """A client's transactions, each of which is answered on its own.

    :ivar ticket: the driver's name for the submission, unique in this run.
    :ivar items: the payload of one transaction each.
    :ivar timeout_s: after this long the client wants to hear something.
    :ivar labels: of all of them, in their order.
    """

    ticket: int
    mode: Mode
    items: tuple[bytes, ...]
    timeout_s: float
    labels: tuple[Label, ...] = ()


class Prepared(msgspec.Struct, frozen=True):
    """The resource managers' answer to a Prepare effect."""

    flight: FlightId
    refused: tuple[Refusal, ...]


class ReadRequested(msgspec.Struct, frozen=True):
    """A client asks for a linearizable read."""

    ticket: int
    timeout_s: float


class ChangeBegan(msgspec.Struct, frozen=True):
    """An adapter or operator says that this node is about to be away.

    :ivar ticket: the driver's name for the asker.
    :ivar expected_s: None lets the estimator decide from ``kind`` and ``facts``.
    :ivar holdable: the change can be held back until the cluster has confirmed.
    """

    ticket: int
    kind: str
    expected_s: float | None
    facts: Mapping[str, object]
    holdable: bool
    source: str


class MemberAbsent(msgspec.Struct, frozen=True):
    """A third party says on this node that another member is about to be away.

    :ivar ticket: the driver's name for the asker.
    """

    ticket: int
    member: int
    kind: str
    expected_s: float | None
    facts: Mapping[str, object]
    source: str


class ChangeUpdated(msgspec.Struct, frozen=True):
    """A new estimate for a change under way: ``expected_s`` from now on.

    :ivar expected_s: None lets the estimator decide from all ``facts`` so far.
    """

    change_id: int
    expected_s: float | None
    facts: Mapping[str, object]


class ChangeEnded(msgspec.Struct, frozen=True):
    """A change is over: ``outcome`` is ``done``, ``cancelled`` or ``failed``."""

    change_id: int
    outcome: str


class PauseSeen(msgspec.Struct, frozen=True):
    """This node was stopped for about ``pause_s`` without a word, as ``evidence`` outside of its own ticks shows.

    :ivar loaded: its machine was loaded from a saved state, which may be an old one: it compares with the others.
    """

    pause_s: float
    evidence: str
    loaded: bool = False


class DiskUntrusted(msgspec.Struct, frozen=True):
    """This node's disk may be a copy, or older than what it has promised: ``evidence`` says how that is known."""

    evidence: str


class ReplaceRequested(msgspec.Struct, frozen=True):
    """An operator gives the disk of a member up for lost, and with it what only that disk knew.

    :ivar unix_s: the wall-clock time.
    """

    ticket: int
    member: int
    unix_s: float = 0.0


class MemberChangeRequested(msgspec.Struct, frozen=True):
    """An operator wants another list of members."""

    ticket: int
    change: ChangeMember


class MasterMoveRequested(msgspec.Struct, frozen=True):
    """An operator wants node ``to`` to be master."""

    ticket: int
    to: int


class StopRequested(msgspec.Struct, frozen=True):
    """The node is about to stop: a master hands over first."""


Input = Union[
    Restored, Received, PeerUp, PeerDown, PeerDiverged, PeerRefused, TimerFired, Persisted, LogRead,
    SnapshotLoaded, SnapshotRetained, Checksummed, SnapshotRead, SnapshotChunkStored, Submitted, Prepared,
    SnapshotCorrupt, SnapshotUnreadable, CoveredEntriesCorrupt,
    ReadRequested, ChangeBegan, MemberAbsent, ChangeUpdated, ChangeEnded, PauseSeen, DiskUntrusted, ReplaceRequested,
    MemberChangeRequested, MasterMoveRequested, StopRequested,
]  # fmt: skip


class PastAbsence(msgspec.Struct, frozen=True):
    """The record of an absence that is over.

    :ivar member: whose it was; source: who said so.
    :ivar announced_s: the first estimate; expected_s: the last; actual_s: what it took.
    :ivar basis: what the last estimate rested on, see :mod:`txvbcast.core.estimator`.
    :ivar unsafe: why the cluster could not afford it, or empty.
    :ivar outcome: ``done``, ``cancelled``, ``failed`` or ``overdue``.
    """

    member: int
    kind: str
    source: str
    began_unix_s: float
    announced_s: float
    expected_s: float
    actual_s: float
    basis: str
    confirmed: bool
    unsafe: str
    outcome: str


class StoredState(msgspec.Struct, frozen=True):
    """What a store knows when it is opened, besides the log itself.

    :ivar incarnation: this life's number, already durable.
    :ivar last_seq: the last entry of the stored log, 0 for none.
    :ivar absences: the records that are kept, oldest first.
    :ivar was: every disk_id that this disk has had since the log named it last, separated by blanks.
    :ivar start: drawn by chance for this life.
    :ivar doubt: why the disk has drawn another disk_id at this start; empty if it has not.
    :ivar begin: entries up to this one are kept no longer.
    :ivar state: the names of the files that hold the state on disk, in order, separated by blanks.
    :ivar may_bootstrap: whether this node may start a new cluster if its log is empty; otherwise it only joins one.
    """

    incarnation: int
    disk_id: str
    promised_epoch: int
    log_epoch: int
    committed: int
    last_seq: int
    absences: tuple[PastAbsence, ...] = ()
    was: str = ""
    start: int = 0
    doubt: str = ""
    begin: int = 0
    state: str = ""
    may_bootstrap: bool = True
