"""Keep a machine that was replaced from taking its member's place back during an announced absence.

Re-admission takes any disk of a member that has no link. An absent member has none, although it will return. Safety
does not depend on this module. See ``docs/design/disk-identity.md``.

While a member is in an announced absence that is not overdue, a process with a former disk and another address is
rejected, and an existing link to it is closed. After the absence, that continues until this node has a link to the
registered disk, the member has failed, or the absence would have been overdue.

The log keeps no list of former disks, so the rule has these limits:

- A peer that has restarted knows only the listed address of a member behind a NAT. It takes a former disk behind that
  NAT for another machine, so such a reverted VM waits too.
- A new disk at a new address waits too, if its link breaks after it has fetched the log and before it is re-admitted.
"""

from math import inf

import attrs

from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.inputs import Identity
from txvbcast.core.base.journal import INCARNATION_BITS, Journal
from txvbcast.core.base.membership_table import Member
from txvbcast.wire.messages import Standing

_NOT_AWAITED = ((0, 0), -inf)


@attrs.define(eq=False)
class FormerDisks:
    """Decides which processes must wait for the end of their member's absence.

    :ivar awaited: for each re-admitted member, its latest absence and until when its registered disk is expected back.
    """

    context: ReplicaContext
    journal: Journal
    awaited: dict[int, tuple[tuple[int, int], float]] = attrs.field(factory=dict)

    def readmitted_members(self) -> list[Member]:
        """Return the members that can have a former disk, and forget all other nodes."""
        members = [member for member in self.journal.table.members if member.incarnation >> INCARNATION_BITS]
        if self.awaited:
            self.awaited = {
                each.node_id: self.awaited[each.node_id] for each in members if each.node_id in self.awaited
            }
        return members

    def observe(self, member: Member, absence: tuple[int, int], deadline_s: float | None, logged_s: float) -> None:
        """Update until when a member's registered disk is expected back.

        The wait outlasts the absence until this node has a link to that disk. The master may have one sooner, and a
        former disk that used the gap would keep this node from dialling the member.

        :param absence: the member's latest absence that this node has applied or was told of.
        :param deadline_s: when that absence is overdue, or None if it has ended.
        :param logged_s: the deadline that the absence in ``member`` gets if it is new to this node.
        """
        known, until_s = self.awaited.get(member.node_id, _NOT_AWAITED)
        link = self.context.links.get(member.node_id)
        if member.standing is Standing.INACTIVE and member.absence > absence:  # stored, but not applied yet
            absence, until_s = member.absence, until_s if known >= member.absence else logged_s
        elif deadline_s is not None:
            until_s = deadline_s
        elif member.standing is Standing.FAILED or (link is not None and link.disk_id == member.disk_id):
            until_s = -inf
        self.awaited[member.node_id] = absence, until_s

    def rejection_reason(self, peer: int, identity: Identity) -> str | None:
        """Return why the process with ``identity`` may not be linked or re-admitted yet, or None if it may."""
        member = self.journal.table[peer]
        if not (self._is_former(member, identity) and _is_elsewhere(member, identity) and self._is_awaited(member)):
            return None
        return (
            f"node {peer} was replaced, and its current machine at {member.peer} has announced an absence; a former "
            f"disk at another address must wait until that ends or is overdue: keep only one machine as node {peer}"
        )

    def _is_awaited(self, member: Member) -> bool:
        known, until_s = self.awaited.get(member.node_id, _NOT_AWAITED)
        is_unobserved = member.standing is Standing.INACTIVE and member.absence > known
        return is_unobserved or self.context.now_s < until_s

    def _is_former(self, member: Member, identity: Identity) -> bool:
        """Return whether a disk had the log before the member's latest re-admission replaced it.

        The log keeps no former disk IDs, but each re-admission raises the upper bits of the incarnation.
        """
        if identity.incarnation >> INCARNATION_BITS >= member.incarnation >> INCARNATION_BITS:
            return False
        if member.disk_id in (identity.disk_id, *identity.was.split()):
            return False
        if identity.was and identity.has_moved:
            return False  # a backup that was restored on a new machine
        has_log = identity.log_epoch > 0
        return has_log and (identity.log_epoch, identity.stored) <= (self.journal.log_epoch, self.journal.tail)


def _is_elsewhere(member: Member, identity: Identity) -> bool:
    """Return whether a process has another address: its ``peer`` is neither the listed nor the advertised one.

    The same holds if the listed address does not resolve to the connection's IP address, and the member's last link had
    another one.
    """
    own = ("", member.peer, member.advertised.peer if member.advertised else "")
    return identity.is_other_host or identity.addresses.peer not in own
