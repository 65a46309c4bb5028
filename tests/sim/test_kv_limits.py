"""Simulation tests that all nodes use the key-value limits of the master."""

from twisted.trial import unittest

from tests.simulation.world import World
from txvbcast.config import KvConfig
from txvbcast.kv.limits_publisher import LimitsPublisher
from txvbcast.kv.manager import KeyValueManager
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver


class Publishers(SimObserver):
    """An observer that gives each node a key-value store and a limits publisher with that node's settings."""

    def __init__(self, configs: dict[int, KvConfig]) -> None:
        self.configs = configs
        self.publishers: dict[int, LimitsPublisher] = {}

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        world.further_managers = lambda: (KeyValueManager(),)

    def on_life(self, node: SimNode) -> None:
        (self.publishers[node.node_id],) = node.assembled.limits_publishers
        node.kv_config = self.configs[node.node_id]


class PublisherTests(unittest.TestCase):
    def start(self, *quotas: int) -> None:
        self.observer = Publishers({node_id: KvConfig(quota) for node_id, quota in enumerate(quotas, 1)})
        self.world = World(1, len(quotas), observers=(self.observer,))

    def wait_for_quota(self, quota: int) -> None:
        def is_used() -> bool:
            return {node.managers[0].store.limits.current.quota_bytes for node in self.world.alive} == {quota}

        self.world.run_until(is_used, 10.0, f"a quota of {quota} on all nodes", 0.01)

    def test_limits_follow_the_master_and_its_reloads(self) -> None:
        self.start(100, 200, 200)
        self.wait_for_quota(100)
        self.world.crash(1)
        self.wait_for_quota(200)
        self.world.restart(1)
        self.wait_for_quota(100)
        self.observer.publishers[1].use(KvConfig())
        self.wait_for_quota(0)

    def test_limits_are_written_once_and_default_limits_never(self) -> None:
        for quota, count in ((0, 0), (100, 1)):
            self.start(quota, 200, 200)
            self.world.run(5)
            self.assertEqual(sum(entry.flight is not None for entry in self.world.logs()[1]), count)

    def test_single_node_uses_its_limits(self) -> None:
        self.start(100)
        self.wait_for_quota(100)
