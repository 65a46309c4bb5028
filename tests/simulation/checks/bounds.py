"""Invariants 19 and 21: every queue stays within its limit, and equal logs produce equal application state."""

from collections import Counter
from collections.abc import Mapping

from tests.simulation.checks.steps import Check, StepHandler
from txvbcast.config import FLIGHTS_MAX
from txvbcast.core.base.effects import Send
from txvbcast.core.base.inputs import ReadRequested, Received, Submitted
from txvbcast.core.replication.follower import AHEAD_MAX
from txvbcast.core.transactions import queue_forwarding, rival_queues, slices
from txvbcast.core.transactions.instance_votes import external_of
from txvbcast.core.transactions.participant import LAGGING_FLIGHTS_MAX
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Forward, Order, Propose


class LimitCheck(Check):
    """A check that a replica's queues stay within their limits. It runs whenever a queue may have grown."""

    def input_handlers(self) -> Mapping[type, StepHandler]:
        return {
            Submitted: self._on_submitted,
            ReadRequested: self._on_read,
            Propose: self._on_propose,
            Order: self._on_order,
        }

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        """Check the limit on outstanding flights (batches of transactions) whenever the node proposes or forwards
        one.
        """
        return {Propose: self._on_proposed, Order: self._on_proposed, Forward: self._on_proposed}

    def _on_submitted(self, node: SimNode, event: Submitted) -> None:
        coordinator = node.driver.replica.coordinator
        waiting = list(coordinator.queues)
        gathered, gathered_bytes = (
            sum(each.tx_slice.count for each in waiting),
            sum(each.flight_bytes for each in waiting),
        )
        pending = Counter({"": len(list(coordinator.queue_forwarding))})  # each external manager has its own limit
        for each in waiting:
            pending[external_of(each.labels)] += each.tx_slice.count
        for flight in coordinator.in_progress.values():
            pending[flight.core.external] += flight.core.waiting_clients
        for _, batch in coordinator.forwarding.in_progress.values():
            pending[external_of(batch.labels)] += slices.count(batch.unanswered)
        _check(node, "clients' transactions", max(pending.values()), node.driver.config.limits.pending)
        if (gathered, gathered_bytes) != (coordinator.queues.count, coordinator.queues.size_bytes):
            raise Violation(f"the queue counters of node {node.node_id} do not match its queued transactions")

    def _on_read(self, node: SimNode, event: ReadRequested) -> None:
        reads = node.driver.replica.reads
        waiting = len(reads.gathering) + sum(len(batch.tickets) for batch in reads.batches.values())
        _check(node, "clients' reads", waiting, node.driver.config.limits.pending)

    def _on_propose(self, node: SimNode, event: Received) -> None:
        replica = node.driver.replica
        _check(node, "proposals", len(replica.participant.held), LAGGING_FLIGHTS_MAX + FLIGHTS_MAX * len(replica.peers))

    def _on_order(self, node: SimNode, event: Received) -> None:
        self._on_propose(node, event)
        ahead = node.driver.replica.follower.ahead
        _check(node, "orders ahead of the log", len(ahead), AHEAD_MAX)
        _check(node, "payloads in buffered orders", sum(order.proposal is not None for order in ahead.values()), 0)

    def _on_proposed(self, node: SimNode, effect: Send) -> None:
        coordinator = node.driver.replica.coordinator
        kinds = Counter((each.core.flight.mode.voted, each.core.external) for each in coordinator.in_progress.values())
        kinds.update(
            (batch.mode.voted, external_of(batch.labels)) for _, batch in coordinator.forwarding.in_progress.values()
        )
        _check(node, "outstanding flights", kinds.total(), FLIGHTS_MAX)
        _check(node, "outstanding flights", max(kinds.values(), default=0), node.driver.config.limits.flights)
        limit = queue_forwarding.FORWARDED_MAX + rival_queues.CANDIDATES_MAX  # the last forward may cross the limit
        _check(node, "transactions in the master's queues", coordinator.queue_forwarding.count, limit)


def _check(node: SimNode, what: str, length: int, limit: int) -> None:
    if length > limit:
        raise Violation(f"invariant 19: node {node.node_id} has {length} {what}, which exceeds the limit of {limit}")


class EqualSnapshots(SimObserver):
    """A final check that all nodes' resource managers applied the same transactions and have the same state."""

    def on_end(self) -> None:
        """Compare the applied transactions and register values of all nodes.

        :raises Violation: if two nodes differ.
        """
        one, *others = self.world.serving.values()
        for other in others:
            mine, theirs = one.recorder, other.recorder
            if mine.applied != theirs.applied or mine.registers != theirs.registers:
                raise Violation(
                    f"invariant 21: nodes {one.node_id} and {other.node_id} have the same log but different state"
                )
