"""Shorten the timers that would otherwise outlast a run, and check that pins of the log expire (invariant 46)."""

from collections.abc import Set

from txvbcast.core.queue.catchup import LogPin
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver


class ShortTimers(SimObserver):
    """Sets the timers of each node that starts. None leaves a timer as it is in production.

    :param checkpoint_ms: the interval between two checkpoints of a lease.
    :param pin_s: for how long a node retains its log for a member that has stopped fetching it.
    """

    def __init__(self, checkpoint_ms: int | None, pin_s: float | None) -> None:
        self._checkpoint_ms = checkpoint_ms
        self._pin_s = pin_s

    def on_life(self, node: SimNode) -> None:
        if node.assembled.leases is not None:
            node.assembled.leases.checkpoint_interval_ms = self._checkpoint_ms
        node.driver.replica.server.served_s = self._pin_s
        self._check_pins(node, frozenset())

    def stop_faults(self) -> None:
        """Restore the duration of pins, on which the time for a catch-up depends."""
        self._pin_s = None
        for node in self.world.nodes.values():
            node.driver.replica.server.served_s = None

    def _check_pins(self, node: SimNode, expired: Set[LogPin]) -> None:
        """Fail if a pin that had expired a heartbeat timeout ago still exists."""
        if self._pin_s is None or node.driver.halted:
            return
        pins = node.driver.replica.server.pins
        for peer, pin in pins.items():
            if pin in expired:
                raise Violation(f"invariant 46: node {node.node_id} still pins its log for the silent node {peer}")
        expired = {pin for pin in pins.values() if pin.asked_s + self._pin_s < node.clock.seconds()}
        node.clock.callLater(self.world.config.heartbeat.timeout_s, self._check_pins, node, expired)
