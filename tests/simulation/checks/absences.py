"""Invariants 11 and 20: no member is marked failed or replaced as master because of an announced absence."""

from collections.abc import Mapping, Sequence
from math import inf

import attrs

from tests.simulation.checks.facts import Observations
from tests.simulation.checks.steps import Check, StepHandler
from txvbcast.config import ProtocolConfig
from txvbcast.core.base import epochs
from txvbcast.core.base.context import TICK
from txvbcast.core.base.effects import Apply, Effect, Install, Persist, Send
from txvbcast.core.base.inputs import (
    Input,
    LinkRecovered,
    LinkStalled,
    PeerDown,
    PeerUp,
    Received,
    SnapshotLoaded,
    TimerFired,
)
from txvbcast.core.node_states.liveness import RECURRING_TIMEOUTS, TICKS_PER_HEARTBEAT
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.wire.messages import (
    SELF,
    AbsenceOver,
    Claim,
    ClaimWhy,
    Entry,
    Inactive,
    Message,
    Normal,
    Resumed,
    Standing,
    StandingEntry,
)

#: The fault that simulates an ideal announced absence. It is the only kind that must never cause a failure report or an
#: election.
CALM_FAULT = "punctual"
#: The highest network delay and datagram loss rate at which the network cannot be blamed for a failure report or an
#: election.
CALM_DELAY_S = 0.005
CALM_LOSS = 0.02


def grace_s(config: ProtocolConfig) -> float:
    """Return the documented time that a member gets to return after another node has ended its absence."""
    return max(4.0, 3 * config.heartbeat.timeout_s)


@attrs.define
class Announcement:
    """The information that one node has received about a member's announced absence.

    :ivar by_proxy: whether the absence was announced only by another node, on the member's behalf.
    :ivar over: the (incarnation, change ID) of the last absence that has ended according to the log.
    :ivar grace_until_s: until when the member may stay silent, after another node has ended the absence.
    """

    key: tuple[int, int, int] = (0, 0, -1)
    by_proxy: bool = False
    deadline_s: float | None = None
    over: tuple[int, int] = (0, 0)
    grace_until_s: float = -inf


@attrs.define
class ObservedAnnouncements:
    """Records when a node last heard from each peer, and which absence announcements it has received.

    The record covers one incarnation of the node, and uses the node's local clock.

    :ivar awake_s: the time since which the node has run without a pause that restarts its timers.
    :ivar resumed_s: when its latest pause ended.
    :ivar linked: the peers to which the node has a link.
    :ivar stalled: the peers whose link has stalled and not recovered.
    :ivar worked_s: when the link to each peer last stopped working.
    """

    awake_s: float
    tick_s: float
    resumed_s: float = -inf
    heard_s: dict[int, float] = attrs.field(factory=dict)
    linked: set[int] = attrs.field(factory=set)
    stalled: set[int] = attrs.field(factory=set)
    worked_s: dict[int, float] = attrs.field(factory=dict)
    announcements: dict[int, Announcement] = attrs.field(factory=dict)

    def leave_out(self, stop_s: float, now_s: float) -> None:
        """Leave a stop that began after the latest tick out of the peers' silence, or restart a silence that is new."""
        self.heard_s.update({peer: now_s for peer, at_s in self.heard_s.items() if at_s > self.resumed_s})
        self.awake_s += stop_s
        for times in (self.heard_s, self.worked_s):
            times.update({peer: at_s + stop_s for peer, at_s in times.items() if at_s <= self.tick_s})

    def announcement(self, member: int) -> Announcement:
        """Return the record of ``member``'s announced absence, creating an empty one if necessary."""
        return self.announcements.setdefault(member, Announcement())


class AbsenceCheck(Check):
    """A check that a master marks a member as failed only after a real timeout, and never during an announced
    absence.
    """

    def __init__(self, facts: Observations) -> None:
        super().__init__(facts)
        self._observed: dict[int, ObservedAnnouncements] = {}
        self._calm: bool | None = None
        self._term_s: float | None = None

    def input_handlers(self) -> Mapping[type, StepHandler]:
        return {
            TimerFired: self._on_timer,
            PeerUp: self._on_peer_up,
            PeerDown: self._on_link_fault,
            LinkStalled: self._on_link_fault,
            LinkRecovered: lambda node, event: self._observed[node.node_id].stalled.discard(event.peer),
            Inactive: self._on_inactive,
            Resumed: self._on_returned,
            Normal: self._on_returned,
            AbsenceOver: self._on_over,
            SnapshotLoaded: self._on_snapshot,
        }

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {
            Apply: self._on_apply,
            Install: self._on_snapshot,
            Persist: self._on_persist,
            Claim: self._on_claim,
            Inactive: self._on_inactive_sent,
            AbsenceOver: self._on_over_sent,
        }

    def on_life(self, node: SimNode) -> None:
        """Reset the record of received messages and announcements when a node starts."""
        now_s = node.clock.seconds()
        self._observed[node.node_id] = ObservedAnnouncements(now_s, now_s)

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        """Count an omitted tick once the node has run after it was due, without a pause in between."""
        observed, heartbeat = self._observed[node.node_id], self.world.config.heartbeat
        tick_s = heartbeat.interval_s / TICKS_PER_HEARTBEAT
        if 0 <= node.clock.seconds() - (observed.tick_s + tick_s) <= heartbeat.timeout_s / 2:
            observed.tick_s += tick_s

    def on_delivery(self, sender: int, to: int, sent_s: float, message: Message, by_link: bool) -> None:
        """Record any message as proof that its sender is alive."""
        self._observed[to].heard_s[sender] = self.world.nodes[to].clock.seconds()

    def on_fault(self, what: str) -> None:
        """Track whether every fault injected so far was an announced absence that ended on time.

        In such a run, no member may be marked as failed.
        """
        kind = what.split(" ", 1)[0]
        if kind != "peace":
            self._calm = self._calm is not False and kind == CALM_FAULT

    # --- received announcements ------------------------------------------------------------------

    def _on_timer(self, node: SimNode, event: TimerFired) -> None:
        if event.key != TICK:
            return
        observed, heartbeat = self._observed[node.node_id], self.world.config.heartbeat
        now_s = node.clock.seconds()
        if now_s - observed.tick_s > (heartbeat.interval_s + heartbeat.timeout_s) / 2:
            stop_s, ran_s = now_s - observed.tick_s, observed.tick_s - observed.resumed_s
            if ran_s > RECURRING_TIMEOUTS * heartbeat.timeout_s:
                observed.awake_s = now_s
            else:  # a recurring stop counts for less than two heartbeat intervals
                observed.leave_out(max(0.0, stop_s - 2 * heartbeat.interval_s), now_s)
            observed.resumed_s = now_s
        observed.tick_s = now_s

    def _on_peer_up(self, node: SimNode, event: PeerUp) -> None:
        self._observed[node.node_id].heard_s[event.peer] = node.clock.seconds()
        self._observed[node.node_id].linked.add(event.peer)

    def _on_link_fault(self, node: SimNode, event: PeerDown | LinkStalled) -> None:
        observed = self._observed[node.node_id]
        if event.peer in observed.linked - observed.stalled:
            observed.worked_s[event.peer] = node.clock.seconds()
        if isinstance(event, PeerDown):
            observed.linked.discard(event.peer)
        else:
            observed.stalled.add(event.peer)

    def _deadline_s(self, node: SimNode, expected_ms: int) -> float:
        config = self.world.config
        allowed_s = expected_ms / 1000 * config.inactivity.margin + config.heartbeat.timeout_s
        return node.clock.seconds() + allowed_s

    def _on_inactive(self, node: SimNode, event: Received) -> None:
        assert isinstance(event.message, Inactive)
        by_proxy, members = event.message.member != event.peer, self.facts.views[node.node_id].members.standings
        if by_proxy and event.peer not in members and event.peer not in self._observed[node.node_id].linked:
            return  # a node ignores the late datagrams of a removed member
        self._record_announcement(node, event.message, by_proxy)

    def _on_inactive_sent(self, node: SimNode, effect: Send) -> None:
        """Record an absence that the sending node announces on behalf of another member."""
        assert isinstance(effect.message, Inactive)
        if effect.message.member != node.node_id:
            self._record_announcement(node, effect.message, by_proxy=True)

    def _record_announcement(self, node: SimNode, message: Inactive, by_proxy: bool) -> None:
        known = self._observed[node.node_id].announcement(message.member)
        key = (message.incarnation, message.change_id, message.revision)
        if key >= known.key:
            known.grace_until_s = -inf
        if key > known.key and key[:2] > known.over:
            known.key, known.deadline_s = key, self._deadline_s(node, message.expected_ms)
            known.by_proxy = by_proxy

    def _on_returned(self, node: SimNode, event: Received) -> None:
        message = event.message
        assert isinstance(message, (Resumed, Normal))
        known = self._observed[node.node_id].announcement(message.member)
        if (message.incarnation, message.change_id) >= known.key[:2]:
            known.deadline_s = None

    def _on_over(self, node: SimNode, event: Received) -> None:
        assert isinstance(event.message, AbsenceOver)
        self._record_over(node, event.message)

    def _on_over_sent(self, node: SimNode, effect: Send) -> None:
        assert isinstance(effect.message, AbsenceOver)
        self._record_over(node, effect.message)

    def _record_over(self, node: SimNode, message: AbsenceOver) -> None:
        """Record the end of an absence that was announced only by another node, on the member's behalf."""
        known = self._observed[node.node_id].announcement(message.member)
        if known.by_proxy and known.key[:2] == (message.incarnation, message.change_id):
            if known.deadline_s is not None:
                known.grace_until_s = min(known.deadline_s, node.clock.seconds() + grace_s(self.world.config))
            known.deadline_s = None

    def _on_apply(self, node: SimNode, apply: Apply) -> None:
        entry = apply.entry
        if entry.standing is not None:
            self._record_standing(node, entry.standing)
        for row in entry.members.rows if entry.members else ():
            self._record_standing(
                node, StandingEntry(row.node_id, row.standing, row.voter, row.incarnation, row.change_id)
            )

    def _on_snapshot(self, node: SimNode, event: SnapshotLoaded | Install) -> None:
        """Update the records of announced absences from the membership table in a loaded or installed snapshot."""
        for member in node.driver.replica.journal.dispatched_table.members:
            if member.since:
                self._record_standing(node, member.entry)

    def _record_standing(self, node: SimNode, entry: StandingEntry) -> None:
        """Update the record of a member's announced absence from a log entry that changes the member's status."""
        known = self._observed[node.node_id].announcement(entry.node_id)
        key = (entry.incarnation, entry.change_id)
        if entry.standing in (Standing.NORMAL, Standing.CATCHING_UP):
            known.over = max(known.over, key)
        if key < known.key[:2]:
            return
        if entry.standing is not Standing.INACTIVE:
            known.deadline_s, known.grace_until_s = None, -inf
        elif key > known.key[:2]:  # the announcement itself never arrived
            known.key, known.grace_until_s = (*key, -1), -inf
            known.by_proxy = entry.source != SELF
            known.deadline_s = self._deadline_s(node, entry.expected_ms)

    # --- failure reports -------------------------------------------------------------------------------

    def _on_persist(self, node: SimNode, persist: Persist) -> None:
        epoch = self.facts.views[node.node_id].log_epoch
        if persist.promised_epoch is None and epochs.master_of(epoch) == node.node_id:
            for entry in persist.entries:
                if entry.standing is not None and entry.standing.standing is Standing.FAILED:
                    self._check_failed(node, entry, entry.standing)

    def _check_failed(self, node: SimNode, entry: Entry, standing: StandingEntry) -> None:
        before = self.facts.views[node.node_id].members.standings[standing.node_id]
        if before is Standing.FAILED:
            return  # only the voter flag changes
        observed, now_s = self._observed[node.node_id], node.clock.seconds()
        deadline_s = observed.announcement(standing.node_id).deadline_s
        if deadline_s is not None and now_s < deadline_s:
            raise Violation(
                f"invariant 11: node {standing.node_id} was marked as failed {deadline_s - now_s:.3f} s before its "
                f"announced absence expired: {entry}"
            )
        grace_left_s = observed.announcement(standing.node_id).grace_until_s - now_s
        if before is Standing.INACTIVE and grace_left_s > 0:
            raise Violation(
                f"invariant 11: node {standing.node_id} was marked as failed although it had {grace_left_s:.3f} s left "
                f"to return from an absence that another node had ended: {entry}"
            )
        heard_s = observed.heard_s.get(standing.node_id, 0.0)
        loses_vote = standing.node_id in self.facts.views[node.node_id].members.voters and not standing.voter
        if standing.node_id not in observed.linked - observed.stalled and not loses_vote:
            heard_s = min(heard_s, observed.worked_s.get(standing.node_id, 0.0))
        since_s = max(observed.awake_s, heard_s)
        if now_s - since_s <= self.world.config.heartbeat.timeout_s:
            raise Violation(
                f"invariant 11: node {node.node_id} marked node {standing.node_id} as failed after only "
                f"{now_s - since_s:.3f} s of silence, before the heartbeat timeout expired: {entry}"
            )
        if self._is_calm():
            raise Violation(
                f"invariant 11: node {standing.node_id} was marked as failed, although the only faults were announced "
                f"absences that ended on time: {entry}"
            )

    def _on_claim(self, node: SimNode, effect: Send) -> None:
        assert isinstance(effect.message, Claim)
        if effect.message.why is ClaimWhy.SILENCE and self._has_settled() and self._is_calm():
            raise Violation(
                f"invariant 20: node {node.node_id} timed out the master and started an election for epoch "
                f"{epochs.text(effect.message.epoch)}, although the only faults were announced absences that ended on "
                "time"
            )

    def _has_settled(self) -> bool:
        if self._term_s is None and self.facts.terms:
            self._term_s = self.world.clock.seconds()
        timeout_s = 2 * self.world.config.heartbeat.timeout_s
        return self._term_s is not None and self.world.clock.seconds() > self._term_s + timeout_s

    def _is_calm(self) -> bool:
        conditions = self.world.network.conditions
        disturbed = conditions.delay_max_s > CALM_DELAY_S or conditions.datagram_loss > CALM_LOSS
        return self._calm is True and not disturbed and not conditions.link_break
