"""Members, voters and quorum arithmetic: pure functions over frozen values.

Standing and voter flag are two things: who is *waited for* follows the standing, what is
*safe* follows the voter flag alone.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable
from functools import cached_property
from itertools import repeat
from typing import Any

import attrs
import msgspec

from txvbcast.wire.messages import NEW_DISK, MemberRow, MembersEntry, Role, Standing, StandingEntry

#: The disk of a member for which none speaks any more: none has this id.
NO_DISK = f"{NEW_DISK}none"
#: In the log of a restored backup, the disk of every member: whichever disks are there may go on with it, if all are.
RESTORED = f"{NEW_DISK}restored"

#: A disk that is copied more often before a log names it is a new one to that log.
NAMES_KEPT = 16


def is_same_disk(named: str, disk_id: str) -> bool:
    """Whether the promises of ``disk_id`` are those of the member for which a log names the disk ``named``.

    Where a log names none it was begun by programs of level 1, whose disks are told by their ids.
    """
    return disk_id == named if named else not disk_id.startswith(NEW_DISK)


def renamed(was: str, disk_id: str) -> str:
    """The former names of a disk that has just lost the name ``disk_id``, the last ones, separated by blanks."""
    return " ".join([*was.split(), disk_id][-NAMES_KEPT:])


@attrs.frozen
class Member:
    """A line of the replicated table.

    :ivar since: seq of the last entry that began a standing or a life of this member, 0 before the first.
    :ivar disk_id: the disk that speaks for it; empty: see :func:`is_same_disk`.
    :ivar level: the highest set of log entries that its program understands.
    :ivar name, peer: what it is called, and where the others reach it; empty while the log does not say that.
    """

    node_id: int
    standing: Standing = Standing.NORMAL
    voter: bool = True
    incarnation: int = 0
    change_id: int = 0
    kind: str = ""
    expected_ms: int = 0
    source: str = ""
    since: int = 0
    disk_id: str = ""
    level: int = 1
    name: str = ""
    peer: str = ""
    role: Role = Role.MEMBER

    @property
    def absence(self) -> tuple[int, int]:
        """Names the last absence (or life) that the log has spoken of; rises."""
        return (self.incarnation, self.change_id)

    @property
    def entry(self) -> StandingEntry:
        """An entry of the log that would leave its standing as it is."""
        return StandingEntry(
            node_id=self.node_id,
            standing=self.standing,
            voter=self.voter,
            incarnation=self.incarnation,
            change_id=self.change_id,
            kind=self.kind,
            expected_ms=self.expected_ms,
            source=self.source,
        )

    def row(self, **changes: Any) -> MemberRow:
        """As an entry of the log would leave it, with some ``changes``."""
        row = MemberRow(
            node_id=self.node_id,
            disk_id=self.disk_id,
            voter=self.voter,
            standing=self.standing,
            incarnation=self.incarnation,
            change_id=self.change_id,
            level=self.level,
        )
        if self.peer:
            row = msgspec.structs.replace(row, name=self.name, peer=self.peer, role=self.role)
        return msgspec.structs.replace(row, **changes)

    def after(self, row: MemberRow, seq: int) -> Member:
        """The same member once ``row`` is in the log, at ``seq``."""
        begins = (row.standing, row.incarnation, row.change_id) != (self.standing, *self.absence)
        return attrs.evolve(
            self,
            disk_id=row.disk_id,
            voter=row.voter,
            standing=row.standing,
            incarnation=row.incarnation,
            change_id=row.change_id,
            level=row.level,
            since=seq if begins else self.since,
            name=row.name or self.name,
            peer=row.peer or self.peer,
            role=row.role or self.role,
        )

    @property
    def has_joined(self) -> bool:
        """Whether a disk has ever spoken for it, and was not given up."""
        return self.disk_id != NO_DISK


@attrs.frozen
class MembershipTable:
    """The replicated membership table: every member, by rising node id.

    :ivar removed: who was a member once, and will never be one again.
    :ivar records: what is to be known of this log for ever, such as how it was begun anew.
    :ivar strangers: members of whom the log spoke before it said who the members are, and who are none by now.
    :ivar given_up: the ids of the disks that an operator has given up.
    """

    members: tuple[Member, ...]
    removed: tuple[int, ...] = ()
    records: tuple[str, ...] = ()
    strangers: tuple[Member, ...] = ()
    given_up: tuple[str, ...] = ()

    # Asked for with every entry, and a table changes seldom.
    @cached_property
    def _by_id(self) -> dict[int, Member]:
        return {member.node_id: member for member in self.members}

    def get(self, node_id: int) -> Member | None:
        """The member of that id."""
        return self._by_id.get(node_id)

    def __getitem__(self, node_id: int) -> Member:
        """The same; whoever is no member has neither a voice nor a vote, but may know of a newer log."""
        return self._by_id.get(node_id) or Member(node_id, Standing.FAILED, voter=False, disk_id=NO_DISK)

    def origin(self, node_id: int) -> Member | None:
        """Who has proposed a flight that is in the log behind this table; None: somebody who is no member."""
        known = self._by_id.get(node_id)
        if known is not None or self.names_members:
            return known
        return next((member for member in self.strangers if member.node_id == node_id), Member(node_id))

    @cached_property
    def names_members(self) -> bool:
        """Whether the log says who the members are; else every node's configuration does."""
        return any(member.peer for member in self.members)

    @cached_property
    def is_restored(self) -> bool:
        """Whether the log was restored from a backup, and no cluster has been bootstrapped from it yet."""
        return any(member.disk_id == RESTORED for member in self.members)

    @cached_property
    def voters(self) -> tuple[int, ...]:
        """Ids of the members with the voter flag."""
        return tuple(member.node_id for member in self.members if member.voter)

    @cached_property
    def normal(self) -> frozenset[int]:
        """Ids of the normal members."""
        return frozenset(self.ids_of(Standing.NORMAL))

    @cached_property
    def digest(self) -> str:
        """A short fingerprint, equal on all nodes that applied the same entries."""
        rows: list[tuple[object, ...]] = [
            (m.node_id, m.standing.value, m.voter, m.absence, m.since) for m in self.members
        ]
        if self.level > 1:  # programs of level 1 know nothing else
            rows.append(tuple((m.disk_id, m.level) for m in self.members))
        if self.names_members:
            rows.append((self.removed, self.records, *((m.name, m.peer, m.role.value) for m in self.members)))
        return hashlib.sha256(repr(rows).encode()).hexdigest()[:16]

    @cached_property
    def level(self) -> int:
        """The highest set of log entries that every member understands: no other may be written."""
        return min(member.level for member in self.members)

    def can_lead(self, node_ids: Iterable[int]) -> bool:
        """Whether one of these members may be master: a witness may not."""
        return any(self[node_id].role is not Role.WITNESS for node_id in node_ids)

    def voters_of(self, standing: Standing) -> tuple[int, ...]:
        """Ids of the voters of that standing."""
        return tuple(member.node_id for member in self.members if member.voter and member.standing is standing)

    def ids_of(self, *standings: Standing) -> tuple[int, ...]:
        """Ids of the members of these standings."""
        return tuple(member.node_id for member in self.members if member.standing in standings)


def initial(node_ids: Iterable[int]) -> MembershipTable:
    """The table before the first entry: everyone is a normal voter."""
    return MembershipTable(tuple(Member(node_id) for node_id in sorted(node_ids)))


def with_standing(table: MembershipTable, seq: int, entry: StandingEntry) -> MembershipTable:
    """The table after ``entry`` at ``seq``."""
    before = table.origin(entry.node_id)
    if before is None:
        return table
    after = attrs.evolve(
        before,
        standing=entry.standing,
        voter=entry.voter,
        incarnation=entry.incarnation,
        change_id=entry.change_id,
        kind=entry.kind,
        expected_ms=entry.expected_ms,
        source=entry.source,
        since=seq,
    )
    if table.get(entry.node_id) is None:
        return attrs.evolve(table, strangers=_with(table.strangers, after))
    return attrs.evolve(table, members=_with(table.members, after))


def with_members(table: MembershipTable, seq: int, entry: MembersEntry) -> MembershipTable:
    """The table after ``entry`` at ``seq``."""
    rows = {row.node_id: row for row in entry.rows}
    gone = set(entry.removed or ())
    if table.names_members and entry.founding:
        gone |= {member.node_id for member in table.members} - rows.keys()
    members = tuple(member for member in table.members if member.node_id not in gone)
    strangers = table.strangers
    if not table.names_members and any(row.peer for row in entry.rows):
        members = strangers = ()  # these rows are those of all members, whatever this node's configuration says
    for node_id, row in rows.items():
        after = (table.origin(node_id) or Member(node_id)).after(row, seq)
        if after.peer or table.get(node_id) is not None:
            members = _with(members, after)
        else:
            strangers = _with(strangers, after)
    if entry.level:
        members = tuple(attrs.evolve(member, level=entry.level) for member in members)
    records = (*table.records, entry.record) if entry.record else table.records
    given_up = (*table.given_up, *(entry.given_up or ()))
    return MembershipTable(members, tuple(sorted({*table.removed, *gone})), records, strangers, given_up)


def _with(members: tuple[Member, ...], changed: Member) -> tuple[Member, ...]:
    """By rising node id, with ``changed`` in the place of whoever had its id."""
    others = [member for member in members if member.node_id != changed.node_id]
    return tuple(sorted([*others, changed], key=lambda member: member.node_id))


def needed(voters: Collection[int]) -> int:
    """How many of ``voters`` make a majority."""
    return len(voters) // 2 + 1


def is_quorum(voters: Collection[int], nodes: Iterable[int]) -> bool:
    """Whether ``nodes`` hold a majority of ``voters``."""
    return len(set(voters).intersection(nodes)) >= needed(voters)


def unsafe_now(table: MembershipTable) -> str:
    """Why those who are away now cost the quorum; empty when they do not."""
    staying = table.voters_of(Standing.NORMAL)
    if is_quorum(table.voters, staying) and table.can_lead(staying):
        return ""
    return f"only {len(staying)} of {len(table.voters)} voters are normal while it is away"


def majority_watermark(voters: Collection[int], watermarks: dict[int, int]) -> int:
    """The highest number that a majority of ``voters`` has reached; 0 without voters."""
    reached = sorted(map(watermarks.get, voters, repeat(0)), reverse=True)
    return reached[needed(voters) - 1] if reached else 0


def claim_rank(table: MembershipTable, node_id: int, without: int = 0) -> int:
    """How many voters should claim before ``node_id``: normal ones first, then by id.

    :param without: a node that is known to be leaving and is not counted.
    """
    turns = [
        (member.standing is not Standing.NORMAL, member.node_id)
        for member in table.members
        if member.voter and member.node_id != without and member.role is not Role.WITNESS
    ]
    own = table[node_id]
    return sum(turn < (own.standing is not Standing.NORMAL, node_id) for turn in turns)


@attrs.frozen
class LeaveStep:
    """The next entry that lets a member be absent.

    :ivar node_id: whom the entry is about; another absent member may have to lose its flag first.
    :ivar voter: the voter flag that the entry leaves.
    :ivar unsafe: empty, or why the absence costs the quorum.
    """

    node_id: int
    voter: bool
    unsafe: str = ""


def leave_step(table: MembershipTable, node_id: int, planned_floor: int) -> LeaveStep:
    """What to order next so that ``node_id`` may be absent and the rest still has a quorum.

    Voters shrink only as far as needed: members that are absent by announcement lose the
    flag, longest absent first and ``node_id`` last, and never below ``planned_floor`` voters.
    """
    member = table[node_id]
    staying = {
        other.node_id
        for other in table.members
        if other.voter and other.standing is Standing.NORMAL and other.node_id != node_id
    }
    absent = sorted(
        (other.since, other.node_id)
        for other in table.members
        if other.voter and other.standing is Standing.INACTIVE and other.node_id != node_id
    )
    removable = [other_id for _, other_id in absent] + ([node_id] if member.voter else [])
    left = set(table.voters)
    losing: list[int] = []
    for candidate in removable:
        if is_quorum(left, staying):
            break
        left.discard(candidate)
        losing.append(candidate)
    if not is_quorum(left, staying) or not table.can_lead(staying):
        return LeaveStep(node_id, member.voter, _short_of(table, node_id, staying))
    if losing and len(left) < planned_floor:
        short = f"{len(left)} of {len(table.voters)} voters would be left, quorum.planned_floor is {planned_floor}"
        return LeaveStep(node_id, member.voter, short)
    if losing and losing[0] != node_id:
        return LeaveStep(losing[0], False)
    return LeaveStep(node_id, member.voter and node_id not in losing)


def _short_of(table: MembershipTable, node_id: int, staying: set[int]) -> str:
    missing = [
        f"node {m.node_id} is {m.standing.value}"
        for m in table.members
        if m.voter and m.node_id != node_id and m.standing is not Standing.NORMAL
    ]
    because = ", ".join(missing) or ("no witness can be master" if staying else "there is no other voter")
    return f"without node {node_id} only {len(staying)} of {len(table.voters)} voters would be normal: {because}"
