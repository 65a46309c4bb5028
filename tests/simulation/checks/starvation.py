"""Invariant 49 in every run: the conditions under which a master may leave for lack of CPU."""

from collections.abc import Mapping
from math import inf

from tests.simulation.checks.facts import Observations
from tests.simulation.checks.steps import Check, StepHandler
from txvbcast.core.base import epochs
from txvbcast.core.base.effects import Notify
from txvbcast.core.base.inputs import Received
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.wire.messages import Handoff, HandoverWhy, Role, Standing

#: The probation of a starved master's successor, which doubles with each further such handover, and its limit.
PROBATION_S_FIRST, PROBATION_S_MAX = 15.0, 600.0


class StarvationCheck(Check):
    """Rejects such a handover by an operator's choice, during a probation, or while a voter is away.

    It does not trust the conditions in HANDOFF. It also checks that a successor can lead, and a chosen one stays.
    """

    def __init__(self, facts: Observations) -> None:
        super().__init__(facts)
        # The time and the probation of each epoch that an operator or a starved master has handed over.
        self._offered: dict[int, tuple[float, float]] = {}
        self._accepted: dict[int, tuple[float, float]] = {}

    def input_handlers(self) -> Mapping[type, StepHandler]:
        return {Handoff: self._on_handoff}

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {Notify: self._on_event}

    def _on_handoff(self, node: SimNode, event: Received) -> None:
        assert isinstance(event.message, Handoff)
        if event.message.epoch in self._offered and not event.message.sticky:
            raise Violation(f"invariant 49: node {node.node_id} was chosen to stay, but its HANDOFF lets it hand back")
        if event.message.epoch == node.driver.view.promised and event.message.epoch in self._offered:
            self._accepted[event.message.epoch] = self._offered[event.message.epoch]

    def _on_event(self, node: SimNode, effect: Notify) -> None:
        view, term, event = node.driver.view, node.driver.replica.term, effect.event
        if event["kind"] != "mastership" or event.get("role") != "handing_over" or term is None or term.plan is None:
            return
        now_s = self.world.clock.seconds()
        members = self.facts.views[node.node_id].members
        # A log of feature level 1 lists no members, and has no roles.
        if (term.plan.to in self.world.witnesses and members.are_named) or term.plan.to not in members.voters:
            raise Violation(f"invariant 49: node {node.node_id} hands over to node {term.plan.to}, which cannot lead")
        if term.plan.why is HandoverWhy.HANDBACK and term.epoch in self._accepted:
            raise Violation(f"invariant 49: node {node.node_id} hands back, although it was chosen to stay")
        if term.plan.why is HandoverWhy.OPERATOR:
            self._offered[view.promised] = now_s, inf
        if term.plan.why is not HandoverWhy.STARVED:
            return
        chosen_s, probation_s = self._accepted.get(term.epoch, (now_s, 0.0))
        self._offered[view.promised] = now_s, min(2 * probation_s or PROBATION_S_FIRST, PROBATION_S_MAX)
        leaves = f"invariant 49: node {node.node_id} hands over for lack of CPU"
        if now_s < chosen_s + probation_s:
            epoch = epochs.text(term.epoch)
            raise Violation(f"{leaves}, although it was chosen for epoch {epoch} only {now_s - chosen_s:.1f} s ago")
        for member in (view.table[node_id] for node_id in view.member_ids):
            if member.standing is not Standing.NORMAL and member.role is not Role.LEARNER:
                raise Violation(f"{leaves}, although node {member.node_id} is {member.standing.value}")
