"""Ordering on the master: decide when flights and standing changes enter the log, and react to acknowledgements.

:class:`~txvbcast.core.terms.master_term.MasterTerm` appends and replicates the entries. See
``docs/design/replication.md``.
"""

import attrs

from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.base.journal import Journal
from txvbcast.core.base.states import MastershipRole
from txvbcast.core.disks.disk_identity import DiskRegistry
from txvbcast.core.elections.election import Election
from txvbcast.core.master.member_monitor import MemberMonitor
from txvbcast.core.node_states.standing import OwnStanding
from txvbcast.core.replication.follower import Follower
from txvbcast.core.terms.master_term import ALL_MEMBERS, MasterTerm
from txvbcast.core.terms.mastership import Mastership
from txvbcast.core.transactions.participant import Participant
from txvbcast.wire.messages import Decide, Flight, FlightId, Propose, Standing, Stored


@attrs.define(eq=False)
class Ordering:
    """Appends flights and standing changes to the log while this node is the master and its term is not blocked.

    It has no state of its own. Flights that must wait stay with the participant.
    """

    context: ReplicaContext
    journal: Journal
    own: OwnStanding
    disks: DiskRegistry
    mastership: Mastership
    participant: Participant
    follower: Follower
    monitor: MemberMonitor
    election: Election

    # --- appending -----------------------------------------------------------------

    def on_propose(self, peer: int, message: Propose) -> None:
        """Pass a proposed flight to the participant and, on the master, append it if it is ready."""
        flight = message.flight
        if flight.id.origin != peer:
            return
        if peer == self.context.me and self._order_at_once(flight):
            return
        if self.participant.on_propose(flight, peer == self.context.me or self.own.is_present):
            self._order(flight.id)
        term = self.mastership.term
        if term is not None and flight.mode.voted:
            term.notify_now(ALL_MEMBERS)  # members cannot vote until they have applied as much as the coordinator
        self.follower.on_proposed(flight.id)

    def on_decide(self, peer: int, message: Decide) -> None:
        """Append a 2PC or 3PC flight whose coordinator has collected the votes."""
        term = self.mastership.term
        if term is not None and message.flight.origin == peer:
            self.participant.on_decide(term, message)
            self._order(message.flight)

    def resume(self) -> None:
        """Append the flights and standing changes that arrived while the term was blocked."""
        self.order_waiting()
        self.reconcile()

    def order_waiting(self) -> None:
        """Append all held flights that are ready."""
        for fid in sorted(self.participant.held):
            self._order(fid)

    def reconcile(self) -> None:
        """Append any pending standing changes, once the term has opened."""
        term = self.mastership.term
        if term is None or not term.opened or term.blocked_reason:
            return
        self.monitor.reconcile(term)
        if self.own.is_returning and self.follower.adopted:
            self.own.check_normal_without_entry(self.journal, self.disks)

    def _order_at_once(self, flight: Flight) -> bool:
        """Append this master's own broadcast-mode flight directly to the log, if possible. Return whether it did."""
        term = self.mastership.term
        if term is None or term.blocked_reason or flight.mode.voted or not self.participant.may_be_ordered(flight):
            return False
        term.order_flight(flight, None)
        return True

    def _order(self, fid: FlightId) -> None:
        term = self.mastership.term
        if term is None:
            return
        if term.blocked_reason:
            self.context.reach(CoverageProbe.FLIGHT_WAITS_FOR_BLOCKED_MASTER)
        elif (ready := self.participant.ready(term, fid)) is not None:
            term.order_flight(*ready)

    # --- acknowledgements ----------------------------------------------------------

    def on_stored(self, peer: int, message: Stored) -> None:
        """Count a member's acknowledgement, if it refers to this term's log and comes from an accepted disk."""
        term = self.mastership.term
        if term is None:
            return
        if message.epoch != term.epoch:
            self.context.reach(CoverageProbe.STORED_OF_ANOTHER_EPOCH)
        elif self.disks.accepts(peer, message.disk_id):
            self.count_stored(term, peer, message.seq)

    def count_stored(self, term: MasterTerm, node_id: int, seq: int) -> None:
        """Record that a member has stored this term's log up to ``seq``, and continue the work that waited for it."""
        term.on_stored(node_id, seq)
        if not term.opened and self.mastership.role is MastershipRole.STARTING and term.has_majority():
            self.mastership.machine.opened()
        if term.plan is not None:
            self.election.advance()
        if term.absences.unconfirmed:
            self.monitor.answer_unconfirmed(term)
        if term.opened and self.journal.table[node_id].standing is Standing.CATCHING_UP:
            self.reconcile()

    @property
    def everywhere(self) -> int:
        """The fully replicated watermark, as this master has counted it or as this follower has received it."""
        term = self.mastership.term
        return term.everywhere if term is not None else self.follower.everywhere

    def is_stored_by_normal_voters(self, seq: int) -> bool:
        """Return whether ``everywhere`` proves that the normal voters of this node's committed table have an entry.

        That watermark covers only the members that were normal when it rose. It may omit one whose failure this node
        has yet to commit, and one that has become normal since.
        """
        if self.mastership.term is None and self.journal.committed < self.follower.committed:
            return False
        table = self.journal.committed_table
        return all(self.everywhere >= max(seq, table[k].since) for k in table.voters_of(Standing.NORMAL))

    @property
    def confirmable(self) -> int:
        """The seq up to which absences may be confirmed, as this master has counted it or as this follower knows it."""
        term = self.mastership.term
        return self.monitor.confirmable(term) if term is not None else self.follower.confirmable
