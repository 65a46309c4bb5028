"""Hold the feature level on some members, as an operator does who wants to be able to roll an upgrade back."""

from random import Random

import attrs

from txvbcast.core.base.level_rules import HOLD_MIN
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import LEVEL, LEVEL_MIN

#: The values of ``hold_level``. The first is too low to have an effect. Those below ``LEVEL_MIN`` prevent writes.
HOLD_LEVELS = (HOLD_MIN - 1, HOLD_MIN, LEVEL_MIN - 1, LEVEL - 1, LEVEL - 1)


def set_hold(world: Cluster, node_id: int, level: int | None) -> None:
    """Change ``hold_level`` in a node's configuration, and reload the node if it is running."""
    world.note(f"hold_level {level} at node {node_id}")
    world.hold_levels[node_id] = level
    if (node := world.nodes.get(node_id)) is not None and node.running:
        node.driver.reconfigure(attrs.evolve(node.driver.config, hold_level=level))


class LevelHolds(SimObserver):
    """An observer that gives one or two members a hold before they start.

    Each may lose it during the run, and gets it back once the level has risen, where it must have no effect. A hold
    that prevents writes ends in the first half of the run. Its member stands for one of 0.14.0, which starts with it.
    """

    def __init__(self, random: Random, seconds: float) -> None:
        self._random = random
        self._seconds = seconds

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        random = self._random
        for node_id in random.sample(sorted(world.disks), random.randint(1, 2)):
            level = world.hold_levels[node_id] = random.choice(HOLD_LEVELS)
            if HOLD_MIN <= level < LEVEL_MIN:
                world.clock.post(self._seconds * random.random() / 2, self._release, node_id)
                world.clock.post(self._seconds, set_hold, world, node_id, None)  # a recovery may revive an early log
            elif random.random() < 0.7:
                world.clock.post(self._seconds * random.random(), self._release, node_id)

    def _release(self, node_id: int) -> None:
        level = self.world.hold_levels[node_id]
        set_hold(self.world, node_id, None)
        self.world.clock.post(1.0, self._restore, node_id, level)

    def _restore(self, node_id: int, level: int) -> None:
        world = self.world
        if world.clock.seconds() >= self._seconds:
            return
        if any(node.driver.view.dispatched_table.level == LEVEL for node in world.alive):
            set_hold(world, node_id, level)
        else:
            world.clock.post(1.0, self._restore, node_id, level)
