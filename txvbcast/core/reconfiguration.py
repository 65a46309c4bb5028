"""Who belongs to the cluster: an operator's wish, on its way to the log.

The node that an operator asks repeats the wish to the master until its own log shows that it is fulfilled, or the
master says why not.  So the master keeps nothing of it, and another one may take over meanwhile.
"""

from __future__ import annotations

import attrs

from txvbcast.core.context import ReplicaContext
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.disk_identity import DiskRegistry
from txvbcast.core.effects import MoveAnswered
from txvbcast.core.election import Election
from txvbcast.core.inputs import MemberChangeRequested
from txvbcast.core.journal import Journal
from txvbcast.core.master_term import MasterTerm
from txvbcast.core.membership_table import NO_DISK, Member, MembershipTable, is_quorum
from txvbcast.wire.messages import (
    MEMBERS_LEVEL,
    ChangeMember,
    ChangeRefused,
    HandoverWhy,
    MemberChange,
    MemberRow,
    MembersEntry,
    Role,
    Standing,
)

#: A wish is given up after this many heartbeat timeouts.
CHANGE_AFTER_TIMEOUTS = 20


def is_fulfilled(change: ChangeMember, table: MembershipTable) -> bool:
    """Whether the table is as somebody wants it."""
    member = table.get(change.member)
    if change.what is MemberChange.REMOVE:
        return member is None and change.member in table.removed
    if member is None:
        return False
    if change.what is MemberChange.ADD:
        return (member.name, member.peer, member.role) == (change.name, change.peer, change.role)
    if change.what is MemberChange.SET_ADDRESS:
        return member.peer == change.peer
    return member.role is Role.MEMBER


@attrs.define(eq=False)
class Reconfiguration:
    """What operators want of the list of members, here and, on a master, everywhere.

    :ivar wishes: by ticket, and until when each is waited for.
    """

    context: ReplicaContext
    journal: Journal
    disks: DiskRegistry
    election: Election
    wishes: dict[int, tuple[ChangeMember, float]] = attrs.field(factory=dict)

    # --- the node that is asked ------------------------------------------------------------

    def on_requested(self, event: MemberChangeRequested, master: int) -> None:
        """An operator wants something of this node."""
        change = event.change
        if not master:
            self.context.out.append(MoveAnswered(event.ticket, "this node knows of no master", no_quorum=True))
        elif is_fulfilled(change, self.journal.applied_table):
            self.context.out.append(MoveAnswered(event.ticket))
        else:
            until_s = self.context.now_s + CHANGE_AFTER_TIMEOUTS * self.context.config.heartbeat.timeout_s
            self.wishes[event.ticket] = (change, until_s)
            self.context.send(master, change)

    def on_refused(self, message: ChangeRefused) -> None:
        """The master says why not."""
        for ticket, (change, _) in tuple(self.wishes.items()):
            if change == message.change:
                self._answer(ticket, message.reason)

    def on_applied(self) -> None:
        """The members are others now: somebody may have wished for that."""
        for ticket, (change, _) in tuple(self.wishes.items()):
            if is_fulfilled(change, self.journal.applied_table):
                self._answer(ticket, "")

    def on_tick(self, master: int) -> None:
        """Repeat what may be lost, or came to a master who could not do it at once."""
        for ticket, (change, until_s) in tuple(self.wishes.items()):
            if until_s <= self.context.now_s:
                self.context.reach(CoverageProbe.MEMBER_CHANGE_NOT_DONE_IN_TIME)
                reason = "it was not done in time, and may still be: see 'vbcast members list'"
                self._answer(ticket, reason, no_quorum=True)
            elif master:
                self.context.send(master, change)

    def _answer(self, ticket: int, refused: str, no_quorum: bool = False) -> None:
        del self.wishes[ticket]
        self.context.out.append(MoveAnswered(ticket, refused, no_quorum))

    # --- the master ------------------------------------------------------------------------

    def on_change(self, peer: int, change: ChangeMember) -> None:
        """Do it if it may be done now; a wish that has to wait comes again."""
        term, table = self.election.mastership.term, self.journal.table
        if term is None or not term.opened or term.waits or self.journal.open_standings:
            self.context.reach(CoverageProbe.MEMBER_CHANGE_HAS_TO_WAIT)
            return
        if is_fulfilled(change, table):
            return  # whoever asks will see it
        refused = self._why_not(change, table)
        if refused:
            self.context.send(peer, ChangeRefused(change, refused))
        elif change.what is MemberChange.REMOVE and change.member == self.context.me:
            self.context.reach(CoverageProbe.MASTER_TO_BE_REMOVED)
            self.election.plan_handover(self.election.successor(), HandoverWhy.STOPPING)
        else:
            self._order(term, change, table[change.member])

    def _order(self, term: MasterTerm, change: ChangeMember, member: Member) -> None:
        name = f"node {change.member}"
        if change.what is MemberChange.REMOVE:
            self.context.reach(CoverageProbe.MEMBER_REMOVED)
            entry = MembersEntry((), reason=f"an operator has removed {name}", removed=(change.member,))
        elif change.what is MemberChange.ADD:
            self.context.reach(CoverageProbe.MEMBER_ADDED)
            entry = MembersEntry(
                (self._newcomer(change),), reason=f"an operator has added {name}: it has not joined yet"
            )
        elif change.what is MemberChange.SET_ADDRESS:
            entry = MembersEntry((member.row(peer=change.peer),), reason=f"{name} moves to {change.peer}")
        else:
            self.context.reach(CoverageProbe.LEARNER_PROMOTED)
            row = member.row(role=Role.MEMBER, standing=Standing.CATCHING_UP)
            entry = MembersEntry((row,), reason=f"an operator has promoted {name}: it gets its vote")
        term.order_members(entry)

    def _newcomer(self, change: ChangeMember) -> MemberRow:
        """A member without a disk: the first one that comes is taken in like any other, and then has its vote."""
        return MemberRow(
            node_id=change.member,
            disk_id=NO_DISK,
            voter=False,
            standing=Standing.FAILED,
            incarnation=0,
            change_id=0,
            level=self.journal.table.level,
            name=change.name,
            peer=change.peer,
            role=change.role,
        )

    # --- what is refused -------------------------------------------------------------------

    def _why_not(self, change: ChangeMember, table: MembershipTable) -> str:
        """Why this cannot be done by that table; empty if it can, or is done."""
        if table.level < MEMBERS_LEVEL:
            return (
                f"members cannot change yet: the log of this cluster has level {table.level}, because a node has run "
                "an older version so far; start every node with the version that this one has"
            )
        if change.what is MemberChange.ADD:
            return self._why_not_add(change, table)
        if table.get(change.member) is None:
            ids = ", ".join(str(member.node_id) for member in table.members)
            return f"node {change.member} is not a member; the members are: {ids}"
        if change.what is MemberChange.REMOVE:
            return self._why_not_remove(change.member, table)
        if change.what is MemberChange.SET_ADDRESS:
            return _taken(change, table)
        return ""

    def _why_not_add(self, change: ChangeMember, table: MembershipTable) -> str:
        if change.member in table.removed:
            return f"node {change.member} was removed, and its id never comes back: take another one"
        if is_fulfilled(change, table):
            return ""
        if table.get(change.member) is not None:
            return f"node {change.member} is a member already: take another id"
        joining = [member.node_id for member in table.members if _is_joining(member)]
        if joining:
            return (
                f"node {joining[0]} is joining: one at a time. Start it if it does not run, and wait until it is "
                f"normal; or take it away with 'vbcast members remove {joining[0]}'"
            )
        return _taken(change, table)

    def _why_not_remove(self, node_id: int, table: MembershipTable) -> str:
        voters = set(table.voters) - {node_id}
        if not voters:
            return f"node {node_id} is the only one with a vote: nobody would be left to decide anything"
        there = [
            voter
            for voter in voters
            if table[voter].standing is Standing.NORMAL
            and self.disks.speaks(voter)
            and (voter == self.context.me or voter in self.context.links)
        ]
        if not table.can_lead(voters):
            return f"without node {node_id} there would be witnesses alone, and none of them can be master"
        if not is_quorum(voters, there):
            return f"without node {node_id} only {len(there)} of {len(voters)} voters would be there: no quorum"
        return ""


def _is_joining(member: Member) -> bool:
    """Whether it has not got its first vote yet, or its vote with another disk."""
    return not member.has_joined or (member.standing is Standing.CATCHING_UP and not member.voter)


def _taken(change: ChangeMember, table: MembershipTable) -> str:
    """Which other member has that name or address."""
    for member in table.members:
        if member.node_id == change.member:
            continue
        if change.name and member.name == change.name:
            return f"node {member.node_id} is named {change.name!r} already"
        if member.peer.lower() == change.peer.lower():
            return f"node {member.node_id} has the address {change.peer} already"
    return ""
