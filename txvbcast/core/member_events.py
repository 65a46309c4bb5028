"""Members' standings: what they announce, what the log says of them, and who is told."""

from __future__ import annotations

from collections.abc import Callable

import attrs

from txvbcast.core import signals
from txvbcast.core.absence import AbsenceProtocol
from txvbcast.core.context import ReplicaContext
from txvbcast.core.coordinator import Coordinator
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.disk_identity import DiskRegistry
from txvbcast.core.effects import MembersKnown
from txvbcast.core.heartbeats import Heartbeats
from txvbcast.core.journal import Journal
from txvbcast.core.mastership import Mastership
from txvbcast.core.member_monitor import MemberMonitor
from txvbcast.core.membership_table import NO_DISK, Member
from txvbcast.core.participant import Participant
from txvbcast.core.proxy_announcements import REVISION, ProxyAnnouncements
from txvbcast.core.standing import OwnStanding, PeerCore, Peers
from txvbcast.core.vm_changes import VmChanges, silence_timeout_s
from txvbcast.wire.messages import (
    SELF,
    AbsenceOver,
    Entry,
    Inactive,
    MemberRow,
    Normal,
    Resumed,
    Standing,
    StandingEntry,
)

#: The source of a standing that a member has because it was added.
OPERATOR = "operator"


@attrs.define(eq=False)
class MemberEvents:
    """Hands what is said of a member to the parts that it concerns.

    :ivar reconcile: the log is to say of every member what the master knows.
    """

    context: ReplicaContext
    journal: Journal
    peers: Peers
    own: OwnStanding
    disks: DiskRegistry
    changes: VmChanges
    proposals: Participant
    submissions: Coordinator
    mastership: Mastership
    monitor: MemberMonitor
    absence: AbsenceProtocol
    third_party: ProxyAnnouncements
    heartbeats: Heartbeats
    reconcile: Callable[[], None]

    def on_applied(self, entry: Entry) -> None:
        """The log speaks of members, and that is committed."""
        if entry.standing is not None:
            self._on_standing_applied(entry.seq, entry.standing)
            return
        assert entry.members
        self.follow_log()
        for row in entry.members.rows:
            if row.node_id == self.context.me:
                self.disks.on_row(row)
            member = self.journal.applied_table.get(row.node_id)
            if member is not None and member.since == entry.seq:
                self._on_standing_applied(entry.seq, _standing(row, entry.members.reason))
        for node_id in entry.members.removed or ():
            self._on_removed(entry.seq, node_id, entry.members.reason)

    def _on_removed(self, seq: int, node_id: int, reason: str) -> None:
        """Nobody waits for it any longer; what it has proposed behind this place of the log is dead."""
        self.proposals.on_standing(node_id, seq)
        self.submissions.on_peer_absent(node_id, announced=False)
        self.submissions.forget(node_id)
        if self.context.started:
            self.context.notify("member_removed", node_id, reason, {"seq": seq})
        term = self.mastership.core.term
        if term is not None:
            term.take_leave_of(node_id)

    def follow_log(self) -> None:
        """Keep in mind whoever is a member by the log, and nobody else."""
        for node_id in self.peers.follow():
            self.submissions.forget(node_id)

    def on_members_changed(self) -> None:
        """The log has other members than before: the network is to know them."""
        self.follow_log()
        self.context.out.append(MembersKnown(self.context.members))

    def on_member(self, member: Member) -> None:
        """A line of the table, where the entries that have led to it are not kept."""
        if member.node_id == self.context.me:
            self.disks.on_row(member.row())
        if member.since:
            self._on_standing_applied(member.since, member.entry)

    def on_life_kept(self, signal: signals.IncarnationKept) -> None:
        """This disk has its name from the log, and the life with it."""
        if self.disks.on_life_kept(signal.incarnation):
            self.own.core.announced_number = self.changes.last_number if self.own.core.announced else 0
            self.absence.on_told(self.journal.applied_table[self.context.me].entry)

    def _on_standing_applied(self, seq: int, standing: StandingEntry) -> None:
        if not self.context.is_member(standing.node_id):
            return  # it was a member when this was written, and is in no configuration any more
        deadline_s = self.context.now_s + silence_timeout_s(self.context.config, standing.expected_ms / 1000)
        self.peers[standing.node_id].on_entry(standing, deadline_s, seq)
        self.proposals.on_standing(standing.node_id, seq)
        if standing.node_id == self.context.me:
            self.submissions.on_own_standing(seq)
            self.absence.on_told(standing)
        self.third_party.on_applied(standing)
        # A leaving master is not told to go by itself: the next master answers it.
        leaves = standing.standing is Standing.INACTIVE and standing.node_id != self.context.me
        if leaves and self.mastership.core.term is not None:
            self.monitor.answer(standing.node_id, (standing.incarnation, standing.change_id))

    def on_inactive(self, peer: int, message: Inactive) -> None:
        """A member, or a third party, announces an absence."""
        key = (message.incarnation, message.change_id)
        third_party = message.member != peer
        if not self.context.is_member(message.member) or (third_party and message.revision != REVISION):
            return
        if third_party and message.member == self.context.me:
            self.absence.on_third_party(message.kind, message.expected_ms, message.source, key)
            return
        deadline_s = self.context.now_s + silence_timeout_s(self.context.config, message.expected_ms / 1000)
        self.peers[message.member].on_announcement(message, deadline_s)
        if self.mastership.core.term is not None:
            self.reconcile()
            if not third_party:
                self.monitor.answer(peer, key)

    def on_absence_over(self, message: AbsenceOver) -> None:
        """A third party's announcement has come to nothing, or is over."""
        if message.member == self.context.me:
            self.absence.on_over(message)
        elif self.context.is_member(message.member):
            self.peers[message.member].on_over(message)

    def on_peer_changed(self, signal: signals.PeerChanged) -> None:
        """A member is seen in another standing: people hear of it, and those who wait for votes."""
        core = self.peers[signal.node_id].core
        is_new = signal.entry is not None and signal.entry.source == OPERATOR
        facts: dict[str, object] = {"standing": signal.standing.value}
        reason = signal.entry.reason if signal.entry is not None else _why(core)
        if signal.standing is Standing.INACTIVE:
            facts.update(change_kind=core.kind, expected_ms=core.expected_ms, source=core.source)
        if signal.seq:
            facts["seq"] = signal.seq
        if self.context.started:
            kind = "member_added" if is_new else f"node_{signal.standing.value}"
            self.context.notify(kind, signal.node_id, reason, facts)
        if signal.standing is Standing.NORMAL:
            self.submissions.on_peer_present(signal.node_id)
        else:
            self.submissions.on_peer_absent(signal.node_id, signal.standing is Standing.INACTIVE)

    def on_resumed(self, peer: int, message: Resumed) -> None:
        """A member is back from its absence, and wants to be normal again."""
        term = self.mastership.core.term
        if term is None:
            master = self.heartbeats.watch.master
            if peer == message.member and master:
                self.context.send(master, message)
            return
        if message.member in self.context.others:
            self.monitor.on_resumed(message)
            self.reconcile()
            self.heartbeats.send_to(term, message.member)

    def on_normal(self, peer: int, message: Normal) -> None:
        """A member says that it is normal again."""
        core = self.peers[peer].core
        if message.member == peer and (message.incarnation, message.change_id) >= core.absence:
            self.peers[peer].machine.returned()
        else:
            self.context.reach(CoverageProbe.THIRD_MESSAGE_OF_EARLIER_ABSENCE)


def _standing(row: MemberRow, reason: str) -> StandingEntry:
    """What a row says of its member's standing."""
    is_new = row.disk_id == NO_DISK and not row.incarnation
    source = OPERATOR if is_new else "master"
    return StandingEntry(
        row.node_id, row.standing, row.voter, row.incarnation, row.change_id, source=source, reason=reason
    )


def _why(core: PeerCore) -> str:
    """Why a member is seen in another standing without an entry."""
    if core.standing is Standing.NORMAL:
        return f"nothing has come of what {core.source} said of it"
    if core.source == SELF:
        return f"it announced its absence ({core.kind})"
    return f"{core.source} announced its absence ({core.kind})"
