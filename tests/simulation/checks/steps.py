"""Pass each event that a replica processes, and each effect that it returns, to the matching invariant checks."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from tests.simulation.checks.facts import Observations
from txvbcast.core.base.effects import Apply, Effect, Persist, Send, SendDatagram
from txvbcast.core.base.inputs import Input, Received
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver

#: A function that inspects one input or effect of a node's step.
StepHandler = Callable[[SimNode, Any], None]


class Check(SimObserver):
    """Base class for invariant checks that inspect the events that a replica processes and the effects that it
    returns.
    """

    def __init__(self, facts: Observations) -> None:
        self.facts = facts

    def input_handlers(self) -> Mapping[type, StepHandler]:
        """Return the handler for each type of input. A received message is dispatched by its message type."""
        return {}

    def effect_handlers(self) -> Mapping[type, StepHandler]:
        """Return the handler for each type of effect. A sent message is dispatched by its message type."""
        return {}


class Steps(SimObserver):
    """An observer that passes each replica step to all invariant checks: first the input event, then each effect in
    order.
    """

    def __init__(self, facts: Observations, checks: Sequence[Check]) -> None:
        self._facts = facts
        self._inputs: dict[type, list[StepHandler]] = defaultdict(list)
        self._effects: dict[type, list[StepHandler]] = defaultdict(list)
        for check in checks:
            for kind, handler in check.input_handlers().items():
                self._inputs[kind].append(handler)
            for kind, handler in check.effect_handlers().items():
                self._effects[kind].append(handler)
        # Update the observations last, so that the checks see the state before the effect.
        self._effects[Persist].append(facts.on_persist)
        self._effects[Apply].append(facts.on_apply)

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        self._facts.world = world

    def on_life(self, node: SimNode) -> None:
        self._facts.begin_incarnation(node)

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        self._facts.step += 1
        sort: type = type(event.message) if isinstance(event, Received) else type(event)
        for handler in self._inputs.get(sort, ()):
            handler(node, event)
        for effect in effects:
            sort = type(effect.message) if isinstance(effect, (Send, SendDatagram)) else type(effect)
            for handler in self._effects.get(sort, ()):
                handler(node, effect)
