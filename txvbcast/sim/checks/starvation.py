"""Invariant 49 in every run: the conditions under which a master may leave for lack of CPU."""

from __future__ import annotations

from collections.abc import Mapping

from txvbcast.core import epochs
from txvbcast.core.effects import Notify
from txvbcast.core.inputs import Received
from txvbcast.sim.checks.facts import Observations
from txvbcast.sim.checks.steps import Check, StepHandler
from txvbcast.sim.node import SimNode
from txvbcast.sim.violations import Violation
from txvbcast.wire.messages import STARVATION_LEVEL, Handoff, HandoverWhy, Role, Standing


class StarvationCheck(Check):
    """Rejects such a handover by a master that was chosen, or while a voter is away. It does not trust ``sticky``."""

    def __init__(self, facts: Observations) -> None:
        super().__init__(facts)
        self._offered: set[int] = set()  # the epochs that an operator or a starved master has handed over
        self._accepted: set[int] = set()

    def input_handlers(self) -> Mapping[type, StepHandler]:
        return {Handoff: self._on_handoff}

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {Notify: self._on_event}

    def _on_handoff(self, node: SimNode, event: Received) -> None:
        assert isinstance(event.message, Handoff)
        if event.message.epoch == node.driver.view.promised and event.message.epoch in self._offered:
            self._accepted.add(event.message.epoch)

    def _on_event(self, node: SimNode, effect: Notify) -> None:
        view, term, event = node.driver.view, node.driver.replica.term, effect.event
        if event["kind"] != "mastership" or event.get("role") != "handing_over" or term is None or term.plan is None:
            return
        if term.plan.why in (HandoverWhy.OPERATOR, HandoverWhy.STARVED):
            self._offered.add(view.promised)
        if term.plan.why is not HandoverWhy.STARVED:
            return
        leaves = f"invariant 49: node {node.node_id} hands over for lack of CPU"
        if term.epoch in self._accepted:
            raise Violation(f"{leaves}, although it was chosen for epoch {epochs.text(term.epoch)}")
        if view.table.level < STARVATION_LEVEL:
            raise Violation(f"{leaves} at feature level {view.table.level}")
        for member in (view.table[node_id] for node_id in view.member_ids):
            if member.standing is not Standing.NORMAL and member.role is not Role.LEARNER:
                raise Violation(f"{leaves}, although node {member.node_id} is {member.standing.value}")
