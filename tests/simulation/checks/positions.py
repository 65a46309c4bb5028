"""Invariant 58: every applied position that a node reports is the one that its resource managers have reached."""

from collections.abc import Sequence
from typing import cast

from txvbcast.core.base.effects import Effect, SendDatagram
from txvbcast.core.base.inputs import Input, Received
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import ObservedResourceManagers, SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Heartbeat, HeartbeatReply

#: While a node has a backlog, its status is checked at one of this many heartbeats, because a status is costly.
STATUS_BEATS = 5


class Positions(SimObserver):
    """A check of heartbeat replies, which also fill the master's status, and of each node's own status."""

    def on_step(self, node: SimNode, event: Input, wanted: Sequence[Effect]) -> None:
        if type(event) is Received and type(event.message) is Heartbeat:
            for effect in wanted:
                if type(effect) is SendDatagram and type(effect.message) is HeartbeatReply:
                    _check(node, "heartbeat reply", effect.message.applied)
            if event.message.beat % STATUS_BEATS == 0 and node.driver.backlog.is_active:
                self._check_status(node)

    def _check_status(self, node: SimNode) -> None:
        status = node.driver.status()
        _check(node, "driver", node.driver.applied)
        _check(node, "status", status["applied"])
        for member in status["members"]:
            if member["node_id"] == node.node_id:
                _check(node, "row in its status", member["applied"])


def _check(node: SimNode, where: str, seq: int | None) -> None:
    finished_seq = cast(ObservedResourceManagers, node.driver.resource_managers).finished_seq
    if seq != finished_seq:
        raise Violation(
            f"invariant 58: the {where} of node {node.node_id} gives the applied seq {seq}, but its resource managers "
            f"have reached seq {finished_seq}"
        )
