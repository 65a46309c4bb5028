"""Keep a master from handing over again and again to a member that does not take over.

Safety does not depend on this module.
"""

from math import inf

import attrs

from txvbcast.core.base import epochs
from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.elections.backoff import next_backoff_s
from txvbcast.core.terms.master_term import MasterTerm


@attrs.define(eq=False)
class FailedSuccessors:
    """The backoff after failed handovers of any kind. It outlasts the term, which a failed handover may end.

    :ivar backoff_s: the latest delay. It grows across members, because the cause may be this node, and starts again
        once all of them have taken over.
    :ivar retry_s: when each member may be tried again.
    :ivar offered: the epoch of the latest handover that this node has planned.
    :ivar barred: the members whose claim has failed during this node's current absence.
    :ivar unseen: those of them that have not stored a later term's log. Their disk may still hang.
    """

    context: ReplicaContext
    backoff_s: float = 0.0
    retry_s: dict[int, float] = attrs.field(factory=dict)
    offered: int = 0
    barred: set[int] = attrs.field(factory=set)
    unseen: set[int] = attrs.field(factory=set)

    def add(self, node_id: int) -> None:
        """Begin a member's delay. An optional handover counts as failed from its start, until it has succeeded."""
        calm_s = self.context.now_s - max(self.retry_s.values(), default=-inf)
        self.backoff_s = next_backoff_s(self.backoff_s, calm_s)
        self.retry_s[node_id] = self.context.now_s + self.backoff_s

    def must_wait(self, node_id: int) -> bool:
        """Return whether a member's delay is still running."""
        return self.context.now_s < self.retry_s.get(node_id, -inf)

    def on_master_heard(self, epoch: int) -> None:
        """End the master's delay if it has taken over as planned.

        A successor that needed another election does not know that it was chosen, and may hand straight back.
        """
        master = epochs.master_of(epoch)
        self.barred.discard(master)
        self.unseen.discard(master)
        if epoch == self.offered:
            self.retry_s.pop(master, None)
            self.offered = 0

    def bar(self, node_id: int) -> None:
        """Record that a member's claim has not led to a term in time, while this node is absent."""
        self.barred.add(node_id)
        self.unseen.add(node_id)

    def on_tick(self, term: MasterTerm | None, is_away: bool) -> None:
        """Begin the delay of the barred members that have stored the term's log, or lift the bars after the absence."""
        if not is_away:
            self.barred.clear()
            self.unseen.clear()
        elif term is not None:
            for node_id in sorted(self.unseen & term.stored.keys()):
                self.unseen.remove(node_id)
                self.add(node_id)

    @property
    def passed_over(self) -> set[int]:
        """The members that an absent master must not choose now, even if it has no other successor."""
        return self.unseen.union(filter(self.must_wait, self.barred))
