"""Every message of the protocol as a frozen class, and the registry of their type numbers.

Units are last in the names; ``seq`` counts log entries from 1 and 0 means "none yet";
an ``epoch`` is the number made by :func:`txvbcast.core.epochs.pair`.  The meaning of
each message is told in ``docs/design/replication.md``, its bytes in ``docs/reference/wire-protocol.md``.
"""

from __future__ import annotations

import enum
from typing import Annotated, Union

import msgspec
from msgspec import UNSET, UnsetType

NODE_ID_MAX = 65535
U64_MAX = 2**63 - 1
#: The ``source`` of an absence that the member itself has announced.
SELF = "self"
#: How the ids of disks begin that programs of level 2 and above have made; those of level 1 are 32 hexadecimal digits.
NEW_DISK = "new-"
#: The highest set of log entries that this program understands, see "Levels" in ``docs/design/disk-identity.md``.
LEVEL = 8
#: From this level on a member may be sent a state, so entries need not be kept for ever.
SNAPSHOTS_LEVEL = 3
#: From this level on the log says who the members are, and they may change.
MEMBERS_LEVEL = 4
#: From this level on the log may change who the users are, and what they may do.
USERS_LEVEL = 5
#: From this level on nodes keep the log in files beside their databases.
SEGMENTS_LEVEL = 6
#: From this level on states have each value of a key-value store's history once.
BRIEF_HISTORY_LEVEL = 7
#: From this feature level on the log has a hash chain, and nodes check their disks and compare their data.
INTEGRITY_LEVEL = 8


class Mode(enum.Enum):
    """How a flight is agreed upon."""

    BROADCAST = "broadcast"
    TWO_PHASE = "2pc"
    THREE_PHASE = "3pc"

    def __init__(self, value: str) -> None:
        #: Whether the members are asked before the flight is ordered.
        self.voted = value != "broadcast"

    __hash__ = object.__hash__  # that of Enum is written in Python


class Standing(enum.Enum):
    """A member's state in the replicated table: who is waited for follows it."""

    NORMAL = "normal"
    INACTIVE = "inactive"
    CATCHING_UP = "catching_up"
    FAILED = "failed"


class Role(enum.Enum):
    """What a member is there for."""

    MEMBER = "member"
    LEARNER = "learner"
    WITNESS = "witness"


class MemberChange(enum.Enum):
    """What an operator may change in the list of members."""

    ADD = "add"
    REMOVE = "remove"
    PROMOTE = "promote"
    SET_ADDRESS = "set_address"


class ClaimWhy(enum.Enum):
    """Why a candidate claims an epoch."""

    SILENCE = "silence"
    HANDOVER = "handover"


class HandoverWhy(enum.Enum):
    """Why a master hands mastership over."""

    ABSENCE = "absence"
    HANDBACK = "handback"
    OPERATOR = "operator"
    STOPPING = "stopping"


class ForwardFailure(enum.Enum):
    """What is known of a forwarded transaction that was not heard as committed."""

    ABORTED = "aborted"
    NO_QUORUM = "no_quorum"
    OVERLOADED = "overloaded"
    OUTCOME_UNKNOWN = "outcome_unknown"


NodeId = Annotated[int, msgspec.Meta(ge=1, le=NODE_ID_MAX)]
Count = Annotated[int, msgspec.Meta(ge=0, le=U64_MAX)]
Signed = Annotated[int, msgspec.Meta(ge=-(1 << 63), le=(1 << 63) - 1)]
Positive = Annotated[int, msgspec.Meta(ge=1, le=U64_MAX)]


# --- parts -----------------------------------------------------------------------------


class FlightId(msgspec.Struct, frozen=True, order=True):
    """Names a flight for all time: who proposed it, in which life, and its number there."""

    origin: NodeId
    incarnation: Positive
    number: Positive


class Label(msgspec.Struct, frozen=True):
    """What ``count`` transactions side by side in a proposed flight have in common.

    :ivar rm: the configured name of their resource manager.
    :ivar session: the client that has named them, so that a repeat takes effect once; None: nobody has.
    :ivar first: the number of the first one in that session, the others' follow; 0 where the session names but one.
    :ivar done: the client has heard the outcome of all numbers up to this one, and will not ask again.
    """

    count: Positive
    rm: str
    session: str | None = None
    first: Count = 0
    done: Count = 0


class Flight(msgspec.Struct, frozen=True):
    """A coordinator's batch of transactions that travels together.

    :ivar born: seq of the last StandingEntry about the origin that the origin had applied.
    :ivar oldest: the lowest flight number that was still under way at the origin.
    :ivar items: the payload of one transaction each; opaque to the protocol.
    :ivar indices: where some items were refused, the original places of those that are left.
    :ivar seen: the seq that the origin had applied: nobody votes on the flight before having applied that.
    :ivar labels: whose the items are and what they are called, as they were proposed: those that are refused count too.
    """

    id: FlightId
    mode: Mode
    born: Count
    oldest: Positive
    items: tuple[bytes, ...]
    indices: tuple[Count, ...] | None = None
    seen: Count = 0
    labels: tuple[Label, ...] = ()

    def __post_init__(self) -> None:
        if self.indices is not None and len(self.indices) != len(self.items):
            raise ValueError(f"indices must name a place for each item: {len(self.indices)} for {len(self.items)}")


class StandingEntry(msgspec.Struct, frozen=True):
    """A log entry that changes a member's standing, its voter flag, or both.

    :ivar change_id: the change of that incarnation of the member that this entry speaks about.
    :ivar kind: kind of configuration change, empty when there is none.
    :ivar source: who said so: ``self``, ``master``, or the name of a third party.
    :ivar reason: for people and logs.
    """

    node_id: NodeId
    standing: Standing
    voter: bool
    incarnation: Count
    change_id: Count
    kind: str = ""
    expected_ms: Count = 0
    source: str = ""
    reason: str = ""


class MemberLine(msgspec.Struct, frozen=True):
    """A line of the member list.

    :ivar peer: where the others reach it, ``host:port``; an IPv6 address stands in brackets.
    """

    id: NodeId
    name: str
    peer: str


class MemberRow(msgspec.Struct, frozen=True):
    """A member as a :class:`MembersEntry` leaves it in the table.

    :ivar disk_id: the one disk that speaks for it; empty: any disk that a program of level 1 has made.
    :ivar incarnation: the least one of that disk from now on.
    :ivar level: the highest set of log entries that it understands.
    :ivar name, peer: as in a :class:`MemberLine`; absent below level 4.
    :ivar role: absent: as it was.
    """

    node_id: NodeId
    disk_id: str
    voter: bool
    standing: Standing
    incarnation: Count
    change_id: Count
    level: Positive
    name: str | UnsetType = UNSET
    peer: str | UnsetType = UNSET
    role: Role | UnsetType = UNSET


class MembersEntry(msgspec.Struct, frozen=True):
    """A log entry that says who the members are, and which disks and programs they have.

    :ivar rows: of the members that it changes, or adds.  The first rows with addresses are those of all members, and so
        are those with which a log is founded.
    :ivar founding: every disk that it names has the whole log up to here. Until something follows it the log has no
        voters: a master takes the word of every member.
    :ivar reason: for people and logs.
    :ivar removed: who is a member no longer, and will never be one again; absent: nobody.
    :ivar record: what is to be known of this log for ever; absent: nothing.
    :ivar level: the feature level of every member from this entry on, including members without a row.  Only a log
        that was restored from a backup has it, because such a log does not list its members yet.
    :ivar min_revision: every key-value store raises its revision by 10^9 and to at least this value, and treats its
        earlier history as compacted; absent: revisions stay as they are.
    :ivar starts_chain: the log's hash chain starts with this entry, unless it has started before.
    :ivar given_up: the ids of disks that an operator has given up; they never take part again.
    """

    rows: tuple[MemberRow, ...]
    founding: bool = False
    reason: str = ""
    removed: tuple[NodeId, ...] | UnsetType = UNSET
    record: str | UnsetType = UNSET
    level: Positive | UnsetType = UNSET
    min_revision: Count | UnsetType = UNSET
    starts_chain: bool | UnsetType = UNSET
    given_up: tuple[str, ...] | UnsetType = UNSET


class Entry(msgspec.Struct, frozen=True):
    """One place of the log: exactly one of ``flight``, ``standing`` and ``members`` is there.

    :ivar parent: the chain hash of the entry before this one; absent if that has none, and in bootstrap entries.
    """

    seq: Positive
    epoch: Positive
    flight: Flight | None = None
    standing: StandingEntry | None = None
    members: MembersEntry | UnsetType = UNSET
    parent: Positive | UnsetType = UNSET

    def __post_init__(self) -> None:
        if (self.flight is not None) + (self.standing is not None) + (self.members is not UNSET) != 1:
            raise ValueError("an entry holds one thing: a flight, a standing or members")


class Run(msgspec.Struct, frozen=True):
    """From ``first`` on (until the next run) the log's entries were ordered in ``epoch``."""

    first: Positive
    epoch: Positive


class ChainPoint(msgspec.Struct, frozen=True, order=True):
    """An entry of a log and its chain hash.

    :ivar epoch: the epoch in which the entry was ordered.
    :ivar hash: 0 if the chain starts after this entry.
    """

    seq: Positive
    epoch: Positive
    hash: Count


class LogSummary(msgspec.Struct, frozen=True):
    """The facts by which two nodes find out whether their logs have diverged, and which of them must stop.

    :ivar committed: the last entry that the sender knows to be committed.
    :ivar points: the start of the sender's chain, its last committed entry and its last entry, as far as they exist.
    :ivar members: the ids of the members in the sender's log.
    :ivar given_up: the ids of the disks that its log has given up.
    :ivar has_quorum: whether the sender is, or follows, a master with a quorum.
    :ivar restored: whether its log was restored from a backup and is not bootstrapped yet; it has no ``points`` then.
    """

    committed: Count
    points: tuple[ChainPoint, ...]
    members: tuple[NodeId, ...]
    given_up: tuple[str, ...]
    has_quorum: bool
    restored: bool


class Refusal(msgspec.Struct, frozen=True):
    """One item that a node will not accept."""

    index: Count
    reason: str


# --- links -----------------------------------------------------------------------------


class Hello(msgspec.Struct, frozen=True):
    """First message of both sides of a link.

    :ivar incarnation: rises by one at each start of the sender.
    :ivar disk_id: made with the sender's store, so that a new store is not taken for the old one.
    :ivar version_min, version_max: the wire versions that the sender speaks.
    :ivar members_digest: of ``members``.
    :ivar members: every node of the cluster, as the sender's log has them, or as it is configured.
    :ivar vms: the virtual machines that the sender hosts, as it is configured.
    :ivar client: where it listens for clients, ``host:port`` as it is configured; the host may be a wildcard.
    :ivar start: drawn by chance at each start of the sender: tells two processes of one disk apart. 0: nothing is told.
    :ivar level: the highest set of log entries that the sender understands.
    :ivar was: the disks whose log this one goes on with, for whose promises it cannot vouch, separated by blanks.
    :ivar promised, log_epoch, stored: the epoch that it has promised, and how far its log goes in which epoch.
    :ivar heartbeat_interval_ms, heartbeat_timeout_ms: as the sender is configured. 0: nothing is told.
    :ivar names_members: whether ``members`` is what its log says.
    :ivar witness: whether it keeps the log and performs nothing.
    :ivar etcd: as ``client``, for programs that speak etcd's protocol; empty: nowhere.
    :ivar tls: the receiver, which has dialled, may go on with StartTls in place of its Hello.
    :ivar http: as ``client``, for HTTP.
    :ivar page_key: makes the passes with which a browser that watches the receiver goes on at the sender; empty: none.
    :ivar log: absent in versions below feature level 8.
    """

    cluster_id: str
    cluster_name: str
    node_id: NodeId
    incarnation: Positive
    disk_id: str
    version_min: Positive
    version_max: Positive
    members_digest: str
    members: tuple[MemberLine, ...]
    vms: tuple[str, ...] = ()
    client: str = ""
    start: Count = 0
    level: Positive = 1
    was: str = ""
    promised: Count = 0
    log_epoch: Count = 0
    stored: Count = 0
    heartbeat_interval_ms: Count = 0
    heartbeat_timeout_ms: Count = 0
    names_members: bool = False
    witness: bool = False
    etcd: str = ""
    tls: bool = False
    http: str = ""
    page_key: str = ""
    log: LogSummary | UnsetType = UNSET


class HelloRefused(msgspec.Struct, frozen=True):
    """Why this side closes the link.

    :ivar rival_ms: for how long another process with the same node id has been linked, here or as this very process;
        the highest number if the receiver is to stop in any case; absent: there is none.
    :ivar node_id: of the sender, which may have said no Hello; absent: nothing is told.
    :ivar tls: only links in plain are refused: the receiver, which has dialled, may go on with StartTls.
    :ivar diverged: the sender's own Hello, if the reason is that the two logs have diverged.
    """

    reason: str
    rival_ms: Count | UnsetType = UNSET
    node_id: NodeId | UnsetType = UNSET
    tls: bool = False
    diverged: Hello | UnsetType = UNSET


class StartTls(msgspec.Struct, frozen=True):
    """The sender, which has dialled, goes on with TLS on this connection, where both sides begin anew with Hello.

    :ivar node_id: who it says it is, for the log of a receiver that refuses its certificate.
    """

    node_id: NodeId


class StillThere(msgspec.Struct, frozen=True):
    """Another process has come with the receiver's node id: does this one still run?  The answer is the same message.

    :ivar answer: whether this is the answer.
    """

    answer: bool


# --- flights ---------------------------------------------------------------------------


class Propose(msgspec.Struct, frozen=True):
    """First phase: the query, which carries the payload to every member."""

    flight: Flight


class Vote(msgspec.Struct, frozen=True):
    """The items of a flight that the sender refuses; none refused is a Yes to all."""

    flight: FlightId
    refused: tuple[Refusal, ...] = ()


class Decide(msgspec.Struct, frozen=True):
    """What the coordinator asks the master to order; ``accepted`` None means every item."""

    flight: FlightId
    accepted: tuple[Count, ...] | None = None


class Order(msgspec.Struct, frozen=True):
    """Second phase: the place of a flight or of a standing in the log.

    :ivar flight: the name of a flight that its coordinator has proposed to every member.
    :ivar accepted: which of its items; None when that is all of them.
    :ivar proposal: instead of a name, all of a flight that the sender coordinates itself and nobody votes on: its
        PROPOSE and its ORDER are this one message.
    :ivar parent: the chain hash of the entry before ``seq``; absent if that has none.
    """

    epoch: Positive
    seq: Positive
    committed: Count
    everywhere: Count
    flight: FlightId | None = None
    accepted: tuple[Count, ...] | None = None
    standing: StandingEntry | None = None
    proposal: Flight | None = None
    members: MembersEntry | UnsetType = UNSET
    parent: Positive | UnsetType = UNSET

    def __post_init__(self) -> None:
        things = (self.flight is not None, self.standing is not None, self.proposal is not None)
        if sum(things) + (self.members is not UNSET) != 1:
            raise ValueError("an order is of one thing: a flight that was proposed, a proposal, a standing or members")
        if self.proposal is not None and self.proposal.mode.voted:
            raise ValueError(f"a flight of mode {self.proposal.mode.value} is proposed before it is ordered")

    @property
    def flight_id(self) -> FlightId | None:
        """The flight that it orders; None for anything else."""
        return self.flight if self.proposal is None else self.proposal.id


class Stored(msgspec.Struct, frozen=True):
    """The sender has every entry of this epoch's log up to ``seq`` on disk."""

    epoch: Positive
    seq: Count
    disk_id: str


class Committed(msgspec.Struct, frozen=True):
    """Third phase: every entry up to ``committed`` is decided."""

    epoch: Positive
    committed: Count
    everywhere: Count


class Withdraw(msgspec.Struct, frozen=True):
    """The flight will not be ordered any more: release what was prepared for it.

    :ivar seq: it may have been, up to there: whoever has not applied that much waits for the log.
    """

    flight: FlightId
    seq: Count


class AskFlight(msgspec.Struct, frozen=True):
    """A participant asks what became of a flight that it prepared long ago."""

    flight: FlightId


class Suspect(msgspec.Struct, frozen=True):
    """A normal member did not vote in time; told to the master."""

    member: NodeId
    flight: FlightId


# --- transactions of an absent node's clients ------------------------------------------


class Forward(msgspec.Struct, frozen=True):
    """Transactions of the sender's clients: it is about to be away, or is not back yet, and the receiver submits them.

    :ivar id: names them in the answers; no flight of the sender has the same name.
    :ivar timeout_ms: after this long every one of them is answered.
    :ivar items: the payload of one transaction each.
    :ivar labels: of all of them, in their order.
    """

    id: FlightId
    mode: Mode
    timeout_ms: Positive
    items: tuple[bytes, ...]
    labels: tuple[Label, ...]


class ForwardRefused(msgspec.Struct, frozen=True):
    """Nothing was done with the transactions of that :class:`Forward`: the sender cannot submit them either."""

    id: FlightId


class ForwardCommitted(msgspec.Struct, frozen=True):
    """Forwarded transactions are committed, side by side in one entry of the log.

    :ivar place: of the first of them in the :class:`Forward`.
    :ivar index: of the first of them in the entry ``seq``.
    :ivar results: what the resource manager has returned, for each of them.
    """

    id: FlightId
    place: Count
    seq: Positive
    index: Count
    results: tuple[bytes, ...]


class ForwardFailed(msgspec.Struct, frozen=True):
    """Forwarded transactions are not committed, or nobody knows.

    :ivar places: theirs in the :class:`Forward`.
    :ivar who: the members that the reason speaks of.
    """

    id: FlightId
    places: tuple[Count, ...]
    kind: ForwardFailure
    reason: str
    who: tuple[NodeId, ...] = ()


# --- change of master ------------------------------------------------------------------


class Probe(msgspec.Struct, frozen=True):
    """Before a claim: has the receiver lost the master of ``epoch`` too?"""

    epoch: Count
    nonce: Count


class ProbeReply(msgspec.Struct, frozen=True):
    """``lost``: the sender hears no master either; ``epoch`` is the highest it promised.

    :ivar hindrance: why there can be no master now, as far as the sender's log tells; absent: it knows of no reason.
    """

    epoch: Count
    nonce: Count
    lost: bool
    hindrance: str | UnsetType = UNSET


class Claim(msgspec.Struct, frozen=True):
    """A candidate asks for ``epoch``; ``of_epoch`` is the epoch whose master is gone."""

    epoch: Positive
    why: ClaimWhy
    of_epoch: Count


class DiskRow(msgspec.Struct, frozen=True):
    """The disk that a log names for a member."""

    node_id: NodeId
    disk_id: str


class Grant(msgspec.Struct, frozen=True):
    """A durable promise to the candidate of ``epoch``, with what the granter's log holds.

    :ivar voters: the voters as listed in the granter's log; none where that ends with a founding :class:`MembersEntry`.
    :ivar runs: the epochs of its entries, the latest ones up to ``stored``.
    :ivar disks: the disks that its log names; absent: none.
    """

    epoch: Positive
    log_epoch: Count
    stored: Count
    committed: Count
    voters: tuple[NodeId, ...]
    runs: tuple[Run, ...]
    disk_id: str
    disks: tuple[DiskRow, ...] | UnsetType = UNSET


class Refuse(msgspec.Struct, frozen=True):
    """No grant for ``epoch``; ``promised`` is the highest epoch the sender has promised."""

    epoch: Positive
    promised: Count
    reason: str


class Start(msgspec.Struct, frozen=True):
    """The new master's log: entries above ``base`` were ordered as ``runs`` say, up to ``last``.

    :ivar founding: the first entry of ``epoch``, which is adopted in one step with what comes before it; absent: the
        epoch begins with what was there.
    """

    epoch: Positive
    base: Count
    runs: tuple[Run, ...]
    last: Count
    founding: MembersEntry | UnsetType = UNSET


class WantStart(msgspec.Struct, frozen=True):
    """The sender hears the master of ``epoch`` and has not seen its Start."""

    epoch: Positive


class Fetch(msgspec.Struct, frozen=True):
    """Asks for entries ``first`` to ``last`` of the log of ``log_epoch``.

    :ivar epoch: what the server must have promised, so that a granter that moved on refuses.
    """

    epoch: Positive
    log_epoch: Count
    first: Positive
    last: Positive


class Entries(msgspec.Struct, frozen=True):
    """The answer to a :class:`Fetch`, possibly a beginning of what was asked for."""

    epoch: Positive
    log_epoch: Count
    entries: tuple[Entry, ...]


class FetchRefused(msgspec.Struct, frozen=True):
    """The server of a :class:`Fetch` has another log by now, or cannot read it.

    :ivar corrupt: the server still has that log, but its snapshot is corrupt.
    """

    epoch: Positive
    log_epoch: Count
    reason: str
    corrupt: bool | UnsetType = UNSET


class FetchSnapshot(msgspec.Struct, frozen=True):
    """Asks for the next piece of a state.

    :ivar epoch, log_epoch: as in the :class:`Fetch` that it was the answer to.
    :ivar name: from its first piece.
    """

    epoch: Positive
    log_epoch: Count
    name: str
    offset: Count


class SnapshotChunk(msgspec.Struct, frozen=True):
    """The answer to a :class:`Fetch` of entries that are not kept any more, and to :class:`FetchSnapshot`.

    :ivar epoch, log_epoch: as there.
    :ivar name: of the state that it is from: where the one that was asked for is gone, another from its beginning.
    :ivar seq, at_epoch: the last entry that the state stands for, and the epoch in which that was ordered.
    :ivar size: of the whole state, in bytes; offset: where the piece begins.
    """

    epoch: Positive
    log_epoch: Count
    name: str
    seq: Positive
    at_epoch: Positive
    size: Positive
    offset: Count
    data: bytes


class Handoff(msgspec.Struct, frozen=True):
    """The leaving master's last message: its successor may start ``epoch`` with this grant.

    :ivar sticky: an operator asked for it, so mastership is not handed back by itself.
    """

    epoch: Positive
    grant: Grant
    sticky: bool = False


class MoveMaster(msgspec.Struct, frozen=True):
    """An operator's request, passed on to the master: hand mastership to node ``to``."""

    to: NodeId


class MoveRefused(msgspec.Struct, frozen=True):
    """Why a :class:`MoveMaster` was not carried out."""

    to: NodeId
    reason: str


class ChangeMember(msgspec.Struct, frozen=True):
    """An operator's request, passed on to the master until it is fulfilled: change the list of members.

    :ivar name, peer, role: of a new member; ``peer`` also where the address is to be another one.
    """

    what: MemberChange
    member: NodeId
    name: str = ""
    peer: str = ""
    role: Role = Role.MEMBER


class ChangeRefused(msgspec.Struct, frozen=True):
    """Why a :class:`ChangeMember` is not carried out."""

    change: ChangeMember
    reason: str


class Doubt(msgspec.Struct, frozen=True):
    """The receiver's disk has forgotten something that the sender knows of it: it was set back, or is a copy."""

    disk_id: str
    reason: str


# --- absence ---------------------------------------------------------------------------


class Inactive(msgspec.Struct, frozen=True):
    """The first message: ``member`` is about to be away for about ``expected_ms``.

    :ivar change_id: which absence of that incarnation; rises.
    :ivar revision: rises with each new estimate for it.
    :ivar epoch: the log epoch of the sender; stored: what it has on disk.
    :ivar source: ``self``, or the name of the third party that says so; then ``revision`` is 0, below all of the
        member's own.
    """

    member: NodeId
    incarnation: Positive
    change_id: Positive
    revision: Count
    kind: str
    expected_ms: Count
    epoch: Count
    stored: Count
    source: str = SELF


class Confirmed(msgspec.Struct, frozen=True):
    """The master's answer to Inactive: the cluster has taken note, the change may begin."""

    incarnation: Positive
    change_id: Positive


class Unsafe(msgspec.Struct, frozen=True):
    """The master's answer to Inactive: this absence costs the quorum."""

    incarnation: Positive
    change_id: Positive
    reason: str


class Resumed(msgspec.Struct, frozen=True):
    """The second message, to the master: ``member`` is back (any node forwards it)."""

    member: NodeId
    incarnation: Positive
    change_id: Count
    log_epoch: Count
    stored: Count
    committed: Count


class AbsenceOver(msgspec.Struct, frozen=True):
    """A third party says that the absence of ``member`` is over that it announced under that number."""

    member: NodeId
    incarnation: Positive
    change_id: Positive


class Normal(msgspec.Struct, frozen=True):
    """The third message: ``member`` serves again; timeouts return to their defaults."""

    member: NodeId
    incarnation: Positive
    change_id: Count


# --- liveness and reads ----------------------------------------------------------------


class SnapshotChecksum(msgspec.Struct, frozen=True):
    """A checksum of all that has changed in the state behind ``since``, up to ``seq``: the same on every node.

    :ivar rows: a checksum of what rows are made of: programs that keep other things of a key cannot be compared.
    """

    since: Count
    seq: Positive
    rows: Count
    checksum: Count

    @property
    def place(self) -> tuple[int, int, int]:
        """From where to where in the log, and how it is told."""
        return self.seq, self.since, self.rows


class ChecksumGroup(msgspec.Struct, frozen=True):
    """A checksum from a corruption check, and the members that computed it."""

    state_sum: SnapshotChecksum
    members: tuple[NodeId, ...]


class Heartbeat(msgspec.Struct, frozen=True):
    """The master's sign of life.

    :ivar ordered: the last seq of the master's log.
    :ivar standing: the receiver's standing in the master's table.
    :ivar incarnation, change_id: the receiver's last absence as the master's table has it.
    :ivar table_digest: of the master's committed table.
    :ivar urgent: the receiver's datagrams do not come: it answers over the link too.
    :ivar state_sum: the latest one of most members; absent: they have none, or it is not known.
    :ivar check_sums: the members' checksums from the latest corruption check; absent: there are none.
    :ivar chain: the chain hash of entry ``committed``; absent if it has none.
    """

    epoch: Positive
    beat: Count
    committed: Count
    everywhere: Count
    ordered: Count
    standing: Standing
    incarnation: Count
    change_id: Count
    table_digest: str
    urgent: bool = False
    state_sum: SnapshotChecksum | UnsetType = UNSET
    check_sums: tuple[ChecksumGroup, ...] | UnsetType = UNSET
    chain: Positive | UnsetType = UNSET


class HeartbeatReply(msgspec.Struct, frozen=True):
    """A member's sign of life, with its watermarks.

    :ivar state_sum: of its latest state on disk; absent: it has none that could be compared.
    :ivar check_sum: of all its data at the latest corruption check (``since`` is 0); absent: it has none.
    """

    epoch: Positive
    beat: Count
    log_epoch: Count
    stored: Count
    applied: Count
    standing: Standing
    incarnation: Positive
    disk_id: str
    state_sum: SnapshotChecksum | UnsetType = UNSET
    check_sum: SnapshotChecksum | UnsetType = UNSET


class QuorumCheck(msgspec.Struct, frozen=True):
    """The master asks whether it is still the master of ``epoch``."""

    epoch: Positive
    nonce: Count


class QuorumCheckReply(msgspec.Struct, frozen=True):
    """The sender has promised nothing above ``epoch``.

    :ivar disk_id: whose promises these are; absent: those of a disk that a program of level 1 has made.
    """

    epoch: Positive
    nonce: Count
    disk_id: str | UnsetType = UNSET


class Read(msgspec.Struct, frozen=True):
    """A node asks the master for a seq that a linearizable read must have applied."""

    nonce: Count


class ReadAt(msgspec.Struct, frozen=True):
    """The answer to :class:`Read`."""

    nonce: Count
    seq: Count


# --- leases ----------------------------------------------------------------------------


class KeepLeases(msgspec.Struct, frozen=True):
    """A node asks the master for the time of leases, until it is answered.

    :ivar numbers: of its questions, one for each of ``leases``.
    :ivar renews: they are to have their full time anew.
    """

    numbers: tuple[Count, ...]
    leases: tuple[Signed, ...]
    renews: bool


class LeaseTime(msgspec.Struct, frozen=True, array_like=True):
    """How long a lease lasts, and what is left of that; 0: there is none."""

    full_s: Count
    left_ms: Count


class LeasesKept(msgspec.Struct, frozen=True):
    """The answers to questions of :class:`KeepLeases`, by their numbers."""

    numbers: tuple[Count, ...]
    times: tuple[LeaseTime, ...]


Message = Union[
    Hello, HelloRefused, StillThere, StartTls,
    Propose, Vote, Decide, Order, Stored, Committed, Withdraw, AskFlight, Suspect,
    Forward, ForwardRefused, ForwardCommitted, ForwardFailed,
    Probe, ProbeReply, Claim, Grant, Refuse, Start, WantStart, Fetch, Entries, FetchRefused, Handoff,
    MoveMaster, MoveRefused, Doubt, FetchSnapshot, SnapshotChunk, ChangeMember, ChangeRefused,
    Inactive, Confirmed, Unsafe, Resumed, Normal, AbsenceOver, Heartbeat, HeartbeatReply,
    QuorumCheck, QuorumCheckReply, Read, ReadAt, KeepLeases, LeasesKept,
]  # fmt: skip

#: Type numbers on the wire: never reused, never renumbered.
OPCODES: dict[int, type[Message]] = {
    1: Hello, 2: HelloRefused, 3: StillThere, 4: StartTls,
    10: Propose, 11: Vote, 12: Decide, 13: Order, 14: Stored, 15: Committed,
    16: Withdraw, 17: AskFlight, 18: Suspect,
    20: Forward, 21: ForwardRefused, 22: ForwardCommitted, 23: ForwardFailed,
    30: Probe, 31: ProbeReply, 32: Claim, 33: Grant, 34: Refuse, 35: Start, 36: WantStart,
    37: Fetch, 38: Entries, 39: FetchRefused, 40: Handoff, 41: MoveMaster, 42: MoveRefused,
    43: Doubt, 44: FetchSnapshot, 45: SnapshotChunk, 46: ChangeMember, 47: ChangeRefused,
    50: Inactive, 51: Confirmed, 52: Unsafe, 53: Resumed, 54: Normal, 55: AbsenceOver,
    60: Heartbeat, 61: HeartbeatReply, 62: QuorumCheck, 63: QuorumCheckReply, 64: Read, 65: ReadAt,
    70: KeepLeases, 71: LeasesKept,
}  # fmt: skip

#: What may travel as a datagram; everything may travel over a link.
DATAGRAM_TYPES: frozenset[type[Message]] = frozenset({Heartbeat, HeartbeatReply, Inactive})
