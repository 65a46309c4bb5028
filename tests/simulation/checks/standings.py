"""Invariants 12 to 14, 17, 22 and 26: membership and status changes are safe, and returning members can catch up."""

from collections.abc import Iterable, Mapping

from tests.simulation.checks.steps import Check, StepHandler
from txvbcast.core.base import epochs
from txvbcast.core.base.effects import Apply, Notify, Persist
from txvbcast.core.base.journal import members_of
from txvbcast.core.base.membership_table import NO_DISK
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.store.entry_lists import between, last_seq
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import Entry, HandoverWhy, Standing, StandingEntry

_AWAY = (Standing.INACTIVE, Standing.CATCHING_UP)


class StandingCheck(Check):
    """A check that the master changes members' status and voting rights safely, and hands mastership back safely."""

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {Persist: self._on_persist, Apply: self._on_apply, Notify: self._on_notify}

    def _on_persist(self, node: SimNode, persist: Persist) -> None:
        epoch = self.facts.views[node.node_id].log_epoch
        if persist.promised_epoch is None and epochs.master_of(epoch) == node.node_id:
            for entry in persist.entries:
                self._check_registration_committed(node, entry)
                self._check_new_disk_vote(node, entry)
                if entry.standing is not None:
                    self._check_vote(node, entry, entry.standing)
                    self._check_vote_kept(node, entry, entry.standing)
                elif entry.members and not entry.members.founding:
                    self._check_early_votes(node, entry)
                if entry.flight is None:
                    self._check_ordered(node, entry)

    def _check_registration_committed(self, node: SimNode, entry: Entry) -> None:
        """Check that the master appends no entries while the registration of a member's disk is uncommitted."""
        last = self.facts.views[node.node_id].changes[-1]
        if last.names_disks and last.seq > node.driver.replica.journal.committed:
            raise Violation(
                f"invariant 22: the master appended {entry} before the preceding disk registration was committed: "
                f"{last}"
            )

    def _check_new_disk_vote(self, node: SimNode, entry: Entry) -> None:
        """Check that no entry both registers a member's new disk and makes that member a voter, except at bootstrap."""
        members = self.facts.views[node.node_id].members
        if not entry.members or entry.members.founding:
            return
        for row in entry.members.rows:
            if row.voter and row.disk_id != NO_DISK and not members.is_registered(row.node_id, row.disk_id):
                raise Violation(
                    f"invariant 22: a single entry both registered a new disk for node {row.node_id} and made that "
                    f"node a voter: {entry}"
                )

    def _check_ordered(self, node: SimNode, entry: Entry) -> None:
        """Check that the master changes the membership table for only one member at a time.

        Also check that a new master makes no such change until a majority has stored the log with which its epoch
        began.
        """
        view, about = self.facts.views[node.node_id], set(members_of(entry))
        for change in view.changes:
            if change.seq > node.driver.replica.journal.committed and change.about - about:
                raise Violation(
                    f"invariant 14: the master appended {entry} while an earlier membership change was uncommitted "
                    f"(nodes {sorted(change.about)}, seq {change.seq})"
                )
        began = last_seq(self.facts.terms[view.log_epoch].log)
        if view.changes[-1].seq > began:
            return
        stored_by = [
            (node_id, disk)
            for node_id, disk in self.facts.disks
            if disk.log_epoch >= view.log_epoch and disk.last_seq >= began
        ]
        if not view.members.has_quorum(stored_by):
            raise Violation(
                f"invariant 14: the master of epoch {epochs.text(view.log_epoch)} appended the membership change "
                f"{entry} before a majority had stored its initial log (stored by {_nodes(stored_by)}; voters: "
                f"{sorted(view.members.voters)})"
            )

    def _check_vote(self, node: SimNode, entry: Entry, standing: StandingEntry) -> None:
        """Check that a standing entry gives a vote only to a normal member that has the master's initial log."""
        view, node_id = self.facts.views[node.node_id], standing.node_id
        if not standing.voter or node_id in view.members.voters:
            return
        began = last_seq(self.facts.terms[view.log_epoch].log)
        named = [disk for owner, disk in self.facts.disks if owner == node_id]
        named = [disk for disk in named if view.members.is_registered(node_id, disk.disk_id)]
        caught_up = any(disk.log_epoch >= view.log_epoch and disk.last_seq >= began for disk in named)
        if standing.standing is not Standing.NORMAL or not caught_up:
            held = [(disk.last_seq, epochs.text(disk.log_epoch)) for disk in named]
            raise Violation(
                f"invariant 17: {entry} made node {node_id} a voter before it had caught up and become normal: its "
                f"disk holds (entries, epoch) {held}, and epoch {epochs.text(view.log_epoch)} began with {began} "
                "entries"
            )

    def _check_vote_kept(self, node: SimNode, entry: Entry, standing: StandingEntry) -> None:
        """Check that a standing entry takes a vote only if the master's configuration asks for that."""
        quorum, voters = node.driver.config.quorum, self.facts.views[node.node_id].members.voters
        is_allowed = quorum.has_planned_floor or quorum.last_man_standing
        if not standing.voter and standing.node_id in voters and not is_allowed:
            raise Violation(f"invariant 26: node {node.node_id} takes a vote with the default settings: {entry}")

    def _holds_log(self, node: SimNode, member: int) -> bool:
        """Return whether a member's registered disk has this master's log, up to its registration at least."""
        view = self.facts.views[node.node_id]
        needed = max(last_seq(self.facts.terms[view.log_epoch].log), node.driver.replica.journal.table[member].since)
        disks = (disk for owner, disk in self.facts.disks if owner == member)
        registered = (disk for disk in disks if view.members.is_registered(member, disk.disk_id))
        return any(disk.log_epoch >= view.log_epoch and disk.last_seq >= needed for disk in registered)

    def _check_early_votes(self, node: SimNode, entry: Entry) -> None:
        """Check that a membership entry returns at most one vote, to a disk that has forgotten nothing."""
        before = self.facts.views[node.node_id].members
        voters = before.after(entry).voters
        added = voters - before.voters
        if len(added) > 1 or not all(self._holds_log(node, each) for each in added - before.taken_votes):
            raise Violation(
                f"invariant 17: {entry} made nodes {sorted(added)} voters, but only one vote may return, to a disk "
                f"that has caught up or from which an absence took it (taken from {sorted(before.taken_votes)})"
            )
        normal = sorted(filter(before.normal, voters))
        if len(voters) // 2 > len(before.voters) // 2 and 2 * len(normal) <= len(voters):
            raise Violation(
                f"invariant 17: {entry} enlarged the majority, although only {normal} of the voters {sorted(voters)} "
                "are normal"
            )

    def _on_apply(self, node: SimNode, apply: Apply) -> None:
        """Check that a majority of the voters can supply the entries that a returning member missed.

        A disk that was lost or rolled back is no longer registered, so the check ignores it.
        """
        entry = apply.entry
        if entry.first != last_seq(self.facts.log) + 1 or entry.standing is None:
            return
        if entry.standing.standing is not Standing.CATCHING_UP:
            return
        disks = self.facts.world.disks
        first = disks[entry.standing.node_id].last_seq
        missed = between(self.facts.log, first)
        lacking = [
            (node_id, disk) for node_id, disk in disks.items() if between(disk.entries, first, entry.seq - 1) != missed
        ]
        # With last_man_standing, a later entry in this node's log may have removed the absent member's vote already.
        members = self.facts.views[node.node_id].members
        if missed and self.facts.members.are_half(lacking) and members.are_half(lacking):
            raise Violation(
                f"invariant 13: node {entry.standing.node_id} returned and needs entries {first + 1} to "
                f"{entry.seq - 1}, but no majority of the voters has them (missing on {_nodes(lacking)}; voters: "
                f"{sorted(self.facts.members.voters)})"
            )

    def _on_notify(self, node: SimNode, notify: Notify) -> None:
        if notify.event["kind"] != "mastership" or notify.event.get("role") != "handing_over":
            return
        plan = node.driver.replica.election.plan
        standings = self.facts.views[node.node_id].members.standings
        away = [node_id for node_id, standing in standings.items() if standing in _AWAY]
        if plan is not None and plan.why is HandoverWhy.HANDBACK and away:
            raise Violation(
                f"invariant 12: node {node.node_id} began to hand mastership back to node {plan.to} while nodes {away} "
                "were inactive or catching up"
            )


def _nodes(disks: Iterable[tuple[int, Disk]]) -> list[int]:
    return sorted({node_id for node_id, _ in disks})
