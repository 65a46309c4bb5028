"""Deduplication in a simulated cluster whose tables are small."""

from __future__ import annotations

from twisted.trial import unittest

from txvbcast.node.managers.dedup import DedupLimits
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.watch import Watcher
from txvbcast.sim.world import World


class SmallTables(Watcher):
    def on_world(self, world: Cluster) -> None:
        world.dedup_limits = DedupLimits(results=4, sessions=2)


class SmallTableTests(unittest.SynchronousTestCase):
    def test_all_nodes_use_the_limits_of_the_cluster(self) -> None:
        world = World(watchers=[SmallTables()])
        for name in "abc":
            world.submit(1, name.encode(), request_id=name)
        drivers = [node.driver for node in world.nodes.values()]
        world.run_until(lambda: all(each.resource_managers.outcome("c") for each in drivers), 5.0, "the last request")
        self.assertEqual([each.resource_managers.outcome("a") for each in drivers], [None] * 3)
