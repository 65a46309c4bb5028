"""Invariants 1, 3, 6, 9, 13 and 14: masters are properly elected, and commits have a quorum."""

from collections.abc import Mapping

import attrs

from tests.simulation.checks.facts import Observations, ObservedTerm, has_entry
from tests.simulation.checks.steps import Check, StepHandler
from txvbcast.core.base import epochs
from txvbcast.core.base.effects import Apply, Notify, Persist
from txvbcast.core.base.inputs import Received
from txvbcast.core.base.membership_table import NO_DISK
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.store.entry_lists import entry_at, last_seq
from txvbcast.wire.messages import NEW_DISK, Entry, Grant, Handoff


@attrs.frozen
class Promise:
    """A node's vote for a candidate in an election, with the summary of the node's log that accompanies it.

    :ivar last_epoch: the epoch of the log's last entry, or 0 for the candidate's vote for itself.
    """

    log_epoch: int
    stored: int
    last_epoch: int
    voters: frozenset[int]
    named: Mapping[int, str]
    disk_id: str

    @classmethod
    def of(cls, grant: Grant) -> Promise:
        """Extract the vote and the voter's log summary from a GRANT message (a vote response)."""
        last_epoch = grant.runs[-1].epoch if grant.runs else 0
        voters = frozenset(grant.voters if grant.stored else ())
        named = {row.node_id: row.disk_id for row in grant.disks or ()}
        return cls(grant.log_epoch, grant.stored, last_epoch, voters, named, grant.disk_id)

    def elects(self, promises: Mapping[int, Promise]) -> bool:
        """Return whether the votes in ``promises`` come from a majority of the voters that this node's log lists.

        A vote counts only if it was cast with the voter's registered disk.
        """
        able = {peer for peer, promise in promises.items() if self._is_registered(peer, promise.disk_id)}
        return 2 * len(self.voters & able) > len(self.voters)

    @property
    def owners(self) -> set[int]:
        """The members that are expected to hold data: the voters, and all members with a registered disk."""
        return {node_id for node_id, disk_id in self.named.items() if disk_id != NO_DISK or node_id in self.voters}

    def _is_registered(self, peer: int, disk_id: str) -> bool:
        named = self.named.get(peer, "")
        return disk_id == named if named else not disk_id.startswith(NEW_DISK)


@attrs.define
class ObservedClaim:
    """A node's latest election attempt: the epoch, its own vote, and the other nodes' votes in order of arrival."""

    epoch: int
    own: Promise | None = None
    others: list[tuple[int, Promise]] = attrs.field(factory=list)


class Terms(Check):
    """A check that every master was elected by a quorum, and that every committed entry is stored on a quorum."""

    def __init__(self, facts: Observations) -> None:
        super().__init__(facts)
        self._candidacies: dict[int, ObservedClaim] = {}
        self._newest = 0
        self._lost: set[int] = set()  # epochs that were known only to disks that are now lost

    def input_handlers(self) -> Mapping[type, StepHandler]:
        return {Grant: self._on_grant, Handoff: self._on_handoff}

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {Persist: self._on_persist, Notify: self._on_notify, Apply: self._on_apply}

    # --- elections -----------------------------------------------------------------------------

    def _candidacy(self, node_id: int, epoch: int) -> ObservedClaim:
        known = self._candidacies.get(node_id)
        if known is None or known.epoch != epoch:
            known = self._candidacies[node_id] = ObservedClaim(epoch)
        return known

    def _on_grant(self, node: SimNode, event: Received) -> None:
        assert isinstance(event.message, Grant)
        self._promised(node, event.peer, event.message)

    def _on_handoff(self, node: SimNode, event: Received) -> None:
        assert isinstance(event.message, Handoff)
        self._promised(node, event.peer, event.message.grant)

    def _promised(self, node: SimNode, peer: int, grant: Grant) -> None:
        known = self._candidacies.get(node.node_id)
        if known is None or grant.epoch >= known.epoch:
            self._candidacy(node.node_id, grant.epoch).others.append((peer, Promise.of(grant)))

    def _on_persist(self, node: SimNode, persist: Persist) -> None:
        epoch = persist.promised_epoch
        writes_log = persist.log_epoch is not None or persist.entries or persist.state is not None
        if epoch is None or writes_log or epochs.master_of(epoch) != node.node_id:
            return
        view = self.facts.views[node.node_id]
        voters = view.voters if view.tail else frozenset()
        own = Promise(view.log_epoch, view.tail, 0, voters, view.members.disks, node.disk.disk_id)
        self._candidacy(node.node_id, epoch).own = own

    def _on_notify(self, node: SimNode, notify: Notify) -> None:
        if notify.event["kind"] == "mastership" and notify.event.get("role") == "starting":
            self._on_term(node)

    def _on_term(self, node: SimNode) -> None:
        """Check that a new master is the only one of its epoch, was elected, and has every committed entry."""
        epoch, disk = node.driver.replica.journal.log_epoch, node.disk
        who = f"node {node.node_id}, master of epoch {epochs.text(epoch)},"
        if epochs.master_of(epoch) != node.node_id or epoch in self.facts.terms:
            raise Violation(
                f"invariant 6: node {node.node_id} became master of epoch {epochs.text(epoch)}, which belongs to "
                f"another node or already had a master: {self.facts.terms.get(epoch)}"
            )
        if disk.log_epoch != epoch or disk.promised_epoch < epoch:
            raise Violation(
                f"invariant 6: {who} took over before that epoch was durable: its disk has log epoch "
                f"{epochs.text(disk.log_epoch)} and promised epoch {epochs.text(disk.promised_epoch)}"
            )
        self._check_elected(node, epoch, who)
        # A term may start long after it was superseded, so it need not contain entries committed in later epochs.
        committed = self.facts.committed_before(epoch)
        for entry, held in zip(committed, disk.entries, strict=False):
            if (held.seq, held.epoch) != (entry.seq, entry.epoch):
                raise Violation(
                    f"invariant 3: {who} has an entry from epoch {held.epoch} in place of the committed entry {entry}"
                )
        if len(disk.entries) < len(committed):
            lacking = committed[len(disk.entries)]
            raise Violation(
                f"invariant 3: {who} has only {len(disk.entries)} entries and lacks the committed entry {lacking}"
            )
        self.facts.terms[epoch] = ObservedTerm(node.node_id, node.incarnation, tuple(disk.entries))
        self._newest = max(self._newest, epoch)

    def _check_elected(self, node: SimNode, epoch: int, who: str) -> None:
        candidacy = self._candidacies.get(node.node_id)
        if candidacy is None or candidacy.epoch != epoch or candidacy.own is None:
            raise Violation(f"invariant 6: {who} took over without recording its own vote for that epoch")
        # A candidate waits for its own vote to be durable. Meanwhile more votes can arrive, or replace earlier ones.
        promises: dict[int, Promise] = {}
        entries, had_quorum = node.disk.entries, False
        for peer, promise in ((node.node_id, candidacy.own), *candidacy.others):
            promises[peer] = promise
            if (best := self._elected(promises)) is None:
                continue
            had_quorum = True
            adopts = best is not candidacy.own and best.stored > 0
            last = entry_at(entries, best.stored)
            if not adopts or (last is not None and last.epoch == best.last_epoch):
                return
        if not had_quorum:
            raise Violation(
                f"invariant 9: {who} was not elected by a majority of the voters in the most up-to-date log: {promises}"
            )
        raise Violation(
            f"invariant 3: {who} did not adopt the most up-to-date log among the nodes that elected it: {promises}"
        )

    def _elected(self, promises: Mapping[int, Promise]) -> Promise | None:
        """Return the vote that reports the most up-to-date log, or None if there are too few votes to win.

        A candidate needs votes from a majority of the voters in that log, or from every member.
        """
        best = max(promises.values(), key=lambda promise: (promise.log_epoch, promise.stored))
        members = (best.owners or self.facts.views.keys()) - self.facts.world.given_up
        return best if best.elects(promises) or members <= promises.keys() else None

    # --- commits -----------------------------------------------------------------------------------

    def _on_apply(self, node: SimNode, apply: Apply) -> None:
        entry = apply.entry
        if entry.first != last_seq(self.facts.log) + 1:
            return
        epoch = node.driver.replica.journal.log_epoch
        if epochs.master_of(epoch) != node.node_id:
            raise Violation(f"invariant 6: node {node.node_id} applied {entry}, which no master has committed")
        stored_by = self.facts.disks_with(entry, epoch)
        view = self.facts.views[node.node_id]
        if not any(members.has_quorum(stored_by) for members in view.members_in(self.facts.step)):
            raise Violation(
                f"invariant 9: node {node.node_id}, master of epoch {epochs.text(epoch)}, committed {entry} without a "
                f"quorum (stored in that epoch by {sorted(node_id for node_id, _ in stored_by)}; voters: "
                f"{sorted(view.members.voters)})"
            )
        # A bootstrap entry also commits the entries before it, which are applied first.
        following = [each for each in node.disk.entries if each.epoch == epoch] if epoch < self._newest else []
        if any(each.members and each.members.founding and each.seq >= entry.seq for each in (entry, *following)):
            # A bootstrap means that no member has seen a later epoch, so any disk that had was declared lost.
            self._lost.update(later for later in self.facts.terms if later > epoch)
        elif epoch < self._newest:
            self._check_later(entry, epoch)

    def _check_later(self, entry: Entry, epoch: int) -> None:
        """Check that an entry committed in a superseded epoch is in the initial log of every later epoch."""
        for later in self.facts.terms.keys() - self._lost:
            term = self.facts.terms[later]
            if later > epoch and not has_entry(term.log, entry):
                raise Violation(
                    f"invariant 3: {entry} was committed in epoch {epochs.text(epoch)}, but is missing from the log of "
                    f"node {term.node_id}, master of the later epoch {epochs.text(later)}"
                )
