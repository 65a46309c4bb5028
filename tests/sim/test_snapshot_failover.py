"""Simulation tests of a master that stops while it sends a snapshot to a voter that the next master needs."""

from twisted.trial import unittest

from tests.simulation.world import World
from txvbcast.config import ProtocolConfig, QueueConfig
from txvbcast.core.queue.catchup import Transfer
from txvbcast.core.queue.fetch_sources import SOURCE_PAUSE_S
from txvbcast.sim.base.network import Conditions

#: The time within which ``docs/guarantees.md`` promises a new master.
FAILOVER_S = 2.0


class FailoverTests(unittest.SynchronousTestCase):
    def begin(
        self, receiver: int, witnesses: tuple[int, ...] = (), bytes_per_s: int = 12_500_000, sync_s: float = 0.002
    ) -> World:
        """Return once ``receiver`` has a part of the snapshot of the master, node 1."""
        config = ProtocolConfig(1, (), state_bytes=250_000, queue=QueueConfig(max_bytes=0))
        conditions = Conditions(delay_min_s=0.001, delay_max_s=0.001)
        world = self.world = World(1, 3, conditions, (sync_s, sync_s), config, witnesses=frozenset(witnesses))
        world.run_until(world.quiet, 10.0, "the cluster has a master")
        world.crash(receiver)
        for number in range(50):
            world.submit(1, b"%d=" % number + bytes(20_000))
            world.run(0.02)
        world.run(2.0)
        world.network.bytes_per_s[1] = bytes_per_s
        world.restart(receiver)
        world.run_until(lambda: self.source_of(receiver) == 1, 10.0, "a chunk has arrived")
        return world

    def source_of(self, receiver: int) -> int:
        transfer = self.world.nodes[receiver].driver.replica.follower.transfer
        return transfer.source if transfer is not None and transfer.name else 0

    def time_to_commit_s(self, node_id: int) -> float:
        world, began_s = self.world, self.world.clock.seconds()
        outcome = world.submit(node_id, b"after=1")
        world.run_until(lambda: outcome.kind == "committed", 10.0, "a write has committed")
        return world.clock.seconds() - began_s

    def test_frozen_master_is_not_awaited_for_a_short_transfer(self) -> None:
        for receiver, current in ((2, 3), (3, 2)):
            self.begin(receiver).freeze(1)
            self.assertLess(self.time_to_commit_s(current), FAILOVER_S)

    def test_handover_before_the_freeze_does_not_lengthen_the_wait(self) -> None:
        self.begin(3, bytes_per_s=2_000_000).run(0.1)
        self.world.freeze(1)
        silent_s = self.time_to_commit_s(2)
        world = self.begin(3, bytes_per_s=2_000_000)
        world.nodes[1].driver.move_master(2)
        world.run(0.1)
        self.assertEqual((world.nodes[3].driver.replica.follower.master, self.source_of(3)), (2, 1))
        world.freeze(1)
        tick_s = world.nodes[3].driver.replica.liveness.tick_s  # the precision of each of the two timeouts
        self.assertLess(self.time_to_commit_s(2), silent_s + 2 * tick_s)
        self.assertLess(silent_s, FAILOVER_S)

    def test_source_that_rejects_requests_during_a_slow_handover_is_awaited(self) -> None:
        world = self.begin(3, bytes_per_s=500_000, sync_s=0.3)
        world.run(0.02)  # with such syncs, a later handover can miss its deadline
        world.nodes[1].driver.move_master(2)
        world.run_until(lambda: self.source_of(3) == 2 or world.settled(), 30.0, "the transfer has ended")
        self.assertEqual((world.master(), self.source_of(3)), (2, 0))

    def test_source_of_a_long_transfer_is_also_awaited_for_the_following_entries(self) -> None:
        world = self.begin(3, bytes_per_s=200_000)
        world.run_until(lambda: self.source_of(3) == 0, 30.0, "the snapshot is complete")
        waiting = Transfer(1, 1, 1, 0, 1, 0, silent_s=SOURCE_PAUSE_S + 1, is_tied=True)
        self.assertTrue(world.nodes[3].driver.replica.follower.sources.is_awaited(waiting, 0.4))

    def test_long_transfer_survives_a_short_pause_of_the_master(self) -> None:
        world = self.begin(3, bytes_per_s=100_000)
        world.run(2.0)
        world.freeze(1)
        world.run(2.0)
        world.thaw(1)
        world.run(1.0)
        self.assertEqual(self.source_of(3), 1)

    def test_receiver_does_not_leave_the_election_to_a_witness(self) -> None:
        world = self.begin(2, witnesses=(3,))
        world.crash(1)
        self.assertLess(self.time_to_commit_s(2), world.config.heartbeat.timeout_s)
