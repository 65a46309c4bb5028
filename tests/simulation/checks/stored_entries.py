"""Invariants 24 and 37: a confirmed absence and a member's return depend on the entries that nodes really have."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import takewhile

from tests.simulation.checks.facts import MemberEntryView, MembersView, Observations
from tests.simulation.checks.steps import Check, StepHandler
from txvbcast.core.base import epochs
from txvbcast.core.base.effects import ChangeAnswered, Persist, Send, SendDatagram
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.wire.messages import Committed, Confirmed, Heartbeat, HeartbeatReply, Order, Standing, Stored


class StoredEntries(Check):
    """A check that the remaining voters have an absence's entry, and that a database has what its member has missed.

    A node may crash after its report, so the check keeps the highest seqs that each node has ever reached.
    A master reports its own disk through the watermarks of ORDER and COMMITTED too.
    """

    def __init__(self, facts: Observations) -> None:
        super().__init__(facts)
        self._stored: dict[int, int] = defaultdict(int)
        self._applied: dict[int, int] = defaultdict(int)
        self._without_database: set[int] = set()

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {
            Order: self._on_report,
            Committed: self._on_report,
            Stored: self._on_report,
            Heartbeat: self._on_report,
            HeartbeatReply: self._on_report,
            Confirmed: self._on_confirmed,
            ChangeAnswered: self._on_answered,
            Persist: self._on_persist,
        }

    def on_life(self, node: SimNode) -> None:
        if not node.driver.resource_managers.databases.calls:
            self._without_database.add(node.node_id)

    def _on_report(self, node: SimNode, effect: Send | SendDatagram) -> None:
        self._note(node, node.driver.applied)

    def _note(self, node: SimNode, applied: int) -> None:
        self._stored[node.node_id] = max(self._stored[node.node_id], node.disk.last_seq)
        self._applied[node.node_id] = max(self._applied[node.node_id], applied)

    # --- confirmations -----------------------------------------------------------------------

    def _on_confirmed(self, node: SimNode, effect: Send) -> None:
        self._check_absence(node, effect.to)

    def _on_answered(self, node: SimNode, effect: ChangeAnswered) -> None:
        announcement = node.driver.replica.proxy.announcements.get(effect.change_id)
        if effect.confirmed and announcement is not None:
            self._check_absence(node, announcement.member)

    def _check_absence(self, node: SimNode, member: int) -> None:
        """Check the voters of each table since the absence's entry, because a proxy may be behind the master."""
        journal = node.driver.replica.journal
        self._note(node, journal.applied)  # the step may have ended with that entry
        since = journal.committed_table[member].since
        stored_by = {k for k in self._stored if k != member and max(self._stored[k], self._applied[k]) >= since}
        views = [each for view in self.facts.views.values() for each in view.changes if each.seq >= since]
        if views and not any(_is_majority(each.members, stored_by) for each in views):
            raise Violation(
                f"invariant 24: node {node.node_id} confirms the absence of node {member}, but only nodes "
                f"{sorted(stored_by)} have stored or applied its entry {since}"
            )

    # --- returns -----------------------------------------------------------------------------

    def _on_persist(self, node: SimNode, persist: Persist) -> None:
        view = self.facts.views[node.node_id]
        if persist.promised_epoch is not None or epochs.master_of(view.log_epoch) != node.node_id:
            return
        for standing in (entry.standing for entry in persist.entries if entry.standing):
            member = standing.node_id
            if standing.standing is not Standing.NORMAL or member in (node.node_id, *self._without_database):
                continue
            if member in view.members.taken_votes and not node.driver.view.table.is_pair:
                continue
            returned = _return_seq(view.changes, member)
            if self._applied[member] < returned and self._can_do_without(node, view.members):
                raise Violation(
                    f"invariant 37: node {member} was marked normal when its database had applied only seq "
                    f"{self._applied[member]}, although it has missed the entries before seq {returned}"
                )

    def _can_do_without(self, master: SimNode, members: MembersView) -> bool:
        """Return whether the normal voters of which the master has no announcement are a quorum with a data node."""
        replica = master.driver.replica
        announced = {k for k in replica.context.others if replica.peers[k].core.deadline_s is not None}
        announced |= {master.node_id} if replica.own.is_away else set()
        normal = set(filter(members.normal, members.voters)) - announced
        return _is_majority(members, normal) and bool(normal - self.world.witnesses)


def _return_seq(changes: Sequence[MemberEntryView], member: int) -> int:
    """Return the seq since which a member has been catching up, or 0."""
    current = takewhile(lambda each: each.members.standings.get(member) is Standing.CATCHING_UP, reversed(changes))
    return min((each.seq for each in current), default=0)


def _is_majority(members: MembersView, nodes: set[int]) -> bool:
    return 2 * len(members.voters & nodes) > len(members.voters)
