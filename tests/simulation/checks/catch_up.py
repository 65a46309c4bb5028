"""Invariants 37 and 39: a member becomes normal only when it is current, and needs one snapshot to get there."""

from collections.abc import Sequence

from tests.simulation.checks.verdict import Exemption
from tests.simulation.machines.allowances import Allowances, log_bytes
from tests.simulation.machines.impairments import Machines
from txvbcast.core.base import epochs
from txvbcast.core.base.effects import Effect, Persist, ReceiveSnapshotChunk
from txvbcast.core.base.inputs import Input
from txvbcast.core.queue.fetch_sources import SOURCE_PAUSE_S
from txvbcast.core.replication.compaction import SERVED_TIMES
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import last_seq
from txvbcast.wire.messages import Entry, Message, SnapshotChunk, Standing

#: The faults that a transfer must survive: a handover, and a pause of its receiver for 10 s or its source for 2 s.
INTERRUPTED = "interrupted"
#: A link that delays a chunk for this many heartbeat timeouts is congested.
CONGESTED_TIMEOUTS = 10


class NormalIsCurrent(SimObserver):
    """A check that a member which is marked normal lags by no more than the time that one request may take.

    The next absence may be confirmed at once, and each commit then waits for that member. An interval without commits
    counts as one heartbeat timeout at most, because it adds nothing to a backlog.
    """

    def __init__(self, allowances: Allowances) -> None:
        self._allowances = allowances
        self._committed_s: list[float] = [0.0]  # by seq
        self._latest_s = 0.0

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        while entry.seq >= len(self._committed_s):
            now_s, timeout_s = self.world.clock.seconds(), self.world.config.heartbeat.timeout_s
            self._committed_s.append(self._committed_s[-1] + min(now_s - self._latest_s, timeout_s))
            self._latest_s = now_s

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        for effect in effects:
            for entry in effect.entries if type(effect) is Persist else ():
                is_normal = entry.standing and entry.standing.standing is Standing.NORMAL
                if entry.standing and is_normal and epochs.master_of(entry.epoch) == node.node_id:
                    self._check(node, entry.standing.node_id)

    def _check(self, master: SimNode, member: int) -> None:
        replica = master.driver.replica
        if replica.term is None or master.driver.view.dispatched_table[member].standing is Standing.NORMAL:
            return
        if self.world.applied and self.world.applied[-1].epoch > replica.term.epoch:
            return  # this master was deposed in a pause, so its entry cannot commit
        missing = self._committed_s[self.world.nodes[member].driver.replica.journal.tail + 1 :]
        allowed_s = self._allowances.request_s((master.node_id, member))
        if missing and missing[-1] - missing[0] > allowed_s:
            raise Violation(
                f"invariant 37: node {member} was marked normal while it was {missing[-1] - missing[0]:.1f} s and "
                f"{len(missing)} entries behind, but its machine explains only {allowed_s:.1f} s"
            )


class OneSnapshot(SimObserver):
    """A check that a member starts on a second snapshot only after a fault, or beyond the retained log."""

    def __init__(self, machines: Machines, allowances: Allowances) -> None:
        self._machines = machines
        self._allowances = allowances
        self._received: dict[int, SnapshotChunk] = {}
        self._times_s: dict[int, tuple[float, float]] = {}  # of the first and the latest chunk
        self._calm_s = 0.0
        self._offers_s: dict[tuple[int, str], tuple[float, float]] = {}  # when a first chunk was sent, and arrived

    def on_delivery(self, sender: int, to: int, sent_s: float, message: Message, by_link: bool) -> None:
        if type(message) is SnapshotChunk and not message.offset:
            self._offers_s.setdefault((to, message.name), (sent_s, self.world.clock.seconds()))

    def _was_replaced_in_transit(self, node_id: int, earlier: str, later: str) -> bool:
        """Return whether the source sent a later snapshot while a congested link held up the earlier one."""
        (sent_s, arrived_s), (replaced_s, _) = self._offers_s[node_id, earlier], self._offers_s[node_id, later]
        return max(replaced_s, sent_s + CONGESTED_TIMEOUTS * self.world.config.heartbeat.timeout_s) <= arrived_s

    def on_fault(self, what: str) -> None:
        if what.startswith(INTERRUPTED):
            return
        self._received.clear()
        self._calm_s = self.world.clock.seconds() + self.world.config.heartbeat.timeout_s

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        if node.node_id in self._received and self._may_start_over(node):
            del self._received[node.node_id]
        for effect in effects:
            if type(effect) is ReceiveSnapshotChunk and node.node_id not in self.world.witnesses:
                self._check(node.node_id, effect.chunk)

    def _may_start_over(self, node: SimNode) -> bool:
        """Return whether a node has caught up, or a failover takes precedence over its transfer."""
        replica, chunk = node.driver.replica, self._received[node.node_id]
        is_candidate = replica.mastership.core.candidacy is not None or epochs.master_of(chunk.epoch) == node.node_id
        if is_candidate and len(self.world.present.keys() - self.world.witnesses) <= 2:
            return True  # no other member could replace the master
        source = int(chunk.name.partition(":")[0])
        began_s, latest_s = self._times_s[node.node_id]
        sources = replica.follower.sources
        is_short = latest_s - began_s < SOURCE_PAUSE_S and source == sources.latest and sources.was_master
        return replica.journal.tail >= last_seq(self.world.applied) or (is_short and self.world.nodes[source].frozen)

    def _can_transfer(self, ignores_scarcity: bool) -> bool:
        """Return whether the faults leave a member no reason to give up its source."""
        faults = self._machines.faults.values()
        is_working = all(each.links == "working" and not each.disk_hangs for each in faults)
        is_prompt = self._allowances.is_steady() or (ignores_scarcity and not any(each.slowness_s for each in faults))
        return is_working and is_prompt and not self._machines.cut_nodes()

    def _check(self, node_id: int, chunk: SnapshotChunk) -> None:
        world, before = self.world, self._received.pop(node_id, None)
        now_s = world.clock.seconds()
        self._times_s[node_id] = self._times_s[node_id][0] if before and before.name == chunk.name else now_s, now_s
        if chunk.offset and now_s >= self._calm_s:
            self._received[node_id] = chunk
        if before is None or before.name == chunk.name:
            return
        is_same_source = before.name.partition(":")[0] == chunk.name.partition(":")[0]
        is_restarted = is_same_source and before.offset + len(before.data) < before.size
        grown_bytes = log_bytes(world, before.seq)
        is_retained = grown_bytes < (SERVED_TIMES - 1) * world.config.queue.max_bytes
        is_skipped = not (is_retained and self._can_transfer(is_restarted))
        if not is_skipped and is_restarted and self._was_replaced_in_transit(node_id, before.name, chunk.name):
            world.exemptions[Exemption.QUEUED_SNAPSHOT.value] += 1
            is_skipped = True
        world.count_check("second snapshot", is_skipped)
        if not is_skipped:
            raise Violation(
                f"invariant 39: node {node_id} had {before.offset + len(before.data)} of {before.size} bytes of "
                f"snapshot {before.name}, and started over with {chunk.name}, but no fault explains it and the log "
                f"has grown by only {grown_bytes} bytes; {self._machines.describe()}"
            )
