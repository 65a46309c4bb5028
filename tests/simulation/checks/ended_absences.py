"""Invariant 55 for an absence that another node has ended: the member learns of that, or fails after its grace."""

from collections import Counter
from collections.abc import Mapping, Sequence
from math import inf
from typing import Final

import attrs
from msgspec import UNSET

from tests.simulation.checks.absences import grace_s
from tests.simulation.checks.facts import Observations
from tests.simulation.checks.steps import Check, StepHandler
from txvbcast.core.base.context import TICK
from txvbcast.core.base.effects import Effect, Send
from txvbcast.core.base.inputs import Input, PeerDown, PeerUp, Received, TimerFired
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.wire.messages import AbsenceOver, EndChanges, Message, Standing

#: A master may leave a due failure unrecorded for this many ticks, because a tick can unblock it after its monitor ran.
DUE_TICKS_MAX: Final = 1


@attrs.define
class _Ends:
    """The ends of absences that one process knows of, by member.

    :ivar seen_s: when it last sent or received one, by its own clock.
    :ivar sent: the latest one that it has sent, and when, in the cluster's time. It may forget the earlier ones.
    :ivar linked_s: since when it has had a link to the member, in the cluster's time.
    :ivar due_ticks: for how many of its ticks as master the member's failure has been due.
    """

    seen_s: dict[int, float] = attrs.field(factory=dict)
    sent: dict[int, tuple[AbsenceOver, float]] = attrs.field(factory=dict)
    linked_s: dict[int, float] = attrs.field(factory=dict)
    due_ticks: Counter[int] = attrs.field(factory=Counter)


class EndedAbsences(Check):
    """A check that a silent member fails once its grace is over, and that no member continues an ended absence."""

    def __init__(self, facts: Observations) -> None:
        super().__init__(facts)
        self._ends: dict[int, _Ends] = {}

    def input_handlers(self) -> Mapping[type, StepHandler]:
        return {AbsenceOver: self._on_over, PeerUp: self._on_peer_up, PeerDown: self._on_peer_down}

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {AbsenceOver: self._on_over_sent, EndChanges: self._on_end_changes_sent}

    def on_life(self, node: SimNode) -> None:
        self._ends[node.node_id] = _Ends()

    def _on_over(self, node: SimNode, event: Received) -> None:
        assert isinstance(event.message, AbsenceOver)
        self._ends[node.node_id].seen_s[event.message.member] = node.clock.seconds()

    def _on_over_sent(self, node: SimNode, effect: Send) -> None:
        over, ends = effect.message, self._ends[node.node_id]
        assert isinstance(over, AbsenceOver)
        ends.seen_s[over.member] = node.clock.seconds()
        ends.sent[over.member] = over, self.world.clock.seconds()

    def _on_end_changes_sent(self, node: SimNode, effect: Send) -> None:
        assert isinstance(effect.message, EndChanges)
        if effect.message.member is UNSET:
            self._ends[node.node_id].sent.pop(effect.to, None)

    def _on_peer_up(self, node: SimNode, event: PeerUp) -> None:
        self._ends[node.node_id].linked_s[event.peer] = self.world.clock.seconds()

    def _on_peer_down(self, node: SimNode, event: PeerDown) -> None:
        self._ends[node.node_id].linked_s.pop(event.peer, None)

    def on_delivery(self, sender: int, to: int, sent_s: float, message: Message, by_link: bool) -> None:
        """Require that an end has taken effect before any later message on the same link arrives."""
        ends = self._ends[sender]
        if not by_link or to not in ends.sent:
            return
        over, ended_s = ends.sent[to]
        if sent_s <= max(ended_s, ends.linked_s.get(to, inf)):
            return
        replica = self.world.nodes[to].driver.replica
        if replica.context.incarnation == over.incarnation and replica.changes.ended_by(over):
            raise Violation(
                f"invariant 55: node {to} continues an absence that node {sender} has ended, although their link "
                f"works: {over}"
            )

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        ends = self._ends[node.node_id]
        if type(event) is not TimerFired or event.key != TICK:
            return
        for member, seen_s in ends.seen_s.items():
            ends.due_ticks[member] = ends.due_ticks[member] + 1 if self._is_failure_due(node, member, seen_s) else 0
            if ends.due_ticks[member] > DUE_TICKS_MAX:
                raise Violation(
                    f"invariant 55: node {node.node_id} does not mark the silent node {member} as failed, "
                    f"{node.clock.seconds() - seen_s:.3f} s after the end of its absence"
                )

    def _is_failure_due(self, node: SimNode, member: int, seen_s: float) -> bool:
        replica, now_s = node.driver.replica, node.clock.seconds()
        term, standing = replica.term, replica.journal.table[member].standing
        if term is None or not term.opened or term.blocked_reason or replica.journal.open_standings:
            return False
        if member == node.node_id or standing is Standing.FAILED or not replica.liveness.is_silent(member, now_s):
            return False
        # Only a member that the log lists as inactive gets a grace.
        grace_until_s = seen_s + grace_s(self.world.config) if standing is Standing.INACTIVE else -inf
        return now_s > max(grace_until_s, replica.peers[member].core.deadline_s or -inf)
