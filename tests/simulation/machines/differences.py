"""Invariant 59: a database that is known to differ gives no answers, and no other database is doubted."""

from collections import Counter
from collections.abc import Sequence
from typing import Final

from tests.simulation.machines.databases import Ledger, is_known_to_differ
from txvbcast.core.base.effects import Effect
from txvbcast.core.base.inputs import Input, Received, Submitted
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Heartbeat, HeartbeatReply

#: An outvoted node must stop within this many heartbeats or replies. It needs one, but ignores those that are outdated.
MESSAGES_TO_STOP: Final = 20


class Differences(SimObserver):
    """Checks how nodes react to what they know of their :class:`Ledger`, which checks its votes itself.

    :param may_differ: whether the run gives a database wrong rows.
    """

    def __init__(self, may_differ: bool) -> None:
        self._may_differ = may_differ
        self._outvoted_for: Counter[int] = Counter()  # the heartbeats and replies since a node has known it

    def on_life(self, node: SimNode) -> None:
        self._outvoted_for.pop(node.node_id, None)

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        if type(event) is Submitted:
            is_unvoted = not event.mode.voted and any(label.rm == Ledger.name for label in event.labels)
            if is_unvoted and is_known_to_differ(node):
                raise Violation(f"invariant 59: node {node.node_id} submits without a vote, but its database differs")
        elif type(event) is Received and type(event.message) in (Heartbeat, HeartbeatReply):
            self._check_stop(node)
            if not self._may_differ and (doubt := node.driver.database_guard.source_health.doubt(Ledger.name)):
                raise Violation(f"invariant 59: no database has wrong rows, but node {node.node_id} says that {doubt}")

    def _check_stop(self, node: SimNode) -> None:
        results = node.driver.view.database_results
        found = results.differences(results.own).get(Ledger.name)
        is_outvoted = found and node.node_id in (found.outvoted or ()) and found.majority != results.own[Ledger.name]
        if not (found and is_outvoted and found.seq == results.own[Ledger.name].seq):
            self._outvoted_for.pop(node.node_id, None)
            return
        self._outvoted_for[node.node_id] += 1
        if self._outvoted_for[node.node_id] > MESSAGES_TO_STOP:
            raise Violation(f"invariant 59: node {node.node_id} keeps running, but was outvoted at seq {found.seq}")
