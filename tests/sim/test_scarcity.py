"""Simulated CPU quotas and inbound bandwidths."""

from twisted.trial import unittest

from tests.simulation.machines.scarcity import Resources, Scarcity
from tests.simulation.options import Options
from tests.simulation.world import World
from txvbcast.core.base.inputs import WasBusy
from txvbcast.sim.base.clock import NodeClock, SimClock
from txvbcast.sim.base.cpu import Cpu
from txvbcast.sim.observer import SimObserver


class CpuTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.world_clock = SimClock()
        self.clock = NodeClock(self.world_clock)
        self.cpu = Cpu(self.clock)
        self.cpu.limit(0.25, 1.0)
        self.ran_s = []

    def work(self, *costs_s):
        def compute(cost_s):
            self.ran_s.append(self.clock.seconds())
            self.cpu.used_s += cost_s

        for cost_s in costs_s:
            self.clock.callLater(0.0, compute, cost_s)

    def test_debt_is_carried_over_but_unused_quota_is_not(self):
        self.world_clock.run(2.5)
        self.work(0.125, 0.125, 0.5, 0.125)
        self.world_clock.run(9)
        self.assertEqual((self.ran_s, self.cpu.queued_s()), ([2.5, 2.5, 3, 5], 2.5))

    def test_pause_postpones_the_backlog_and_counts_as_no_wait(self):
        self.work(0.25, 0.25)
        self.world_clock.run(0.5)
        self.clock.freeze()
        self.world_clock.run(7)
        self.clock.thaw()
        self.assertEqual((self.ran_s, self.cpu.queued_s()), ([0, 7], 1))


class BusyNodes(SimObserver):
    def __init__(self):
        self.nodes = set()

    def on_step(self, node, event, effects):
        if isinstance(event, WasBusy):
            self.nodes.add(node.node_id)


class ScarcityTests(unittest.SynchronousTestCase):
    def test_throttled_node_is_busy_and_reports_its_slowness(self):
        busy, resources = BusyNodes(), Resources(Scarcity((3,), cpu_quota=0.006, cpu_period_s=0.25))
        world = World(1, 3, observers=[busy, resources])
        world.run(7)
        slow = {k for k, node in world.nodes.items() if node.assembled.slowness.to_json()["late_ms"]}
        self.assertEqual((busy.nodes, slow), ({3}, {3}))

    def test_senders_share_the_inbound_bandwidth(self):
        world = World(1, 3)
        world.run_until(world.settled, 10, "the start", 0.05)
        world.network.inbound_bytes_per_s[3] = 1_000_000
        began_s, took_s = world.clock.seconds(), []
        for sender, size_bytes in ((1, 300_000), (2, 100_000)):
            world.network.probe_link(sender, 3, size_bytes, lambda: took_s.append(world.clock.seconds() - began_s))
        world.run(1)
        self.assertEqual([round(each, 1) for each in took_s], [0.2, 0.4])

    def test_seeds_draw_both_resources_at_low_and_high_loads_and_some_replays(self):
        runs = [each for each in map(Options.draw, range(300)) if each.lasting]
        scarce = [(each.scarcity, each.nodes) for each in runs if each.scarcity.scarce_nodes]
        kinds = {(bool(each.bytes_per_s), each.load(each.scarce_nodes[0], nodes) > 0.5) for each, nodes in scarce}
        self.assertEqual((len(kinds), {each.replayed for each in runs}), (4, {False, True}))
