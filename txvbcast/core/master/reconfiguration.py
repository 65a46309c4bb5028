"""Membership changes: add, remove or promote one member at a time, or change its address.

The node that receives an operator's request resends it to the master until its own log shows the change, or the master
rejects it. The master keeps no state for the request, so the request survives a change of master.
"""

import attrs

from txvbcast.config.addresses import parse_address
from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.base.effects import MoveAnswered
from txvbcast.core.base.inputs import MemberChangeRequested
from txvbcast.core.base.journal import Journal
from txvbcast.core.base.level_rules import evened_levels
from txvbcast.core.base.membership_table import NO_DISK, Member, MembershipTable, is_quorum
from txvbcast.core.disks.disk_identity import DiskRegistry
from txvbcast.core.elections.election import Election
from txvbcast.core.terms.master_term import MasterTerm
from txvbcast.wire.levels import MEMBERS_LEVEL
from txvbcast.wire.messages import (
    ChangeMember,
    ChangeRefused,
    HandoverWhy,
    MemberChange,
    MemberRow,
    MembersEntry,
    Role,
    Standing,
)

#: A membership change request times out after this many heartbeat timeouts. The value is a rough choice that lets a
#: request outlast a change of master.
CHANGE_AFTER_TIMEOUTS = 20


def is_fulfilled(change: ChangeMember, table: MembershipTable) -> bool:
    """Return whether ``table`` already reflects the requested change."""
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
    """Handles requests for membership changes, both on the node that receives them and on the master.

    :ivar requests: each pending request and its deadline, by ticket.
    """

    context: ReplicaContext
    journal: Journal
    disks: DiskRegistry
    election: Election
    requests: dict[int, tuple[ChangeMember, float]] = attrs.field(factory=dict)

    # --- the requesting node ---------------------------------------------------------------

    def on_requested(self, event: MemberChangeRequested, master: int) -> None:
        """Send an operator's request to the master, unless it is already fulfilled or there is no master."""
        change = event.change
        if not master:
            self.context.out.append(MoveAnswered(event.ticket, "this node knows of no master", no_quorum=True))
        elif is_fulfilled(change, self.journal.dispatched_table):
            self.context.out.append(MoveAnswered(event.ticket))
        else:
            until_s = self.context.now_s + CHANGE_AFTER_TIMEOUTS * self.context.config.heartbeat.timeout_s
            self.requests[event.ticket] = (change, until_s)
            self.context.send(master, change)

    def on_refused(self, message: ChangeRefused) -> None:
        """Fail the requests that the master has rejected."""
        for ticket, (change, _) in tuple(self.requests.items()):
            if change == message.change:
                self._answer(ticket, message.reason)

    def on_dispatched(self) -> None:
        """Complete the requests that the applied membership table now fulfils."""
        for ticket, (change, _) in tuple(self.requests.items()):
            if is_fulfilled(change, self.journal.dispatched_table):
                self._answer(ticket, "")

    def on_tick(self, master: int) -> None:
        """Fail expired membership requests, and resend pending ones, which the master may have missed or ignored."""
        for ticket, (change, until_s) in tuple(self.requests.items()):
            if until_s <= self.context.now_s:
                self.context.reach(CoverageProbe.MEMBER_CHANGE_NOT_DONE_IN_TIME)
                reason = "the membership change timed out, but may still take effect: see 'vbcast members list'"
                self._answer(ticket, reason, is_unknown=True)
            elif master:
                self.context.send(master, change)

    def _answer(self, ticket: int, refused: str, is_unknown: bool = False) -> None:
        del self.requests[ticket]
        self.context.out.append(MoveAnswered(ticket, refused, is_unknown=is_unknown))

    # --- the master ------------------------------------------------------------------------

    def on_change(self, peer: int, change: ChangeMember) -> None:
        """Append a requested membership change to the log, or reject it.

        A master that is busy with another change ignores the request, which the sender will repeat.
        """
        term, table = self.election.mastership.term, self.journal.table
        if (
            term is None
            or not term.opened
            or term.blocked_reason
            or self.journal.open_standings
            or evened_levels(table)
        ):
            self.context.reach(CoverageProbe.MEMBER_CHANGE_HAS_TO_WAIT)
            return
        if is_fulfilled(change, table):
            return  # the requester will see the change in its log
        refused = self._why_not(change, table)
        if refused:
            self.context.send(peer, ChangeRefused(change, refused))
        elif change.what is MemberChange.REMOVE and change.member == self.context.me:
            self.context.reach(CoverageProbe.MASTER_TO_BE_REMOVED)
            if term.mandate.chosen == change.member:
                term.choose(0)  # otherwise the successor could hand back before the request is repeated
            self.election.plan_handover(self.election.successor(HandoverWhy.STOPPING), HandoverWhy.STOPPING)
        else:
            self._order(term, change, table[change.member])

    def _order(self, term: MasterTerm, change: ChangeMember, member: Member) -> None:
        name = f"node {change.member}"
        if change.what is MemberChange.REMOVE:
            self.context.reach(CoverageProbe.MEMBER_REMOVED)
            entry = MembersEntry((), reason=f"an operator removed {name}", removed=(change.member,))
        elif change.what is MemberChange.ADD:
            self.context.reach(CoverageProbe.MEMBER_ADDED)
            entry = MembersEntry(
                (self._new_member_row(change),), reason=f"an operator added {name}; it has not joined yet"
            )
        elif change.what is MemberChange.SET_ADDRESS:
            entry = MembersEntry((member.row(peer=change.peer),), reason=f"{name} moved to {change.peer}")
        else:
            self.context.reach(CoverageProbe.LEARNER_PROMOTED)
            row = member.row(role=Role.MEMBER, standing=Standing.CATCHING_UP)
            entry = MembersEntry((row,), reason=f"an operator promoted {name}; it will vote once it has caught up")
        term.order_members(entry)

    def _new_member_row(self, change: ChangeMember) -> MemberRow:
        """Return the row of a new member. It has no disk or vote until it connects and is admitted."""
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

    # --- validation -------------------------------------------------------------------------

    def _why_not(self, change: ChangeMember, table: MembershipTable) -> str:
        """Return the reason to reject ``change``, or an empty string if it is allowed or already fulfilled."""
        if table.level < MEMBERS_LEVEL:
            return (
                f"cannot change members while the log is at feature level {table.level}: upgrade and start every "
                "member or, if one is lost, use 'vbcast members force-quorum'"
            )
        if change.what is MemberChange.ADD:
            return self._why_not_add(change, table)
        if table.get(change.member) is None:
            ids = ", ".join(str(member.node_id) for member in table.members)
            return f"node {change.member} is not a member; the members are: {ids}"
        if change.what is MemberChange.REMOVE:
            return self._why_not_remove(change.member, table)
        if change.what is MemberChange.SET_ADDRESS:
            return _why_not_name_and_address(change, table)
        return ""

    def _why_not_add(self, change: ChangeMember, table: MembershipTable) -> str:
        if change.member in table.removed:
            return f"node {change.member} was removed, and its id cannot be reused: choose another id"
        if is_fulfilled(change, table):
            return ""
        if table.get(change.member) is not None:
            return f"node {change.member} is already a member: choose another id"
        joining = [member.node_id for member in table.members if _is_joining(member)]
        if joining and change.concurrent is not True:  # either way, members gain their votes one at a time
            return (
                f"node {joining[0]} is still joining, and only one member can join at a time: start it if necessary "
                f"and wait until it is normal, or remove it with 'vbcast members remove {joining[0]}'"
            )
        return _why_not_name_and_address(change, table)

    def _why_not_remove(self, node_id: int, table: MembershipTable) -> str:
        voters = set(table.voters) - {node_id}
        if not voters:
            return f"cannot remove node {node_id}: it is the only voter"
        available = [
            voter
            for voter in voters
            if table[voter].standing is Standing.NORMAL
            and self.disks.is_registered(voter)
            and (voter == self.context.me or voter in self.context.links)
        ]
        if not table.can_lead(voters):
            return f"without node {node_id} only witnesses would remain, and a witness cannot be master"
        if not is_quorum(voters, available):
            return f"without node {node_id} only {len(available)} of {len(voters)} voters would be available: no quorum"
        return ""


def _is_joining(member: Member) -> bool:
    """Return whether a new or re-admitted member has yet to connect, or to catch up and become a voter."""
    return not member.has_joined or (member.standing is Standing.CATCHING_UP and not member.voter)


def _why_not_name_and_address(change: ChangeMember, table: MembershipTable) -> str:
    """Return the reason why the requested name or address cannot be used, or an empty string if both can."""
    try:
        parse_address(change.peer)  # once the address is in the log, every node has to parse it
    except ValueError:
        return f"the peer address {change.peer!r} is invalid: specify HOST:PORT"
    for member in table.members:
        if member.node_id == change.member:
            continue
        if change.name and member.name == change.name:
            return f"node {member.node_id} is already named {change.name!r}: choose another name"
        if member.peer.lower() == change.peer.lower():
            return (
                f"node {member.node_id} already has the address {change.peer}: choose another address or, if that "
                f"node's host was reinstalled or its join was abandoned, first run 'vbcast members remove "
                f"{member.node_id}'"
            )
    return ""
