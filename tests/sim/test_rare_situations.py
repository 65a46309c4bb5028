"""Rules whose absence harms a client only in a rare situation. Each test also shows that harm, with a mutant."""

from tests.sim.mutants import MUTANTS
from tests.sim.test_bootstrap import BootstrapCase
from tests.simulation.machines.allowances import log_bytes
from txvbcast.config import ProtocolConfig, QueueConfig
from txvbcast.core.queue.catchup import SERVED_S
from txvbcast.wire.messages import Role

QUEUE_BYTES = 40_000


class RareSituationTests(BootstrapCase):
    """The clusters are lossy, so that no check of single steps reports a mutant before its harm shows."""

    def assert_prevents(self, mutant, is_harmed):
        self.assertFalse(is_harmed())
        with MUTANTS[mutant].patch():
            self.assertTrue(is_harmed())

    def commit(self, node_id, payload):
        outcome = self.world.submit(node_id, payload)
        self.world.run_until(lambda: outcome.answer, 6, "a response", 0.005)
        self.assertEqual(outcome.kind, "committed")

    def test_learner_does_not_confirm_the_read_of_a_deposed_master(self):
        def reads_stale_value():
            world = self.start(3)
            self.add(4, Role.LEARNER)
            self.commit(1, b"k=stale")
            world.network.part([1, 4], [2, 3])
            for node_id in (1, 4):
                world.freeze(node_id)
            world.run_until(lambda: world.master() == 2, 5, "the failover", 0.05)
            self.commit(2, b"k=current")
            for node_id in (1, 4):
                world.thaw(node_id, clock_stood=True)
            reads = [world.read(node_id, b"k", 1.0) for node_id in (1, 4)]
            world.run_until(lambda: all(read.ended_s for read in reads), 2, "the reads", 0.05)
            return any(not read.failed for read in reads)

        self.assert_prevents("non_voter_confirms_a_read", reads_stale_value)

    def test_bootstrap_keeps_a_log_of_which_only_another_restored_node_knows(self):
        def loses_write():
            world = self.start(2)
            self.add(3, Role.WITNESS)
            self.write()
            world.network.part([1], [3])
            world.network.slow_s[3, 2] = 0.06  # the candidate's quorum does not wait for this vote
            self.restore(1, 2)
            return self.read(2) != b"acknowledged"

        self.assert_prevents("bootstrap_ignores_reported_log", loses_write)

    def test_member_that_dies_in_its_catch_up_stops_pinning_the_log(self):
        def load(count):
            for _ in range(count):
                self.commit(1, (b"k=%d" % len(self.world.outcomes)).ljust(4000))

        def exceeds_limit():
            world = self.start(3, config=ProtocolConfig(1, (), state_bytes=12_000, queue=QueueConfig(QUEUE_BYTES)))
            load(4)
            world.crash(3)
            load(4)
            world.restart(3)
            sources = [self.replica(node_id).server for node_id in (1, 2)]
            world.run_until(lambda: any(source.pins for source in sources), 3, "a fetch", 0.0001)
            world.crash(3)
            world.run(SERVED_S + 1)
            load(24)
            world.run(0.5)
            return max(log_bytes(world, world.disks[node_id].begin) for node_id in (1, 2)) > 2 * QUEUE_BYTES

        self.assert_prevents("silent_member_pins_the_log", exceeds_limit)

    def test_follower_with_a_transit_time_fetches_a_payload_that_was_lost(self):
        def stays_behind():
            world = self.start(3)
            world.network.slow_s.update({(2, 3): 0.1, (3, 1): 0.2})  # a payload arrives before its fetched copy
            for number in range(4):
                self.commit(2, b"k=%d" % number)
                world.run(0.6)
            self.assertGreater(self.replica(3).follower.transit.timeout_s, 0)
            world.network.slow_s = {(2, 3): 0.02, (1, 3): 0.15}  # the link is back when the ORDER arrives
            self.commit(2, b"k=last")
            world.network.break_link(2, 3, "the connection was reset")
            world.run(3)
            return world.nodes[3].recorder.registers[b"k"] != b"last"

        self.assert_prevents("transit_wait_never_ends", stays_behind)
