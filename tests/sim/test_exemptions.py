"""An exemption follows from the injected faults, covers only their consequence, and is counted."""

from __future__ import annotations

from random import Random

import attrs
from twisted.trial import unittest

from tests.sim.mutants import MUTANTS
from txvbcast.config import ProtocolConfig, QuorumConfig
from txvbcast.sim.campaign import Result, skipped_checks
from txvbcast.sim.checks.read_progress import OVERTAKEN_MAX, ReadsProgress
from txvbcast.sim.faults import FaultInjector
from txvbcast.sim.machines import Machines
from txvbcast.sim.options import ROTATION, SITUATIONS, Options
from txvbcast.sim.reverts import Reverts
from txvbcast.sim.verdict import Exemption, Verdict
from txvbcast.sim.violations import Violation
from txvbcast.sim.world import World


def start(**options):
    world = World(1, 3, **options)
    world.run_until(lambda: world.settled() and world.master() == 1, 20, "the start", 0.05)
    return world


class TakenVoteTests(unittest.SynchronousTestCase):
    def setUp(self):
        """Leave node 1 as the only voter, and crash it. The verdict is not told of the absences."""
        self.world = start(config=ProtocolConfig(1, (), quorum=QuorumConfig(planned_floor=1)))
        for node_id in (2, 3):
            self.world.nodes[node_id].sink.begin("snapshot", {"expected_s": 900}, "job", False)
            self.world.run(0.3)
        self.assertEqual(self.world.nodes[2].driver.view.table.voters, (1,))
        machines = Machines(self.world)
        self.verdict = Verdict(self.world, machines)
        machines.change(1, process="crashed")

    def test_votes_that_were_taken_without_an_injected_cause_excuse_nothing(self):
        self.assertEqual(self.assertRaises(Violation, self.verdict.check).invariant, 25)

    def test_announced_absences_excuse_the_round_and_the_skipped_checks_are_counted(self):
        self.verdict.absent |= {2, 3}
        self.assertIs(self.verdict.check(), Exemption.VOTES_TAKEN)
        self.assertEqual(self.world.checks_skipped, {"service": 1, "calm": 1, "abandoned lease": 1})


class RevertTests(unittest.SynchronousTestCase):
    def setUp(self):
        world = World(1, 3, lossy=True)
        self.reverts = Reverts(FaultInjector(world, Random(1)), lambda: None)
        world.run_until(world.settled, 20, "the start", 0.05)
        self.reverts._evidence.has_acted_unaware = True

    def excused(self):
        texts = [*(f"invariant {number}: x" for number in (1, 4, 16, 19, 25, 46)), "node 1 stopped: KeyError()"]
        return [each.invariant for each in map(Violation, texts) if self.reverts.exemption(each)]

    def test_unaware_node_excuses_only_a_lost_history(self):
        self.assertEqual(self.excused(), [1, 16])

    def test_excuse_ends_when_the_cluster_has_recovered(self):
        self.assertIsNone(self.reverts._judge())
        self.assertEqual(self.excused(), [])


class OvertakenReadTests(unittest.SynchronousTestCase):
    def overtake(self, resets_link):
        """Let writes overtake a read whose request was lost."""
        world = start(watchers=[ReadsProgress()])
        with MUTANTS["lost_read_is_not_repeated"].patch():
            world.network.break_link(1, 2, "the connection was reset")
            world.read(2, b"k")
            for number in range(OVERTAKEN_MAX + 1):
                world.run(0.15)
                world.submit(2, b"k=%d" % number)
                world.run(0.15)
                if resets_link:
                    world.network.break_link(1, 2, "the connection was reset")

    def test_read_may_be_overtaken_only_while_its_link_keeps_breaking(self):
        self.overtake(resets_link=True)
        self.assertEqual(self.assertRaises(Violation, self.overtake, resets_link=False).invariant, 45)


class SummaryTests(unittest.SynchronousTestCase):
    def test_skipped_checks_are_added_up_with_their_share(self):
        result = Result(0, checks_due={"service": 4, "calm": 2}, checks_skipped={"service": 1})
        results = [result, attrs.evolve(result, checks_skipped={})]
        self.assertEqual(skipped_checks(results), "calm 0 of 4 (0%), service 1 of 8 (12%)")

    def test_any_full_rotation_of_seeds_has_each_group_of_starved_situations(self):
        for first in (0, 9_100_000):
            drawn = {Options.draw(seed).starved for seed in range(first, first + len(ROTATION))}
            self.assertEqual([len(drawn.intersection(group)) for group in SITUATIONS], [1, 1, 1])
