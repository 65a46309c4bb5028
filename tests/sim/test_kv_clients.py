"""Tests that the key-value clients and the aimed faults of random runs find bugs, and pass without them."""

from __future__ import annotations

import attrs
from twisted.trial import unittest

from tests.sim.mutants import MUTANTS, PROFILES
from tests.sim.test_mutants import hunt
from tests.tiers import extended
from txvbcast.sim.aimed_faults import AFTERMATH, MOMENTS
from txvbcast.sim.swarm import Swarm
from txvbcast.sim.trace import TraceCounters
from txvbcast.sim.violations import Violation


class KvClientTests(unittest.SynchronousTestCase):
    def assert_mutants_are_found(self, profile: str) -> None:
        finds = [hunt(name) for name, mutant in MUTANTS.items() if mutant.profile == profile]
        self.flushLoggedErrors(Violation)
        self.assertTrue(finds)
        self.assertEqual([find for find in finds if find.invariant not in MUTANTS[find.name].trips], [])

    def test_faults_strike_at_each_kind_of_moment_and_violate_nothing(self) -> None:
        missing = {f"aimed_{moment}" for moment in MOMENTS if moment not in AFTERMATH}
        for seed in range(5):
            counters = TraceCounters()
            Swarm(seed, PROFILES["aimed faults"], [counters]).run()
            missing -= counters.faults.keys()
            if not missing:
                return
        self.fail(f"never injected: {missing}")

    def test_upgraded_cluster_with_a_witness_matches_the_model(self) -> None:
        world = Swarm(0, attrs.evolve(PROFILES["key-value clients"], upgraded=True, witness=True)).run()
        self.assertGreater(world.nodes[1].kv_managers[0].store.history.end, 0)

    def test_bugs_in_transactions_watches_and_leases_are_found(self) -> None:
        self.assert_mutants_are_found("key-value clients")

    @extended
    def test_bugs_that_need_a_fault_at_the_right_moment_are_found(self) -> None:
        self.assert_mutants_are_found("aimed faults")
