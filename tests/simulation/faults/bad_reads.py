"""Make single reads of the log or of a snapshot file return corrupt data, from which a running node must recover."""

from random import Random
from typing import Final

from tests.simulation.machines.custom_managers import has_custom_managers
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.levels import SNAPSHOTS_LEVEL

#: The mean time between two such faults.
FAULT_EVERY_S: Final = 2.0


class BadReads(SimObserver):
    """An observer that injects these faults. The disks stay intact, so that every node can still restart.

    A witness is spared, and so is a node with a database or a custom manager: if it cannot take a snapshot, it stops
    for a repair. For the same reason, a node's log is spared while the feature level does not permit snapshots.
    """

    def __init__(self, random: Random) -> None:
        self._random = random
        self._is_stopped = False

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        world.clock.post(1.5, self._inject)

    def stop_faults(self) -> None:
        """Corrupt no further read."""
        self._is_stopped = True
        for node in self.world.alive:
            node.store.fails_next_read = node.store.snapshots.fails_next_read = False

    def _inject(self) -> None:
        if self._is_stopped:
            return
        self.world.clock.post(self._random.expovariate(1 / FAULT_EVERY_S), self._inject)
        node = self._random.choice(list(self.world.serving.values()))
        if not (node.driver.resource_managers.databases.calls or has_custom_managers(node)):
            is_log = self._random.random() < 0.5
            if is_log and node.driver.replica.journal.committed_table.level < SNAPSHOTS_LEVEL:
                return
            self.world.note(f"bad_read at node {node.node_id}")
            if is_log:
                node.store.fails_next_read = True
            else:
                node.store.snapshots.fails_next_read = True
