"""The verdict rejects bad service. Faults that it is not told of stand for bugs of the product."""

import attrs
from twisted.trial import unittest

from tests.sim.mutants import MUTANTS
from tests.simulation.checks.verdict import Verdict
from tests.simulation.machines.impairments import Cycle, Machines
from tests.simulation.machines.scarcity import Scarcity
from tests.simulation.options import Options
from tests.simulation.swarm import Swarm
from tests.simulation.world import World
from txvbcast.config import LeasesConfig
from txvbcast.sim.base.violations import Violation


class VerdictTests(unittest.SynchronousTestCase):
    def start(self, nodes=3):
        self.world = world = World(1, nodes)
        world.run_until(lambda: world.settled() and world.master() == 1, 20, "the start", 0.05)
        self.machines = Machines(world)
        self.verdict = Verdict(world, self.machines)

    def stop_secretly(self, nodes, after_s, seconds):
        for node_id in nodes:
            self.world.clock.post(after_s, self.world.freeze, node_id)
            self.world.clock.post(after_s + seconds, self.world.thaw, node_id)

    def announce(self, node_id, copying=False):
        self.world.nodes[node_id].sink.begin("snapshot", {"expected_s": 900}, "job", False, copying=copying)
        self.verdict.absent.add(node_id)

    def assert_rejects(self, text):
        self.assertIn(text, str(self.assertRaises(Violation, self.verdict.check)))

    def test_slow_follower_excuses_no_outage_of_the_others(self):
        for process in ("running", "crashed"):
            self.start()
            self.machines.change(3, sync_s=3.0, process=process)
            self.stop_secretly((1, 2), 0, 20)
            self.assert_rejects("invariant 25: a broadcast")

    def test_high_load_excuses_no_outage(self):
        self.start()
        self.patch(self.verdict.allowances, "load", lambda node_id: 0.7)
        self.stop_secretly((1, 2, 3), 0, 60)
        self.assert_rejects("although the load is below the capacity")

    def test_writes_that_wait_for_a_quorum_count_as_backlog(self):
        self.start()
        self.stop_secretly((1, 3), 0, 60)
        self.world.run(0.01)
        for _ in range(20):
            self.world.submit(2, b"%d=" % len(self.world.outcomes) + bytes(10_000))
            self.world.run(0.01)
        verdict = Verdict(self.world, self.machines, Scarcity((3,), bytes_per_s=100_000))
        self.assertGreater(verdict.allowances.backlog_s([3]), 2 * 2)

    def test_drawn_options_can_be_reduced_to_fewer_nodes(self):
        options = attrs.evolve(Options.draw(8), nodes=3, scarcity=Scarcity((4, 5), cpu_quota=0.5))
        self.assertEqual(Swarm(8, options).options.scarcity.scarce_nodes, (3,))

    def test_recurring_failures_are_rejected(self):
        self.start()
        for after_s in (1, 4.5, 8, 11.5, 15):
            self.world.clock.post(after_s, self.world.network.clog, 2, 1, self.world.clock.seconds() + after_s + 1.9)
        self.assert_rejects("without a failed request")

    def test_needless_terms_are_rejected(self):
        self.start()
        for turn in range(1, 8):
            self.world.clock.post(turn / 2, self.machines.move_master, 1 + turn % 3)
        self.assert_rejects("invariant 38: 7 terms")

    def test_majority_must_commit_between_long_stops(self):
        self.start()
        for node_id in (1, 2, 3):
            self.machines.change(node_id, cpu_stalls=Cycle(1.0, 10.0))
        self.world.network.part([1], [2, 3])
        self.world.network.part([2], [3])
        self.assert_rejects("a majority has run for 4.0 s")

    def test_responsive_copy_may_not_suspend_a_lease(self):
        self.start()
        self.announce(3)
        self.verdict.copied.add(3)
        self.assert_rejects("invariant 31")

    def test_absence_may_not_suspend_a_lease_beyond_hold_max(self):
        self.start()
        self.announce(3)
        self.world.leases_config = LeasesConfig(hold_max_s=1.0)  # the nodes keep the default
        self.assert_rejects("invariant 31")

    def test_cluster_serves_despite_a_cut_or_blocked_udp(self):
        for fault, cut in (
            ({"cut_from": 2}, {(1, 2), (2, 1)}),
            ({"deaf_to": 2}, {(2, 1)}),
            ({"udp_blocked": True}, set()),
        ):
            self.start()
            self.machines.change(1, **fault)
            self.assertEqual((self.verdict.check(), self.world.network.cut), (None, cut))

    def test_master_without_a_majority_must_step_down(self):
        self.start()
        self.machines.change(1, links="isolated")
        with MUTANTS["master_without_quorum_stays"].patch():
            self.assert_rejects("invariant 40")
