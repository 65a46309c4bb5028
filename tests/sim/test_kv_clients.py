"""Tests that the key-value clients and the aimed faults of random runs find bugs, and pass without them."""

import attrs
from twisted.trial import unittest

from tests.sim.mutant_seeds import problems, replay
from tests.sim.mutants import MUTANTS, PROFILES
from tests.simulation.checks.kv_store import KvCheck
from tests.simulation.machines.short_timers import ShortTimers
from tests.simulation.reports.trace import TraceCounters
from tests.simulation.swarm import Swarm
from tests.simulation.workloads.aimed_faults import AFTERMATH, MOMENTS
from tests.simulation.world import World
from txvbcast.kv.revision_jump import REVISION_JUMP
from txvbcast.sim.base.violations import Violation
from txvbcast.store.memory import Disk
from txvbcast.wire.kv_operations import GrantLease, encode_command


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
        world = Swarm(0, attrs.evolve(PROFILES["key-value clients"], upgraded=1, witness=True)).run()
        self.assertGreater(world.nodes[1].kv_managers[0].store.history.end, 0)

    def test_revision_jump_discards_lease_checkpoints_in_the_model_too(self) -> None:
        check = KvCheck()
        world = World(1, 3, observers=[check, ShortTimers(5000, None)])
        world.run_until(world.quiet, 30.0, "everything is settled")
        world.nodes[1].driver.submit("kv", encode_command(GrantLease(7, 600)))
        world.run_until(lambda: any(each.checkpoint for each in check.model.leases.values()), 30.0, "a checkpoint")
        for node_id in (2, 3):
            world.crash(node_id)
        driver = world.nodes[1].driver
        world.run_until(lambda: driver.view.term is None, 30.0, "the master has stepped down")
        for node_id in (2, 3):
            world.change_disk(node_id, Disk(f"new-other-{node_id}"))
            world.restart(node_id)
        world.run_until(lambda: bool(driver.replica.election.blocked_reason), 30.0, "the election is blocked")
        for node_id in (2, 3):
            world.given_up.add(node_id)
            driver.replace_member(node_id)
        world.run_until(lambda: check.model.revision > REVISION_JUMP, 30.0, "the revision has jumped")
        self.assertIsNone(check.model.leases[7].checkpoint)

    def test_bugs_in_transactions_watches_and_leases_are_found(self) -> None:
        finds = [replay(name) for name, mutant in MUTANTS.items() if mutant.profile == "key-value clients"]
        self.flushLoggedErrors(Violation)
        self.assertTrue(finds)
        self.assertEqual(problems(finds), "")
