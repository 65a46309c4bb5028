"""Invariant 12 in every run: a handback goes to a higher ID only while an operator's choice can be in effect."""

from collections import defaultdict
from collections.abc import Mapping

from tests.simulation.checks.facts import Observations
from tests.simulation.checks.steps import Check, StepHandler
from txvbcast.core.base.effects import Notify
from txvbcast.core.base.inputs import MasterMoveRequested, Received
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.wire.messages import HandoverWhy, MoveMaster


class ChoiceCheck(Check):
    """Follows each choice from term to term, without trusting HANDOFF.

    A handback to any other member ends the choice here, so handbacks cannot go in a circle unnoticed.
    """

    def __init__(self, facts: Observations) -> None:
        super().__init__(facts)
        self._choices: dict[int, set[int]] = defaultdict(set)  # the members that may count as chosen, by epoch

    def input_handlers(self) -> Mapping[type, StepHandler]:
        return {MasterMoveRequested: self._on_move, MoveMaster: self._on_move}

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        return {Notify: self._on_event}

    def _on_move(self, node: SimNode, event: MasterMoveRequested | Received) -> None:
        move, term = event.message if isinstance(event, Received) else event, node.driver.replica.term
        assert isinstance(move, MasterMoveRequested | MoveMaster)
        if term is not None and move.to == node.node_id:
            self._choices[term.epoch].add(move.to)

    def _on_event(self, node: SimNode, effect: Notify) -> None:
        term, event = node.driver.replica.term, effect.event
        if event["kind"] != "mastership" or event.get("role") != "handing_over" or term is None or term.plan is None:
            return
        to, why, choices = term.plan.to, term.plan.why, self._choices[term.epoch]
        if why is HandoverWhy.HANDBACK and to > node.node_id and to not in choices:
            raise Violation(f"invariant 12: node {node.node_id} hands back to node {to}, which is not the chosen one")
        passed_on = {HandoverWhy.OPERATOR: {to}, HandoverWhy.HANDBACK: choices & {to}, HandoverWhy.STARVED: set()}
        self._choices[node.driver.view.promised] |= passed_on.get(why, choices)
