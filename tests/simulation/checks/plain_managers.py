"""Invariant 61: no corruption check finds a difference in the ``snapshot()`` of an intact cluster's managers."""

from collections.abc import Sequence

from txvbcast.core.base.effects import Effect
from txvbcast.core.base.inputs import Input, Received
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Heartbeat


class EqualPlainManagers(SimObserver):
    """A check of each heartbeat, because the next corruption check could end a false report before anyone reads it."""

    def on_step(self, node: SimNode, event: Input, wanted: Sequence[Effect]) -> None:
        if type(event) is Received and type(event.message) is Heartbeat:
            for result in event.message.plain or ():
                if result.difference and not self.world.given_up:
                    raise Violation(f"invariant 61: node {node.node_id} receives {result} in an intact cluster")
