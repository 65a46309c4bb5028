"""Which disk speaks for a member, and what becomes of one that does not.

Promises are kept by disks, not by nodes: a node whose data directory was emptied, set back or copied has forgotten
some.  So everything that a majority is counted from counts by disk, and the log says which disk each member has
(``docs/design/disk-identity.md``).  A disk that it does not name is taken in anew.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import attrs
import msgspec
from msgspec import UNSET

from txvbcast.core import epochs
from txvbcast.core.context import ReplicaContext
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.effects import ResetLinks
from txvbcast.core.election_quorum import ElectionQuorum, Grantor
from txvbcast.core.inputs import Identity
from txvbcast.core.journal import Journal
from txvbcast.core.membership_table import NO_DISK, RESTORED, Member, is_same_disk, renamed
from txvbcast.wire.messages import (
    INTEGRITY_LEVEL,
    LEVEL,
    MEMBERS_LEVEL,
    NEW_DISK,
    Doubt,
    Grant,
    MemberRow,
    MembersEntry,
    Role,
    Standing,
)

_RESTORED_APART = (
    "has another log than the backup from which this node was restored: keep the data directory of one node, and empty "
    "those of all others"
)
_MAY_NOT_BOOTSTRAP = (
    "this node has no data and no permit to bootstrap a cluster, so it waits for the other members; to start a new, "
    "empty cluster, create the file that cluster.bootstrap_permit names and restart the node"
)


@attrs.frozen
class KnownDisk:
    """What a disk has shown of itself: it can fall behind none of this.

    :ivar latest: the last Hello; what that knew may have been on its way to the disk, and lost with its process.
    :ivar promised, log: the highest epoch, and (log_epoch, seq) of the furthest log, of its grants.
    """

    latest: Identity
    promised: int = 0
    log: tuple[int, int] = (0, 0)


@attrs.define(eq=False)
class DiskRegistry:
    """The disks of all members in one node's eyes.

    :ivar heard: who was at the other end of the last link with each peer.
    :ivar known: by the ids of disks.
    :ivar doubted: disks that have forgotten something, and what.
    :ivar lost: members whose disks an operator has given up for lost.
    """

    context: ReplicaContext
    journal: Journal
    heard: dict[int, Identity] = attrs.field(factory=dict)
    known: dict[str, KnownDisk] = attrs.field(factory=dict)
    doubted: dict[str, str] = attrs.field(factory=dict)
    lost: set[int] = attrs.field(factory=set)
    _names: int = 0

    # --- whose word counts -----------------------------------------------------------------

    def speaks(self, node_id: int) -> bool:
        """Whether the disk that this node last heard of speaks for the member, by the log as it is here."""
        if node_id == self.context.me:
            return self.counts(node_id, self.context.disk_id)
        identity = self.heard.get(node_id)
        return identity is None or self.counts(node_id, identity.disk_id)

    def counts(self, node_id: int, disk_id: str) -> bool:
        """Whether the word of that disk is the member's."""
        if self.doubted and disk_id in self.doubted:
            return False
        return is_same_disk(self.journal.table[node_id].disk_id, disk_id)

    def heeds(self, node_id: int, disk_id: str) -> bool:
        """The same, of a word from which a majority may be counted."""
        counts = self.counts(node_id, disk_id)
        if not counts:
            self.context.reach(CoverageProbe.WORD_OF_ANOTHER_DISK)
        return counts

    @property
    def is_named(self) -> bool:
        """Whether this node has applied an entry by which its disk speaks for it, and lives by it."""
        member = self.journal.applied_table[self.context.me]
        return is_same_disk(member.disk_id, self.context.disk_id) and self.context.incarnation >= member.incarnation

    @property
    def may_lead(self) -> bool:
        """Whether it is for this node to claim: as a voter, or because no quorum of the voters' disks is there."""
        if self.context.config.witness:
            return False
        if self.journal.table[self.context.me].voter and self.speaks(self.context.me):
            return True
        return not ElectionQuorum.of_log(self.journal).has_quorum(self._present(self.context.links))

    def start_of(self, peer: int) -> int:
        """Tells the peer's process from others of the same disk; 0 for one that does not say."""
        return self.heard[peer].start if peer in self.heard else 0

    def is_ahead(self, peer: int) -> bool:
        """Whether a peer came with a newer log than this node has."""
        identity = self.heard.get(peer)
        return identity is not None and self._is_newer(identity)

    def _is_newer(self, identity: Identity) -> bool:
        return (identity.log_epoch, identity.stored) > (self.journal.log_epoch, self.journal.tail)

    def elects(self, grants: Mapping[int, Grant], best: Grant) -> bool:
        """Whether those who have granted are a quorum by the best log among theirs."""
        return ElectionQuorum.of_grant(best).has_quorum(self._voices(grants))

    def bootstrap_members(self, grants: Mapping[int, Grant], best: Grant) -> dict[int, Identity]:
        """Who goes on together where there is no quorum: every member that is not lost, or nobody."""
        election_quorum = self._election_quorum(ElectionQuorum.of_grant(best))
        logs = {(grant.log_epoch, grant.stored) for grant in grants.values() if grant.log_epoch}
        if election_quorum.is_restored and len(logs) > 1:
            return {}  # of several backups: what is committed in one may differ in another
        bootstrap_members = election_quorum.bootstrap_members(self._voices(grants), self._all(election_quorum))
        return {peer: self._identity(peer) for peer in sorted(bootstrap_members)}

    def hindrance(self, there: Iterable[int]) -> str:
        """Why these members, and this node, cannot have a master, by the log as it is here; empty if they can."""
        if not self.journal.tail and any(identity.stored for identity in self.context.links.values()):
            return "this node's disk is new, and no master is there that takes it in"
        if not self.journal.tail and not self.context.stored.may_bootstrap:
            return _MAY_NOT_BOOTSTRAP
        election_quorum = self._election_quorum(ElectionQuorum.of_log(self.journal))
        voices = self._present(there)
        if election_quorum.is_restored:
            log = (self.journal.log_epoch, self.journal.tail)
            for peer in sorted(voices.keys() - {self.context.me}):
                theirs = self.heard[peer]
                if theirs.log_epoch and (theirs.log_epoch, theirs.stored) != log:
                    return f"node {peer} {_RESTORED_APART}"
        return election_quorum.hindrance(voices, self._all(election_quorum))

    def _present(self, there: Iterable[int]) -> dict[int, Grantor]:
        voices = {peer: _voice(self.heard[peer]) for peer in there if peer in self.heard}
        return {**voices, self.context.me: _voice(self.identity)}

    def _election_quorum(self, found: ElectionQuorum) -> ElectionQuorum:
        """Whoever is told to give up disks goes on with its own, whatever that was."""
        own = {self.context.me: self.context.disk_id} if self.lost else {}
        return attrs.evolve(found, disks={**found.disks, **own})

    @property
    def strangers(self) -> frozenset[int]:
        """Members who are there with disks that know nothing of what theirs held."""
        election_quorum, voices = ElectionQuorum.of_log(self.journal), self._present(self.context.links)
        strangers = (node_id for node_id, voice in voices.items() if not election_quorum.may_bootstrap(node_id, voice))
        return frozenset(filter(self.context.is_member, strangers))

    def _all(self, election_quorum: ElectionQuorum) -> frozenset[int]:
        """Every member by that log, but for those whose disk is given up, or who never had one."""
        if self.journal.table.names_members and election_quorum.disks:
            return election_quorum.owners - self.lost
        return frozenset({self.context.me, *self.context.others} - self.lost)

    def _voices(self, grants: Mapping[int, Grant]) -> dict[int, Grantor]:
        found = {}
        for peer, grant in grants.items():
            if grant.disk_id in self.doubted:
                continue
            is_known = peer == self.context.me or peer in self.heard
            voice = _voice(self._identity(peer)) if is_known else Grantor(grant.disk_id)
            found[peer] = voice if voice.disk_id == grant.disk_id else Grantor(grant.disk_id)
        return found

    def _identity(self, node_id: int) -> Identity:
        return self.identity if node_id == self.context.me else self.heard[node_id]

    # --- links -----------------------------------------------------------------------------

    @property
    def identity(self) -> Identity:
        """What this node says of itself on each new link."""
        context, journal = self.context, self.journal
        return Identity(
            incarnation=context.incarnation,
            disk_id=context.disk_id,
            start=context.stored.start,
            level=LEVEL,
            was=context.was,
            promised=journal.promised,
            log_epoch=journal.log_epoch,
            stored=journal.tail,
            heartbeat_timeout_ms=round(context.config.heartbeat.timeout_s * 1000),
            names_members=journal.table.names_members,
            witness=context.config.witness,
        )

    def objection(self, peer: int, identity: Identity) -> str | None:
        """Why there is to be no link with a peer that says this of itself; None: there may be one."""
        table, context = self.journal.table, self.context
        if identity.level < table.level:
            return (
                f"the log of this cluster has level {table.level}, and the program of node {peer} understands level "
                f"{identity.level}: start node {peer} with the version that the others have"
            )
        if peer in context.others or not table.names_members:
            return None
        if self._is_newer(identity):
            context.reach(CoverageProbe.NEWER_LOG_OF_STRANGER)
            return None
        return (
            f"node {peer} is not a member of this cluster: 'vbcast members add' makes it one, or 'vbcast init --join' "
            "on its own machine"
        )

    def removal_notice(self, peer: int) -> str | None:
        """Why the process of a peer is to end: it was removed from the cluster, and that is committed."""
        if peer not in self.journal.applied_table.removed:
            return None
        return (
            f"node {peer} was removed from this cluster, and its id never comes back: to have that machine join again, "
            "make it another node with 'vbcast init --join'"
        )

    def on_link(self, peer: int, identity: Identity) -> None:
        """A link was opened."""
        self.heard[peer] = identity
        if identity.start:
            self._compare(peer, identity)

    def _compare(self, peer: int, identity: Identity) -> None:
        disk_id = identity.disk_id
        known = self.known.get(disk_id)
        forgotten = self.doubted.get(disk_id) or (self._forgotten(peer, identity, known) if known is not None else "")
        if forgotten:
            self.context.reach(CoverageProbe.DISK_HAS_FORGOTTEN)
            self.doubted[disk_id] = forgotten
            self.context.send(peer, Doubt(disk_id, forgotten))
        else:
            self.known[disk_id] = KnownDisk(identity) if known is None else attrs.evolve(known, latest=identity)

    def on_grant(self, grant: Grant) -> None:
        """A disk has promised something, and said what it holds."""
        known = self.known.get(grant.disk_id)
        if known is not None:
            promised, log = max(known.promised, grant.epoch), max(known.log, (grant.log_epoch, grant.stored))
            self.known[grant.disk_id] = attrs.evolve(known, promised=promised, log=log)

    def _forgotten(self, peer: int, identity: Identity, known: KnownDisk) -> str:
        """What a disk has shown and does not know any more; empty if nothing."""
        latest, promised, log = known.latest, known.promised, known.log
        if identity.start != latest.start and identity.incarnation <= latest.incarnation:
            begins = "it again" if identity.incarnation == latest.incarnation else f"incarnation {identity.incarnation}"
            return f"it has had incarnation {latest.incarnation} already, and begins {begins}"
        if identity.start == latest.start:
            promised, log = max(promised, latest.promised), max(log, (latest.log_epoch, latest.stored))
            if epochs.master_of(self.journal.log_epoch) == peer:
                log = max(log, (self.journal.log_epoch, self.journal.last_of(self.journal.log_epoch)))  # as it ordered
        if identity.promised < promised:
            return f"it had promised epoch {epochs.text(promised)}, and does not know of it"
        if (identity.log_epoch, identity.stored) < log:
            return f"its log went to {log[1]} in epoch {epochs.text(log[0])}, and does not any more"
        return ""

    # --- this node's own disk -----------------------------------------------------------------

    def doubt(self, evidence: str) -> None:
        """This disk cannot vouch for what it has promised: it goes on under another name, with its log."""
        context = self.context
        context.reach(CoverageProbe.DISK_DOUBTED)
        self._names += 1
        context.was = renamed(context.was, context.disk_id)
        context.disk_id = f"{NEW_DISK}{context.me}-{context.stored.start:x}-{self._names}"
        context.heed_levels()
        self.journal.change_disk(context.disk_id, context.was)
        self.journal.when_durable((ResetLinks("the disk of this node has another id"),))
        self.tell_doubt(evidence)

    def tell_doubt(self, evidence: str) -> None:
        """Say that this node's disk has another name, and why."""
        context = self.context
        reason = f"this node's disk may be a copy, or an older one ({evidence}): the cluster takes it in anew"
        context.notify("node_disk", context.me, reason, {"disk_id": context.disk_id, "was": context.was})

    def on_row(self, row: MemberRow) -> None:
        """The log has spoken of this node: with the disk that it has it may begin another life, once that keeps it."""
        if is_same_disk(row.disk_id, self.context.disk_id) and row.incarnation > self.context.incarnation:
            self.journal.begin_life(row.incarnation)

    def on_life_kept(self, incarnation: int) -> bool:
        """The disk keeps the incarnation that the log has given it; True if this node lives by that from here on."""
        context = self.context
        row = self.journal.applied_table[context.me]
        if not is_same_disk(row.disk_id, context.disk_id) or incarnation <= context.incarnation:
            return False
        context.reach(CoverageProbe.LIFE_BEGUN_ANEW)
        context.incarnation, context.was = incarnation, ""
        context.incarnations.add(incarnation)
        return True

    # --- what a master orders -----------------------------------------------------------------

    def taken_in(self, member: Member) -> MembersEntry | None:
        """The entry that gives a member the disk that it has now, without a vote; None if there is no need."""
        identity = self.context.links.get(member.node_id)
        if identity is None or self.journal.table.level < 2 or self.speaks(member.node_id):
            return None
        if identity.disk_id in self.doubted or self._is_taking_in:
            return None  # it comes back under another name, or has its turn when the one before has its vote
        self.context.reach(CoverageProbe.COPY_TAKEN_IN if identity.was else CoverageProbe.NEW_DISK_TAKEN_IN)
        kind = "a disk that is a copy or was set back" if identity.was else "another disk"
        row = self._another_life(member, identity, voter=False)
        return MembersEntry((row,), reason=f"node {member.node_id} has {kind}: it gets what it lacks, then its vote")

    @property
    def _is_taking_in(self) -> bool:
        """Whether a disk that was taken in is there and has no vote yet: with each further one fewer could vote."""
        return any(
            member.disk_id and not member.voter and member.standing is Standing.CATCHING_UP
            for member in self.journal.table.members
            if member.node_id in self.context.links and self.speaks(member.node_id)
        )

    def changed_role(self, member: Member) -> MembersEntry | None:
        """The entry that says whether a member is a witness, as its node is configured; None if there is no need."""
        identity = self.context.links.get(member.node_id)
        if identity is None or not self.journal.table.names_members or not self.speaks(member.node_id):
            return None
        role = _role(identity, member.role)
        if role is member.role:
            return None
        reason = f"node {member.node_id} is a {role.value} now, as it is configured"
        return MembersEntry((member.row(role=role),), reason=reason)

    def _another_life(self, member: Member, identity: Identity, voter: bool) -> MemberRow:
        return member.row(
            disk_id=identity.disk_id,
            voter=voter,
            standing=Standing.CATCHING_UP,
            incarnation=self.journal.next_incarnation(member.node_id),
            change_id=0,
            level=identity.level,
        )

    def _addressed(self, row: MemberRow) -> MemberRow:
        """With what the configuration says of the member, where the log does not say it yet."""
        if row.peer:
            return row
        line = next(member for member in self.context.members if member.id == row.node_id)
        return msgspec.structs.replace(row, name=line.name, peer=line.peer, role=Role.MEMBER)

    def raised_level(self) -> MembersEntry | None:
        """The entry by which the cluster's level rises; None while a member is not there, or has an older program."""
        table, links = self.journal.table, self.context.links
        if table.level >= LEVEL or any(peer not in links for peer in self.context.others):
            return None
        levels = {peer: min(identity.level, LEVEL) for peer, identity in links.items()} | {self.context.me: LEVEL}
        level = min(levels.values())
        if level <= table.level:
            return None
        self.context.reach(CoverageProbe.LEVEL_RAISED)
        rows = tuple(member.row(level=levels[member.node_id], disk_id=self._named(member)) for member in table.members)
        if level >= MEMBERS_LEVEL:
            rows = tuple(map(self._addressed, rows))
        reason = f"every member's program understands level {level}"
        return MembersEntry(rows, reason=reason, starts_chain=level >= INTEGRITY_LEVEL or UNSET)

    def _named(self, member: Member) -> str:
        """What to call the disk that a member has, where only those of level 1 spoke for any."""
        disk_id = self._identity(member.node_id).disk_id
        return disk_id if self.counts(member.node_id, disk_id) else NO_DISK

    def founding(self, bootstrap_members: Mapping[int, Identity]) -> MembersEntry:
        """The entry that names the disks of all who go on together; each of them will have the whole log."""
        rows = tuple(
            self._founder(member, bootstrap_members.get(member.node_id)) for member in self.journal.table.members
        )
        level = min(row.level for row in rows)
        if level >= MEMBERS_LEVEL:
            rows = tuple(self._with_part(self._addressed(row), bootstrap_members.get(row.node_id)) for row in rows)
        entry = MembersEntry(rows, founding=True, reason="every member is there")
        if level < INTEGRITY_LEVEL:
            return entry
        absent = (member for member in self.journal.table.members if member.node_id not in bootstrap_members)
        given_up = tuple(member.disk_id for member in absent if member.disk_id not in ("", NO_DISK, RESTORED))
        may_have_lost_writes = given_up or self.journal.table.is_restored
        min_revision = self.context.unix_us if may_have_lost_writes else UNSET
        return msgspec.structs.replace(entry, starts_chain=True, given_up=given_up or UNSET, min_revision=min_revision)

    def _with_part(self, row: MemberRow, identity: Identity | None) -> MemberRow:
        """Nobody is a learner who is needed to found the log."""
        return row if identity is None else msgspec.structs.replace(row, role=_role(identity, Role.MEMBER))

    def _founder(self, member: Member, identity: Identity | None) -> MemberRow:
        if identity is None:
            return member.row(disk_id=NO_DISK, voter=False, standing=Standing.FAILED)
        if not self.journal.tail:
            return member.row(
                disk_id=identity.disk_id, voter=True, incarnation=identity.incarnation, level=identity.level
            )
        if is_same_disk(member.disk_id, identity.disk_id):
            return member.row(disk_id=identity.disk_id, voter=True, level=identity.level)
        return self._another_life(member, identity, voter=True)


def _role(identity: Identity, role: Role) -> Role:
    """What a member is there for that had this role, and whose process says that of itself."""
    if identity.witness:
        return Role.WITNESS
    return Role.MEMBER if role is Role.WITNESS else role


def _voice(identity: Identity) -> Grantor:
    return Grantor(identity.disk_id, identity.was, identity.level)
