"""Fill the nodes' disks for a while, so that merges, early snapshots and defragmentations lack space."""

from collections.abc import Callable
from random import Random
from typing import Final

from twisted.python.failure import Failure

from txvbcast.errors import NoQuorum, StoreError
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.memory import CAPACITY_BYTES

#: The mean time between two fills, and the longest that one lasts.
FILL_EVERY_S: Final = 3.0
FILL_S_MAX: Final = 7.0
#: The space that a fill leaves for optional work, and the further space after which a required write fails.
FREE_BYTES: Final = (0, 0, 2000, 20_000)
RESERVE_BYTES: Final = (5000, 1 << 20, 1 << 20)
POLL_INTERVAL_S: Final = 0.25


class FullDisks(SimObserver):
    """An observer that fills one disk or all, and whose operator often responds with a defragmentation.

    :param fail_disk: makes a node's next write fail, and restarts the node later.
    """

    def __init__(self, random: Random, fail_disk: Callable[[int], None]) -> None:
        self._random = random
        self._fail_disk = fail_disk
        self._capacities: dict[int, int] = {}
        self._is_stopped = False

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        world.clock.post(1.5, self._fill)

    def on_life(self, node: SimNode) -> None:
        node.store.snapshots.capacity_bytes = self._capacities.get(node.node_id, CAPACITY_BYTES)

    def stop_faults(self) -> None:
        """Free all disks, and fill none again."""
        self._is_stopped = True
        for node_id in list(self._capacities):
            self._free(node_id)

    def _fill(self) -> None:
        if self._is_stopped:
            return
        world, random = self.world, self._random
        world.clock.post(random.expovariate(1 / FILL_EVERY_S), self._fill)
        until_s, ids = world.clock.seconds() + random.random() * FILL_S_MAX, list(world.present)
        for node_id in sorted(set(random.choice([ids, [random.choice(ids)]])) - self._capacities.keys()):
            world.note(f"disk_full at node {node_id}")
            self._capacities[node_id] = self._used_bytes(node_id) + random.choice(FREE_BYTES)
            self.on_life(world.nodes[node_id])
            self._poll(node_id, self._capacities[node_id] + random.choice(RESERVE_BYTES), until_s)

    def _used_bytes(self, node_id: int) -> int:
        return sum(map(len, self.world.disks[node_id].files.values()))

    def _poll(self, node_id: int, size_bytes: int, until_s: float) -> None:
        if self._is_stopped or self.world.clock.seconds() >= until_s:
            self._free(node_id)
        elif self._used_bytes(node_id) > size_bytes:
            self._free(node_id)
            self._fail_disk(node_id)
        else:
            self.world.clock.post(POLL_INTERVAL_S, self._poll, node_id, size_bytes, until_s)
            node = self.world.nodes[node_id]
            if node.is_listening and node_id in self.world.serving and self._random.random() < 0.15:
                node.deliver(lambda: node.driver.rewrite_snapshot().addErrback(self._on_refused))

    def _on_refused(self, failure: Failure) -> None:
        if not failure.check(StoreError, NoQuorum):
            self.world.clock.post(0.0, failure.raiseException)

    def _free(self, node_id: int) -> None:
        self._capacities.pop(node_id, None)
        self.on_life(self.world.nodes[node_id])
