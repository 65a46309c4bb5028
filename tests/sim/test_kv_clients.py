"""Tests that the key-value clients and the aimed faults of random runs find bugs, and pass without them."""

from __future__ import annotations

import attrs
from twisted.trial import unittest

from tests.sim.mutant_seeds import problems, replay
from tests.sim.mutants import MUTANTS, PROFILES
from txvbcast.sim.aimed_faults import AFTERMATH, MOMENTS
from txvbcast.sim.swarm import Swarm
from txvbcast.sim.trace import TraceCounters
from txvbcast.sim.violations import Violation


class KvClientTests(unittest.SynchronousTestCase):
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
        finds = [replay(name) for name, mutant in MUTANTS.items() if mutant.profile == "key-value clients"]
        self.flushLoggedErrors(Violation)
        self.assertTrue(finds)
        self.assertEqual(problems(finds), "")
