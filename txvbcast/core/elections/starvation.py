"""Hand over mastership if the master alone is short of CPU.

The master's own load may cause the shortage, which would then follow the role from node to node. The successor
therefore never hands back, and applies this rule only after a probation in which it has had enough CPU. Safety does not
depend on this module.
"""

from math import inf

import attrs

from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.elections.election import Election
from txvbcast.core.elections.health import Concern, Health
from txvbcast.core.elections.reasons import Decision, Reason
from txvbcast.core.terms.master_term import MasterTerm
from txvbcast.wire.messages import HandoverWhy

#: A starved master is slow to notice that its successor has the log, so it waits longer by this multiple of its timers'
#: delay. That takes several reactor turns, and the delay is only a median. The factor is a rough choice.
EXTRA_DELAYS = 8
#: The limit of that extra wait, in heartbeat timeouts. Writes are stopped meanwhile, so an attempt that fails should
#: not cost much more than a failover.
EXTRA_TIMEOUTS_MAX = 3
#: The shortest time between two attempts, whichever members they try. Each one stops writes, and may end the term. The
#: value is a rough choice that leaves most of the time for writes with the ``lan`` preset. It does not grow with the
#: heartbeat timeout; the backoff of a member that keeps failing applies in addition.
RETRY_S = 5.0


@attrs.define(eq=False)
class Starvation:
    """A master's decision to leave for lack of CPU.

    :ivar tried: the successor of its latest attempt.
    :ivar retry_s: when it may make the next.
    """

    context: ReplicaContext
    health: Health
    election: Election
    tried: int = 0
    retry_s: float = -inf

    def on_tick(self, term: MasterTerm) -> None:
        """Time the probation, and plan the handover if this master is starved and a healthy voter can take over."""
        if term.is_on_probation and self.health.may_lack_cpu:
            term.healthy_since_s = self.context.now_s
        reason, to = self.decide(term)
        if reason is None:
            self.context.reach(CoverageProbe.STARVED_MASTER_LEAVES)
            extra_s_max = EXTRA_TIMEOUTS_MAX * self.context.config.heartbeat.timeout_s
            extra_s = min(EXTRA_DELAYS * self.health.own.starved_ms / 1000, extra_s_max)
            self.tried, self.retry_s = to, self.context.now_s + RETRY_S
            self.health.failed.add(to)
            self.election.plan_handover(to, HandoverWhy.STARVED, extra_s)

    def decide(self, term: MasterTerm) -> Decision:
        """Return the member to which this master hands over now, or the reason why it does not."""
        if not self.context.config.master.leave_when_starved:
            return Decision(Reason.DISABLED)
        if term.mandate.sticky and not term.mandate.probation_ms:
            return Decision(Reason.CHOSEN)
        if term.is_on_probation:
            return Decision(Reason.PROBATION)
        if not self.health.own.starved_ms:
            return Decision(Reason.NOT_STARVED)
        if not term.opened or term.blocked_reason:
            return Decision(Reason.MASTER_BUSY)
        if self.context.now_s < self.retry_s:
            return Decision(Reason.FAILED_TAKEOVER, self.tried)
        if absent := self.election.absent_voter:
            return Decision(Reason.MEMBER_ABSENT, absent)
        return self._why_not_alone(term) or self._choose(term)

    def _why_not_alone(self, term: MasterTerm) -> Decision | None:
        for node_id in sorted(set(term.journal.table.voters) - {self.context.me}):
            if not self.health.has_reported(term, node_id):
                return Decision(Reason.NO_REPORT, node_id)
            if Concern.SHORT_OF_CPU in self.health.concerns(term, node_id):
                return Decision(Reason.SHORT_OF_CPU, node_id)
        return None

    def _choose(self, term: MasterTerm) -> Decision:
        able = filter(self.election.can_take_over, self.context.others)
        concerns, best = min(((self.health.against_relief(term, k), k) for k in able), default=(Concern(0), 0))
        return Decision(concerns.reason if best else Reason.NO_SUCCESSOR, best)
