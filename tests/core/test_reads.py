"""Tests of when the master serves a linearizable read, and of which response a node accepts."""

from typing import Any

import msgspec
from twisted.trial import unittest

from tests.core.samples import config, stored
from tests.simulation.world import World
from txvbcast.core.base import inputs
from txvbcast.core.base.context import TURN, ReplicaContext
from txvbcast.core.base.effects import Send
from txvbcast.core.replica import Replica
from txvbcast.core.terms.reads import QuorumChecks
from txvbcast.sim.base.outcomes import ClientRead
from txvbcast.wire.messages import QuorumCheck, Read, ReadAt


class ConfirmingReadTests(unittest.SynchronousTestCase):
    """Node 2 asks the master, node 1."""

    def start(self, nodes: int) -> Read:
        """Settle a cluster, and return the request that node 2 sends for a read."""
        self.world = World(1, nodes)
        self.world.run_until(self.world.quiet, 30.0, "everything is settled")
        self.step(2, inputs.ReadRequested(1, 5.0))
        [request] = [each for each in self.step(2, inputs.TimerFired(TURN)) if isinstance(each, Read)]
        return request

    def step(self, node_id: int, event: inputs.Input) -> list[Any]:
        """Pass an input to a replica, and return the messages that it sends over its links."""
        replica = self.world.nodes[node_id].driver.replica
        return [each.message for each in replica.step(replica.context.now_s, event) if isinstance(each, Send)]

    def responses(self, request: Read) -> set[type]:
        return {type(each) for each in self.step(1, inputs.Received(2, request))}

    def test_request_and_master_are_a_quorum_of_three(self) -> None:
        self.assertEqual(self.responses(self.start(3)), {ReadAt})

    def test_five_nodes_need_a_check(self) -> None:
        self.assertEqual(self.responses(self.start(5)), {QuorumCheck})

    def test_request_without_the_epoch_or_the_registered_disk_confirms_nothing(self) -> None:
        request = self.start(3)
        for fields in ({"epoch": msgspec.UNSET}, {"epoch": request.epoch + 1}, {"disk_id": "new-other"}):
            self.assertNotIn(ReadAt, self.responses(msgspec.structs.replace(request, **fields)), fields)

    def test_master_that_was_paused_first_confirms_its_quorum(self) -> None:
        request = self.start(3)
        self.step(1, inputs.PauseSeen(5.0, "a test", False))
        self.assertNotIn(ReadAt, self.responses(request))


class QuickestQuorumTests(unittest.SynchronousTestCase):
    """Consecutive reads on the master, node 1, between two heartbeats."""

    def start(self, nodes: int) -> set[int]:
        """Settle a cluster, and return the followers that the second of two reads asks."""
        world = self.world = World(1, nodes)
        world.run_until(world.quiet, 30.0, "everything is settled")
        self.replica = world.nodes[1].driver.replica
        self.asked: set[int] = set()
        send = ReplicaContext.send

        def record(context: ReplicaContext, to: int, message: Any) -> None:
            if isinstance(message, QuorumCheck):
                self.asked.add(to)
            send(context, to, message)

        self.patch(ReplicaContext, "send", record)
        self.wait_for_heartbeat()
        self.assertEqual(self.read(), set(range(2, nodes + 1)))
        return self.read()

    def wait_for_heartbeat(self) -> None:
        beat = self.replica.heartbeats.beat
        self.world.run_until(lambda: self.replica.heartbeats.beat > beat, 1.0, "a heartbeat is sent", 0.001)

    def read(self) -> set[int]:
        """Read within 10 ms of simulated time, and return the followers that were asked."""
        self.asked = set()
        read = self.world.read(1, b"k")
        self.world.run_until(lambda: bool(read.ended_s), 0.01, "the read ends", 0.0001)
        self.assertEqual(read.failed, "")
        return self.asked

    def test_read_asks_only_a_quorum(self) -> None:
        self.assertEqual([len(self.start(nodes)) for nodes in (1, 2, 3, 4, 5)], [0, 1, 1, 2, 2])

    def test_stopped_follower_delays_one_read_and_is_not_asked_for_the_next(self) -> None:
        quickest = self.start(5)
        for _ in range(2):
            self.world.freeze(stopped := min(quickest))
            self.assertEqual(self.read(), {2, 3, 4, 5})
            self.assertNotIn(stopped, quickest := self.read())

    def test_all_followers_are_asked_again_after_a_heartbeat(self) -> None:
        self.start(3)
        self.wait_for_heartbeat()
        self.assertEqual(self.read(), {2, 3})

    def test_master_that_was_paused_asks_all_followers(self) -> None:
        self.start(3)
        self.asked = set()
        self.replica.step(self.replica.context.now_s, inputs.PauseSeen(5.0, "a test", False))
        self.assertEqual(self.asked, {2, 3})


class MasterChangeTests(unittest.SynchronousTestCase):
    """Reads while node 1 loses its mastership."""

    def setUp(self) -> None:
        world = self.world = World(1, 3, disk_s=(0.01, 0.02))
        world.run_until(lambda: world.settled() and world.master() == 1, 20.0, "node 1 is master", 0.05)

    def write(self, node_id: int) -> None:
        """Run up to the moment at which a write is acknowledged."""
        write = self.world.submit(node_id, b"k=new")
        self.world.run_until(lambda: write.kind == "committed", 5.0, "the write commits", 0.00005)

    def result_of(self, read: ClientRead) -> tuple[bytes | None, str]:
        self.world.run_until(lambda: bool(read.ended_s), 10.0, "the read ends", 0.05)
        return read.value, read.failed

    def test_read_before_the_new_term_opens_sees_the_last_acknowledged_write(self) -> None:
        self.write(1)
        self.world.crash(1)
        self.world.run(0.001)
        for read in [self.world.read(node_id, b"k") for node_id in (2, 3)]:
            self.assertEqual(self.result_of(read), (b"new", ""))

    def test_reply_to_an_earlier_check_confirms_no_read_of_a_deposed_master(self) -> None:
        world = self.world
        world.read(1, b"k")
        world.run(0.00005)
        world.freeze(1)  # both replies wait in its sockets
        world.run_until(lambda: world.master() > 1, 10.0, "another node is master", 0.05)
        self.write(2)
        world.nodes[1].deafen()
        world.thaw(1, clock_stood=True)
        read = world.read(1, b"k")
        world.run(0.0001)
        world.nodes[1].listen()
        self.assertEqual(self.result_of(read), (b"new", ""))

    def test_unanswered_read_is_sent_to_the_new_master(self) -> None:
        self.write(1)
        self.world.freeze(1)
        for read in [self.world.read(node_id, b"k") for node_id in (2, 3)]:
            self.assertEqual(self.result_of(read), (b"new", ""))


class RestartTests(unittest.SynchronousTestCase):
    """Either side alone prevents a stale read, because the other may run an earlier version."""

    def assert_no_stale_read(self) -> None:
        """Let a deposed master finish the quorum check for a read of node 2's previous process."""
        world = World(1, 5)
        world.run_until(lambda: world.settled() and world.master() == 1, 20.0, "node 1 is master")
        now_s = world.clock.seconds()
        world.network.clogged.update({(3, 1): now_s + 3.25, (4, 1): now_s + 5, (5, 1): now_s + 5})
        world.read(2, b"k")
        world.run(0.01)
        world.freeze(1)
        world.crash(2)
        world.network.part({2}, {3, 4, 5})
        world.run(2.0)
        written = world.submit(3, b"k=1")
        world.run(1.0)
        world.restart(2)
        world.thaw(1, clock_stood=True)
        read = world.read(2, b"k")
        world.run(1.0)
        self.assertEqual((written.kind, read.seq), ("committed", None))

    def test_master_does_not_answer_a_request_from_a_lost_link(self) -> None:
        self.patch(ReplicaContext, "request_base", 0)
        self.assert_no_stale_read()

    def test_node_ignores_the_response_to_its_previous_process(self) -> None:
        self.patch(QuorumChecks, "forget", lambda self, term, peer: None)
        self.assert_no_stale_read()

    def test_nonces_differ_although_a_rolled_back_disk_repeats_the_incarnation(self) -> None:
        first, second = (Replica(config(), msgspec.structs.replace(stored(), start=start)) for start in (1, 2))
        self.assertGreater(abs(first.reads.nonce - second.reads.nonce), 10**9)
