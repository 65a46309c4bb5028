"""Refuse a transaction for which two members would write different values, although they ran it on the same basis."""

import math
from collections.abc import Iterable
from typing import Final

import attrs

from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.states import CoordinatorPhase
from txvbcast.core.transactions.flight_machines import CoordinatorCore
from txvbcast.wire.labels import labels_of
from txvbcast.wire.messages import Flight, Refusal, Writes

#: The shortest time between two events about one manager. Without it, a busy client would displace all other events.
#: The value is a rough choice.
EVENT_INTERVAL_S: Final = 10.0

_CAUSES: Final = (
    "the usual causes are a clock or a random value in apply(), a query without ORDER BY, a string made from an "
    "unsorted set, a table that 'tables' lacks, and databases that already differ"
)


@attrs.define(eq=False)
class WriteComparison:
    """A coordinator's comparison of the ``writes`` in the votes on its flights (VOTE-22).

    :ivar reported_s: the time of the latest event about each resource manager.
    """

    context: ReplicaContext
    reported_s: dict[str, float] = attrs.field(factory=dict)

    def on_vote(self, core: CoordinatorCore, peer: int, writes: Iterable[Writes]) -> None:
        """Compare a member's writes with those of the earlier votes, before its vote is counted."""
        if core.phase is not CoordinatorPhase.VOTING:
            return
        for each in writes:
            if each.index < len(core.flight.items):
                other, parameters = core.writes.setdefault((each.index, each.basis), (peer, each.parameters))
                if parameters != each.parameters and other != peer:
                    self._refuse(core, each.index, other, peer)

    def _refuse(self, core: CoordinatorCore, index: int, other: int, peer: int) -> None:
        rm, (first, second), now_s = _manager_at(core.flight, index), sorted((other, peer)), self.context.now_s
        reason = (
            f"apply() of resource manager {rm} would write different values on nodes {first} and {second}; {_CAUSES}"
        )
        core.note_refusal(peer, Refusal(index, reason))
        if now_s >= self.reported_s.get(rm, -math.inf) + EVENT_INTERVAL_S:
            self.reported_s[rm] = now_s
            self.context.notify(
                {"kind": "votes_differ", "node_id": 0, "reason": reason, "rm": rm, "members": (first, second)}
            )


def _manager_at(flight: Flight, index: int) -> str:
    for label in labels_of(flight):
        index -= label.count
        if index < 0:
            break
    return label.rm
