"""Renewals of leases while the resource managers of simulated nodes are behind the log."""

from typing import Any

from twisted.trial import unittest

from tests.simulation.machines.slices import SlicedRecorder
from tests.simulation.world import World
from txvbcast.kv import executor
from txvbcast.kv.lease_term import GRACE_S
from txvbcast.kv.lessor import POLL_INTERVAL_S, Lessor
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.kv_operations import Command, DeleteRangeOp, GrantLease, PutOp, RevokeLease, encode_command
from txvbcast.wire.messages import LeaseTime

TTL_S = 2
LEASE, OTHER = 7, 8
RENEWED, ENDED = LeaseTime(TTL_S, TTL_S * 1000), LeaseTime(0, 0)
#: The time in which a request that waits for no manager is answered. It is too short for a repeat.
PROMPT_S = POLL_INTERVAL_S / 5


class Stalls(SimObserver):
    """Lets a test stop the recorders of some nodes in the middle of a transaction."""

    def __init__(self) -> None:
        self.stalled: set[int] = set()

    def on_world(self, world: Cluster) -> None:
        world.make_recorder = lambda: SlicedRecorder(lambda: 0)

    def on_life(self, node: SimNode) -> None:
        commit = node.recorder.commit_in_slices

        def stalling(run: Any) -> Any:
            while node.node_id in self.stalled:
                yield
            return (yield from commit(run))

        node.recorder.commit_in_slices = stalling
        node.driver.slice_pause_s = 0.01


class RenewalTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.stalls = Stalls()
        self.world = World(1, 3, observers=[self.stalls])
        self.world.run_until(self.world.quiet, 30.0, "the cluster is idle", every_s=0.05)
        self.assertEqual(self.world.master(), 1)

    def do(self, *commands: Command, node: int = 2) -> None:
        """Commit commands without waiting until they are applied."""
        for command in commands:
            self.world.nodes[node].driver.submit("kv", encode_command(command), timeout_s=60)
        self.world.run(PROMPT_S)

    def stall(self, *nodes: int) -> None:
        self.stalls.stalled = set(nodes)
        self.world.submit(2, b"k=slow", timeout_s=60)
        self.world.run(PROMPT_S)
        self.assertEqual([each.node_id for each in self.world.alive if each.driver.backlog.is_active], list(nodes))

    def resume(self) -> None:
        self.stalls.stalled = set()
        self.world.run(PROMPT_S)

    def keep(self, node: int, lease: int = LEASE) -> Any:
        response = self.world.nodes[node].assembled.leases.keep(lease)
        self.world.run(PROMPT_S)
        return response

    def assert_kept_for(self, seconds: float, *nodes: int) -> None:
        for _ in range(round(seconds / 0.5)):
            for node in nodes:
                self.assertEqual(self.successResultOf(self.keep(node)), RENEWED)
            self.world.run(0.5)

    def holders(self, lease: int = LEASE) -> list[int]:
        return [node.node_id for node in self.world.alive if lease in node.kv_managers[0].store.held]

    def elect_another(self) -> int:
        self.world.crash(1)
        self.world.run_until(lambda: self.world.master() not in (0, 1), 5.0, "a new master", every_s=0.01)
        self.world.run(PROMPT_S)
        return self.world.master()

    def test_lease_is_renewed_through_every_node_while_all_are_behind(self) -> None:
        self.do(GrantLease(LEASE, TTL_S))
        self.stall(1, 2, 3)
        self.do(GrantLease(OTHER, TTL_S), PutOp(b"key", b"", LEASE), RevokeLease(OTHER))
        self.assert_kept_for(2 * TTL_S, 1, 2, 3)
        self.resume()
        self.assertEqual(self.holders(), [1, 2, 3])

    def test_renewals_leave_nothing_in_the_backlog(self) -> None:
        self.do(GrantLease(LEASE, TTL_S))
        self.stall(1)
        backlog = self.world.nodes[1].driver.backlog
        size_bytes = backlog.size_bytes
        self.assert_kept_for(1, 1, 2)
        self.assertEqual(backlog.size_bytes, size_bytes)

    def test_follower_that_has_not_applied_the_grant_renews_the_lease(self) -> None:
        self.stall(3)
        self.do(GrantLease(LEASE, TTL_S))
        self.assert_kept_for(1, 3)
        self.assertEqual(self.holders(), [1, 2])

    def test_renewal_still_needs_a_quorum(self) -> None:
        self.do(GrantLease(LEASE, TTL_S))
        self.stall(1, 2, 3)
        self.world.freeze(2)
        self.world.freeze(3)
        response = self.keep(1)
        self.world.run(1.0)
        self.assertNoResult(response)

    def test_lease_with_an_unapplied_revocation_is_not_renewed(self) -> None:
        self.do(GrantLease(LEASE, TTL_S))
        self.stall(1)
        self.do(RevokeLease(LEASE))
        responses = [self.keep(node) for node in (1, 2)]
        self.world.run(1.0)
        self.assertFalse(any(each.called for each in responses))
        self.resume()
        self.assertEqual([*map(self.successResultOf, responses)], [ENDED] * 2)

    def test_lease_with_an_unapplied_grant_is_renewed_as_soon_as_that_is_applied(self) -> None:
        self.do(GrantLease(OTHER, 60))
        self.stall(1)
        self.do(GrantLease(LEASE, TTL_S))
        renewal, lookup = self.keep(2), self.world.nodes[2].assembled.leases.look_up(LEASE)
        self.world.run(PROMPT_S)
        self.assertFalse(renewal.called or lookup.called)
        self.resume()
        self.assertEqual((self.successResultOf(renewal), self.successResultOf(lookup).full_s), (RENEWED, TTL_S))

    def test_first_lease_is_renewed_while_its_grant_is_followed_by_a_backlog(self) -> None:
        self.world.nodes[2].driver.submit("kv", encode_command(GrantLease(LEASE, TTL_S)))
        self.stall(1, 2, 3)
        self.assert_kept_for(1, 2)

    def test_lease_with_an_unapplied_expiry_is_not_renewed(self) -> None:
        self.do(GrantLease(LEASE, TTL_S))
        self.stall(1)
        self.world.run_until(lambda: self.holders() == [1], TTL_S + 1, "the others have ended the lease")
        response = self.keep(2)
        self.assertNoResult(response)
        self.resume()
        self.assertEqual(self.successResultOf(response), ENDED)

    def slice_keys(self, lease: int) -> None:
        """Attach so many keys to a lease that their deletion takes over a second."""
        self.do(*(PutOp(b"k%d" % number, b"", lease) for number in range(20)))
        self.patch(executor, "STEP_KEYS", 1)
        for node in self.world.alive:
            node.driver.slice_pause_s = 1.0

    def test_lease_is_renewed_while_its_keys_are_deleted_in_slices(self) -> None:
        self.do(GrantLease(LEASE, TTL_S))
        self.slice_keys(LEASE)
        self.do(DeleteRangeOp(b"k", b"l"))
        self.assert_kept_for(1, 1, 2)
        self.assertTrue(all(node.driver.backlog.is_active for node in self.world.alive))

    def test_lease_is_not_renewed_while_it_is_revoked_in_slices(self) -> None:
        self.do(GrantLease(LEASE, TTL_S), GrantLease(OTHER, 60))
        self.slice_keys(OTHER)
        self.do(RevokeLease(OTHER))
        response = self.keep(2, OTHER)
        self.assert_kept_for(1, 1, 2)
        self.assertEqual((self.holders(OTHER), response.called), ([1, 2, 3], False))
        self.world.run_until(lambda: response.called, 60.0, "the revocation is applied")
        self.assertEqual(self.successResultOf(response), ENDED)

    def test_master_that_is_elected_with_a_backlog_renews_leases_but_not_revoked_ones(self) -> None:
        self.do(GrantLease(LEASE, TTL_S), GrantLease(OTHER, 60))
        self.stall(2, 3)
        self.do(RevokeLease(OTHER), node=1)
        self.elect_another()
        response = self.keep(2, OTHER)
        self.assert_kept_for(2 * TTL_S, 2, 3)
        self.assertNoResult(response)
        self.resume()
        self.assertEqual((self.successResultOf(response), self.holders()), (ENDED, [2, 3]))

    def test_master_that_is_elected_with_a_backlog_expires_an_abandoned_lease_on_time(self) -> None:
        self.do(GrantLease(LEASE, TTL_S))
        self.stall(2, 3)
        self.elect_another()
        self.world.run(TTL_S + GRACE_S + 2 * POLL_INTERVAL_S)
        self.resume()
        self.assertEqual(self.holders(), [])

    def test_new_master_ignores_a_checkpoint_that_an_unapplied_entry_clears(self) -> None:
        self.patch(Lessor, "checkpoint_interval_ms", 6000)
        self.do(GrantLease(LEASE, 8))
        checkpoints = self.world.nodes[2].kv_managers[0].store.checkpoints
        self.world.run_until(lambda: bool(checkpoints.now), 7.0, "a checkpoint", every_s=0.05)
        self.stall(2, 3)
        promised_s = self.world.clock.seconds() + 8
        self.assertEqual(self.successResultOf(self.keep(1)).full_s, 8)
        self.elect_another()
        self.world.run(1.0)
        self.resume()
        self.world.run(promised_s - self.world.clock.seconds())
        self.assertEqual(self.holders(), [2, 3])
        self.world.run_until(lambda: not self.holders(), 4.0, "the lease expires")
