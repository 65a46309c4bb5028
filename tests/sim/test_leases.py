"""Simulation tests that no lease expires early or during its holder's announced absence."""

import attrs
from twisted.trial import unittest

from tests.simulation.options import Options
from tests.simulation.swarm import Swarm
from tests.simulation.workloads.lease_holders import TTL_S, Holders
from tests.simulation.world import World
from tests.tiers import extended
from txvbcast.core.base.notice import Notice
from txvbcast.kv import lessor
from txvbcast.kv.lease_term import LeaseTerm
from txvbcast.node.absence.policy import OPERATOR
from txvbcast.sim.base.violations import Violation
from txvbcast.store.memory import Disk
from txvbcast.wire.kv_operations import GrantLease, encode_command

#: Seeds in which masters change and leases expire. The second one detects leases that expire early.
SEEDS = (3, 8, 10, 17)


def run(seed: int) -> int:
    """Run one seed with a lease holder on each machine. Return the number of expired leases."""
    holders = Holders()
    options = attrs.evolve(
        Options.draw(seed), rate=5.0, seconds=20.0, programs=0, upgraded=0, preset="lan", comings=False
    )
    Swarm(seed, attrs.evolve(options, kv_clients=False, aimed=False), (holders,)).run()
    return holders.ended


@extended
class LeaseTests(unittest.TestCase):
    def test_leases_expire_under_faults_but_never_early(self) -> None:
        self.assertGreater(sum(map(run, SEEDS)), 0)

    def test_master_that_shortens_leases_is_detected(self) -> None:
        self.patch(LeaseTerm, "_ttl_ms", lambda term, lease: 1000)
        self.assertRaises(Violation, lambda: [run(seed) for seed in SEEDS])
        self.flushLoggedErrors()

    def test_handovers_do_not_keep_an_unrenewed_lease_alive(self) -> None:
        holders = Holders()
        self.patch(holders, "on_life", lambda node: None)
        world = World(1, 3, observers=(holders,))
        world.run(2)
        world.nodes[1].driver.submit("kv", encode_command(GrantLease(7, 6)))
        world.run(1)
        for to in (2, 3, 1, 2, 3):
            world.nodes[to].driver.move_master(to)
            world.run(1)
            self.assertEqual((world.master(), holders.ended), (to, 0))
        world.run(1)
        self.assertEqual(holders.ended, 1)

    def test_recovery_keeps_a_renewal_that_only_the_lost_members_knew(self) -> None:
        self.lose_renewal(has_copies=False)

    def test_recovery_keeps_a_renewal_that_only_the_reverted_members_knew(self) -> None:
        self.lose_renewal(has_copies=True)

    def lose_renewal(self, has_copies: bool) -> None:
        """Renew a lease without the first master, and then give the other nodes earlier or empty disks."""
        world = World(1, 3, lossy=True)
        world.run_until(world.quiet, 30.0, "everything is settled")
        survivor = world.nodes[1]
        survivor.driver.submit("kv", encode_command(GrantLease(7, 20)))
        world.run(15)
        disks = {k: world.disks[k].copy(f"copy-{k}") if has_copies else Disk(f"new-other-{k}") for k in (2, 3)}
        world.network.part({1}, {2, 3})
        promised_s, renewal = world.clock.seconds() + 20, world.nodes[2].assembled.leases.keep(7)
        world.run_until(lambda: renewal.called, 10.0, "another master has renewed the lease")
        self.assertEqual(self.successResultOf(renewal).full_s, 20)
        world.run_until(lambda: survivor.driver.view.term is None, 10.0, "node 1 has stepped down")
        for node_id in (2, 3):
            world.crash(node_id)
            world.change_disk(node_id, disks[node_id])
        world.network.heal()
        for node_id in (2, 3):
            world.restart(node_id)
        if not has_copies:
            world.run_until(lambda: bool(survivor.driver.replica.election.blocked_reason), 10.0, "a blocked election")
            for node_id in (2, 3):
                world.given_up.add(node_id)
                survivor.driver.replace_member(node_id)
        world.run_until(lambda: not survivor.kv_managers[0].lease_count(), 60.0, "the lease expires", every_s=0.1)
        self.assertGreaterEqual(world.clock.seconds(), promised_s)

    def away(self) -> int:
        """Return the number of leases that expire during an announced pause of node 2 and its lease holder."""
        holders = Holders()
        world = World(1, 3, observers=(holders,))
        world.run(3)
        node = world.nodes[2]
        go = node.driver.absences.hold(Notice("snapshot", {}, "test", True, 1.0, None, 2.5 * TTL_S, policy=OPERATOR)).go
        world.run_until(lambda: bool(go.called), 5, "the cluster lets node 2 go")
        world.freeze(2)
        world.run(2 * TTL_S)
        world.thaw(2)
        world.run(2)
        return holders.ended

    def test_lease_is_suspended_during_announced_absence(self) -> None:
        self.assertEqual(self.away(), 0)
        self.patch(lessor, "TAKEOVER_KINDS", frozenset({"snapshot"}))
        self.assertIn("announced absences suspended it", str(self.assertRaises(Violation, self.away)))
        self.flushLoggedErrors(Violation)
