"""Return mastership to the member that an operator has chosen, or else to the voter with the lowest ID.

Safety does not depend on this module.
"""

from math import inf

import attrs

from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.elections.election import Election
from txvbcast.core.elections.health import Health
from txvbcast.core.elections.reasons import Decision, Reason
from txvbcast.core.terms.master_term import MasterTerm
from txvbcast.wire.messages import HandoverWhy, Standing

_AWAY = (Standing.INACTIVE, Standing.CATCHING_UP)


@attrs.define(eq=False)
class Handback:
    """A master's decision to hand back."""

    context: ReplicaContext
    health: Health
    election: Election

    def on_tick(self, term: MasterTerm) -> None:
        """Time the handback delay, and plan the handback once nothing speaks against it."""
        reason, node_id = self._allowed(term)
        if reason is not None:
            if term.all_back_s < inf:
                self.context.reach(CoverageProbe.HANDBACK_CALLED_OFF)
            if reason is Reason.MEMBER_ABSENT:
                self.context.reach(CoverageProbe.HANDBACK_WAITS_FOR_ABSENT)
                if node_id not in term.journal.table.away:
                    self.context.reach(CoverageProbe.HANDBACK_WAITS_FOR_ANNOUNCED)
            term.all_back_s = inf
            return
        term.all_back_s = min(term.all_back_s, self.context.now_s)
        if self.decide(term).reason is None:
            self.health.failed.add(node_id)
            self.election.plan_handover(node_id, HandoverWhy.HANDBACK)

    def decide(self, term: MasterTerm) -> Decision:
        """Return the member to which this master hands back now, or the reason why it does not."""
        reason, node_id = self._allowed(term)
        is_due = self.context.now_s - term.all_back_s >= self.context.config.master.handback_delay_s
        if reason is None:
            reason = self.health.against_handback(term, node_id).reason if is_due else Reason.HANDBACK_DELAY
        return Decision(reason, node_id)

    def awaited(self, term: MasterTerm) -> int:
        """Return the chosen member that this master is to reinstate, or 0."""
        is_pending = self.context.config.master.handback and term.mandate.chosen != self.context.me
        return term.mandate.chosen if is_pending else 0

    def _allowed(self, term: MasterTerm) -> Decision:
        """Return the member to which a handback is allowed, whatever its health."""
        me, awaited = self.context.me, self.awaited(term)
        if not awaited and min(self.context.others, default=inf) > me:
            return Decision(Reason.LOWEST_ID)
        if not self.context.config.master.handback:
            return Decision(Reason.DISABLED)
        if term.mandate.sticky or term.mandate.chosen == me:
            return Decision(Reason.RELIEVED_STARVED if term.mandate.probation_ms else Reason.CHOSEN)
        if away := self._away(term):  # a handback is optional, and briefly stalls the cluster
            return Decision(Reason.MEMBER_ABSENT, min(away))
        if not term.opened or term.is_suspended:
            return Decision(Reason.MASTER_BUSY)
        preferred = [k for k in self.context.others if (k == awaited if awaited else k < me)]
        to = min(filter(self.election.can_take_over, preferred), default=0)
        return Decision(None, to) if to else Decision(Reason.NO_SUCCESSOR)

    def _away(self, term: MasterTerm) -> set[int]:
        """Return the members that are inactive or catching up, in the log or by an announcement."""
        announced = {k for k, peer in self.election.peers.items() if peer.core.standing in _AWAY}
        return announced.union(term.journal.table.away, () if self.election.own.is_normal else (self.context.me,))
