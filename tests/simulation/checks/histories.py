"""Invariant 23: nodes whose logs have diverged never connect to each other, and never both keep serving clients.

These checks also hold when disks silently lose committed entries, which breaks most other invariants.
"""

from collections import defaultdict
from collections.abc import Sequence
from itertools import combinations

from txvbcast.core.base.effects import Effect, Notify
from txvbcast.core.base.inputs import Input, PeerUp
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import INT64_MAX, Entry, Flight

#: Two nodes that can reach each other must detect that their logs have diverged within this many heartbeat timeouts.
NOTICE_TIMEOUTS = 3


class SingleHistory(SimObserver):
    """A check that compares the transactions that the nodes' resource managers have applied."""

    def __init__(self) -> None:
        self._histories_before: defaultdict[tuple[int, int, Flight], set[int]] = defaultdict(set)
        self._committed_in_hello: dict[tuple[SimNode, SimNode], int] = {}
        self._differ_since_s: dict[tuple[SimNode, SimNode], float] = {}

    def on_world(self, world: Cluster) -> None:
        """Begin to compare the nodes periodically."""
        super().on_world(world)
        self._compare()

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        """Check that this node and the master had applied the same transactions before ``entry``."""
        if entry.flight is None or node.node_id not in self.world.serving:
            return
        history, known = (
            hash(tuple(node.recorder.applied)),
            self._histories_before[entry.seq, entry.epoch, entry.flight],
        )
        if node.driver.replica.term is not None:
            known.add(history)
        elif known and history not in known:
            raise Violation(
                f"invariant 23: node {node.node_id} applied {entry}, although its earlier entries have diverged from "
                "the master's log"
            )

    def on_history_lost(self) -> None:
        self._histories_before.clear()

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        """When two nodes connect, check that their logs had not diverged at the time of the handshake."""
        if type(event) is not PeerUp or not event.identity.log:
            return
        peer = self.world.nodes[event.peer]
        if peer.start_number != event.identity.start or not {node.node_id, peer.node_id} <= self.world.serving.keys():
            return
        self._committed_in_hello[peer, node] = event.identity.log.committed
        seq = min(event.identity.log.committed, self._committed_in_hello.get((node, peer), 0))
        # After a snapshot, a node no longer has the hashes of all earlier entries to compare.
        journals = (node.driver.replica.journal, peer.driver.replica.journal)
        is_skipped = any(journal.marks or journal.snapshot_seq for journal in journals)
        self.world.count_check("diverged link", is_skipped)
        if not is_skipped and _differ(node, peer, seq):
            raise Violation(
                f"invariant 23: nodes {node.node_id} and {peer.node_id} connected although their logs have diverged"
            )

    def _compare(self) -> None:
        world = self.world
        now_s, timeout_s = world.clock.seconds(), world.config.heartbeat.timeout_s
        world.clock.post(timeout_s / 2, self._compare)
        ready = [node for node in world.serving.values() if _serves_clients(node)]
        pairs = (pair for pair in combinations(ready, 2) if self._in_contact(*pair) and _differ(*pair))
        self._differ_since_s = {pair: self._differ_since_s.get(pair, now_s) for pair in pairs}
        for (one, other), since_s in self._differ_since_s.items():
            if now_s - since_s > NOTICE_TIMEOUTS * timeout_s:
                raise Violation(
                    f"invariant 23: nodes {one.node_id} and {other.node_id} both kept serving clients although their "
                    "logs have diverged"
                )

    def _in_contact(self, one: SimNode, other: SimNode) -> bool:
        return self.world.network.cut.isdisjoint({(one.node_id, other.node_id), (other.node_id, one.node_id)})


class NoFalseAlarm(SimObserver):
    """A check that no node reports diverged logs unless committed entries were lost."""

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        for effect in effects:
            if type(effect) is not Notify or effect.event["kind"] != "log_diverged":
                continue
            self.world.count_check("divergence report", bool(self.world.given_up))
            if not self.world.given_up:
                raise Violation(
                    f"invariant 23: node {node.node_id} reported diverged logs although no committed entry was lost: "
                    f"{effect.event['reason']}"
                )


def _serves_clients(node: SimNode) -> bool:
    replica = node.driver.replica
    return node.able and replica.has_quorum and replica.own.is_normal


def _differ(one: SimNode, other: SimNode, upto: int = INT64_MAX) -> bool:
    """Return whether two nodes have applied different transactions, up to the highest seq that both have applied."""
    seq = min(one.driver.applied, other.driver.applied, upto)
    first, second = ([each for each in node.recorder.applied if each[0] <= seq] for node in (one, other))
    return first != second
