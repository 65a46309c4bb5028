"""Invariant 55: a node does the work that is due, and does not depend on a later event to do it.

In a random run, the next fault or request soon repairs such a stall, so its clients rarely notice.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence

from tests.simulation.checks.facts import Observations
from tests.simulation.checks.steps import Check, StepHandler
from txvbcast.core.base import epochs
from txvbcast.core.base.apply_progress import FETCH_BYTES_MAX
from txvbcast.core.base.context import TICK
from txvbcast.core.base.effects import Effect, Persist, Send, SendDatagram
from txvbcast.core.base.inputs import Arriving, Input, Received, TimerFired
from txvbcast.core.node_states.liveness import TICKS_PER_HEARTBEAT
from txvbcast.core.queue.transit import TRANSIT_TIMEOUTS_MAX
from txvbcast.core.replication.follower import RETRY_S
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.wire.messages import (
    Entries,
    Fetch,
    FetchSnapshot,
    FlightId,
    Heartbeat,
    HeartbeatReply,
    Order,
    Propose,
    Refuse,
    Resumed,
    Standing,
)

#: A member may reply to this many heartbeats that list it as failed without asking to return. Some may be duplicates.
FAILED_HEARTBEATS_MAX = 4
#: A follower may wait for a missing entry for this many heartbeat timeouts beyond the entry's usual transit time.
FETCH_TIMEOUTS = 2


class Duties(Check):
    """A check that a master orders ready flights and steps down when it is superseded, and that a member catches up."""

    def __init__(self, facts: Observations) -> None:
        super().__init__(facts)
        self._failed_beats: dict[int, set[int]] = {}  # by node, the heartbeats since its last RESUMED
        self._idle_ticks: Counter[int] = Counter()  # by node, since it last requested or received its next entry
        self._tails: dict[int, int] = {}
        self._written: dict[int, set[FlightId]] = defaultdict(set)  # by node, since its log was last truncated

    def input_handlers(self) -> Mapping[type, StepHandler]:
        return {
            Refuse: self._on_refuse,
            TimerFired: self._on_timer,
            Order: self._on_delivered,
            Propose: self._on_delivered,
            Entries: self._restart_wait,
            Arriving: self._restart_wait,
        }

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {
            Persist: self._on_persist,
            Resumed: self._on_resumed,
            Fetch: self._restart_wait,
            FetchSnapshot: self._restart_wait,
        }

    def on_life(self, node: SimNode) -> None:
        self._failed_beats.pop(node.node_id, None)
        self._idle_ticks.pop(node.node_id, None)

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        replica = node.driver.replica
        if replica.participant.held and replica.term is not None:
            self._check_ordered(node)
        if type(event) is Received and type(event.message) is Heartbeat:
            self._check_return(node, event.message, effects)

    def _on_persist(self, node: SimNode, persist: Persist) -> None:
        written = self._written[node.node_id]
        if persist.truncate_from is not None:
            written.clear()
        written.update(entry.flight.id for entry in persist.entries if entry.flight is not None)

    def _check_ordered(self, node: SimNode) -> None:
        replica = node.driver.replica
        term, journal = replica.term, replica.journal
        if term is None or term.blocked_reason or journal.table is not journal.dispatched_table:
            return  # a flight may be waiting for an entry about its proposer to commit
        for fid, held in replica.participant.held.items():
            flight = held.core.flight
            is_ordered = fid in self._written[node.node_id] or journal.where(fid) is not None
            if is_ordered or (flight.mode.voted and fid not in term.decisions):
                continue
            if not journal.finished(fid) and not journal.is_fenced(flight, journal.table):
                raise Violation(f"invariant 55: node {node.node_id} is free to order, but holds the ready flight {fid}")

    def _on_refuse(self, node: SimNode, event: Received) -> None:
        refuse, term = event.message, node.driver.replica.term
        assert isinstance(refuse, Refuse)
        if term is None or not refuse.epoch == term.epoch < refuse.promised:
            return
        is_trusted = all(owner != event.peer for owner, _ in self.world.lost_disks)
        self.world.count_check("later promise", not is_trusted)
        if is_trusted and event.peer in self.facts.views[node.node_id].members.standings:
            raise Violation(
                f"invariant 55: node {node.node_id} stays master of epoch {epochs.text(term.epoch)}, although node "
                f"{event.peer} has reported its promise for epoch {epochs.text(refuse.promised)}"
            )

    def _on_resumed(self, node: SimNode, effect: Send) -> None:
        self._failed_beats.pop(node.node_id, None)

    def _check_return(self, node: SimNode, heartbeat: Heartbeat, effects: Sequence[Effect]) -> None:
        replica = node.driver.replica
        if heartbeat.standing is not Standing.FAILED or replica.changes.in_progress:
            self._failed_beats.pop(node.node_id, None)
            return
        sent = (each.message for each in effects if isinstance(each, Send | SendDatagram))
        if replica.disks.is_self_registered and any(type(each) is HeartbeatReply and each.log_epoch for each in sent):
            beats = self._failed_beats.setdefault(node.node_id, set())
            beats.add(heartbeat.beat)
            if len(beats) > FAILED_HEARTBEATS_MAX:
                raise Violation(
                    f"invariant 55: node {node.node_id} has replied to {len(beats)} heartbeats that list it as failed, "
                    "but does not ask to return"
                )

    def _restart_wait(self, node: SimNode, cause: object) -> None:
        self._idle_ticks[node.node_id] = 0

    def _on_delivered(self, node: SimNode, event: Received) -> None:
        """Restart the wait if the missing entry may be queued after this message, on the same link."""
        if self._idle_ticks[node.node_id]:
            replica = node.driver.replica
            order = replica.follower.ahead.get(replica.journal.tail + 1)
            if order is None or order.flight is None:
                is_queued = isinstance(event.message, Order) and event.message.seq <= replica.journal.tail + 1
            else:
                is_queued = isinstance(event.message, Propose) and event.peer == order.flight.origin
            if is_queued:
                self._restart_wait(node, event)

    def _on_timer(self, node: SimNode, event: TimerFired) -> None:
        """Count the ticks in which a follower lacks an entry, has room for it, and does not ask for it."""
        if event.key != TICK:
            return
        replica, heartbeat = node.driver.replica, node.driver.config.heartbeat
        journal, follower = replica.journal, replica.follower
        has_full_backlog = node.driver.backlog.size_bytes > min(journal.progress.bytes_max, FETCH_BYTES_MAX)
        is_busy = journal.writing or has_full_backlog or (follower.transfer is not None and follower.transfer.name)
        # After an unusable snapshot, a node deliberately waits before it asks the same source again.
        pause_s = follower.transfer.asked_s - replica.context.now_s if follower.transfer else 0.0
        is_busy = is_busy or 0 < pause_s <= RETRY_S
        is_behind = replica.term is None and follower.adopted and follower.ordered > journal.tail
        if is_busy or not is_behind or follower.master == node.node_id or journal.tail != self._tails.get(node.node_id):
            self._tails[node.node_id], self._idle_ticks[node.node_id] = journal.tail, 0
            return
        self._idle_ticks[node.node_id] += 1
        waited_s = self._idle_ticks[node.node_id] * heartbeat.interval_s / TICKS_PER_HEARTBEAT
        transit_s = min(follower.transit.timeout_s, TRANSIT_TIMEOUTS_MAX * heartbeat.timeout_s)
        if waited_s > transit_s + FETCH_TIMEOUTS * heartbeat.timeout_s:
            raise Violation(
                f"invariant 55: node {node.node_id} has lacked entry {journal.tail + 1} for {waited_s:.1f} s, but does "
                "not ask for it"
            )
