"""Tests of ``instance_barrier``, with the production client on a simulated cluster."""

from random import Random

from twisted.internet.defer import CancelledError, Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.simulation.machines.loop_client import SimLoopClient
from tests.simulation.world import World
from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.client import BadRequest, ClientClosed, async_external
from txvbcast.errors import Committed, NoQuorum, Overloaded
from txvbcast.sim.client_links import ClientConditions, ClientLinks
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.kv import put_payload
from txvbcast.wire.messages import Mode

KEEP_BYTES = 10_000


class Journal:
    """A resource manager that lists its payloads, and fails to apply ``fail``."""

    name = "journal"

    def __init__(self, applied_seq=0):
        self.applied_seq, self.payloads, self.restores = applied_seq, [], 0

    def prepare(self, tx):
        return True

    def abort(self, tx): ...

    def commit(self, tx):
        if tx.payload == b"fail":
            raise ZeroDivisionError("cannot apply")
        self.payloads.append(tx.payload)
        return b""

    def snapshot(self):
        return b" ".join([b"journal", *self.payloads])

    def restore(self, state, seq):
        self.payloads = state.split()[1:]
        self.restores += 1


class Hosting(SimObserver):
    def on_world(self, world):
        super().on_world(world)
        world.further_managers = self.make_managers

    def make_managers(self):
        manager = ExternalManager(Journal.name, KEEP_BYTES, default_vote=False)
        manager.work_bytes = 1  # each entry takes a poll
        return [manager, manager.state]


class BarrierTests(SynchronousTestCase):
    def setUp(self):
        self.links = ClientLinks(Random(1), ClientConditions())
        self.world = World(1, 3, observers=[Hosting(), self.links])
        self.until(self.world.settled)
        self.client, self.journal, self.committed = self.connect(1), Journal(), []

    def connect(self, number):
        return SimLoopClient(number, self.links, self.links.addresses[::-1])  # node 3 is its home

    def until(self, condition):
        self.world.run_until(condition, 30, "the test's condition")

    def wait(self, deferred):
        """Return the result or the exception of ``deferred``."""
        results = []
        deferred.addErrback(lambda failure: failure.value).addCallback(results.append)
        self.until(lambda: results)
        return results[0]

    def serve(self):
        return Deferred.fromCoroutine(self.client.serve(self.journal))

    def barrier(self, timeout=5.0):
        return Deferred.fromCoroutine(self.client.instance_barrier(self.journal, timeout))

    def submit(self, payload, rm=Journal.name, mode=Mode.BROADCAST):
        committed = self.wait(self.world.nodes[1].driver.submit(rm, payload, mode))
        self.assertIsInstance(committed, Committed)
        return committed.seq

    def commit(self, count, size_bytes=1):
        for _ in range(count):
            self.committed.append(b"%0*d" % (size_bytes, len(self.committed)))
            self.last_seq = self.submit(self.committed[-1])

    def check_current(self, timeout=5.0):
        """Check the instance in the instant in which a barrier returns."""
        seen = self.barrier(timeout).addCallback(lambda seq: (seq >= self.last_seq, [*self.journal.payloads]))
        self.assertEqual(self.wait(seen), (True, self.committed))

    def check_fails(self, barrier, kind, text):
        error = self.wait(barrier)
        self.assertIs(type(error), kind)
        self.assertIn(text, str(error))

    def test_barrier_waits_for_the_replay(self):
        self.commit(20)
        self.serve()
        self.until(lambda: self.journal.payloads)
        self.assertLess(len(self.journal.payloads), 10)
        self.check_current()

    def test_barrier_waits_for_serve_to_begin(self):
        self.commit(3)
        self.world.clock.post(1.0, self.serve)
        self.check_current()

    def test_barrier_on_an_idle_manager_returns_promptly_and_writes_nothing(self):
        self.serve()
        for count in (0, 2, 0):
            self.commit(count)
            self.world.run(1.0)
            seq, begun_s = self.submit(put_payload("key", b"value"), "kv"), self.world.clock.seconds()
            self.assertIsInstance(self.wait(self.barrier()), int)
            self.assertLess(self.world.clock.seconds() - begun_s, 0.1)
            self.assertEqual(self.world.nodes[1].driver.applied, seq)

    def test_barrier_waits_for_a_node_that_is_behind(self):
        self.serve()
        self.commit(1)
        self.check_current()
        self.world.freeze(3, loses_packets=True)
        self.commit(10)
        self.world.thaw(3)
        self.check_current()

    def test_barrier_follows_a_guest_to_another_node(self):
        self.serve()
        self.commit(1)
        self.check_current()
        self.world.freeze(3)
        self.commit(10)
        self.check_current()
        self.assertEqual(self.world.nodes[self.client.node_id].managers[0].to_json()["guests"], 1)

    def test_barrier_waits_for_the_restore_of_a_snapshot(self):
        Deferred.fromCoroutine(self.connect(2).serve(Journal()))
        self.commit(8, size_bytes=1000)  # the last one exceeds KEEP_BYTES
        self.until(lambda: self.world.nodes[3].managers[0].state.seq >= self.last_seq)
        manager = self.world.nodes[3].managers[0]
        for _ in self.committed:
            manager._outbox.drop(manager.state.seq)
        self.world.clock.post(1.0, self.serve)
        self.check_current()
        self.assertEqual(self.journal.restores, 1)

    def test_barrier_fails_without_a_quorum(self):
        self.serve()
        self.commit(1)
        self.check_current()
        self.world.freeze(1)
        self.world.freeze(2)
        self.assertIsInstance(self.wait(self.barrier()), NoQuorum)

    def test_position_from_another_history_does_not_pass(self):
        self.journal = Journal(applied_seq=1000)
        barrier = self.barrier()
        self.world.run(1.0)
        self.assertIsInstance(self.wait(self.serve()), BadRequest)
        self.check_fails(barrier, NoQuorum, "the log ends at")

    def test_failure_of_the_instance_fails_open_and_later_barriers_at_once(self):
        self.submit(b"fail")
        barrier = self.barrier(timeout=600)
        self.world.run(1.0)
        self.assertIsInstance(self.wait(self.serve()), ZeroDivisionError)
        for each in (barrier, self.barrier(timeout=600)):
            self.check_fails(each, NoQuorum, "serve() has ended with ZeroDivisionError (cannot apply)")

    def test_asynchronous_commit_does_not_count_as_applied(self):
        self.journal.commit = lambda tx: Deferred()
        self.commit(1)
        barrier = self.barrier()
        self.assertIsInstance(self.wait(self.serve()), TypeError)
        self.check_fails(barrier, NoQuorum, "must apply the transaction synchronously")

    def test_barrier_fails_after_serve_is_cancelled_and_works_for_the_next_instance(self):
        serving = self.serve()
        self.commit(1)
        self.check_current()
        serving.cancel()
        self.failureResultOf(serving, CancelledError)
        self.check_fails(self.barrier(), NoQuorum, "serve() has ended with CancelledError")
        self.journal = Journal()
        self.world.clock.post(1.0, self.serve)
        self.check_current()
        self.assertEqual(len(self.client._instances._served._runners), 1)

    def test_another_instance_of_the_same_name_does_not_count(self):
        Deferred.fromCoroutine(self.client.serve(Journal()))
        begun_s = self.world.clock.seconds()
        self.check_fails(self.barrier(timeout=2), NoQuorum, "does not serve that object")
        self.assertAlmostEqual(self.world.clock.seconds() - begun_s, 2, places=1)

    def test_closing_the_client_fails_open_and_later_barriers(self):
        barrier = self.barrier(timeout=600)
        self.world.run(1.0)
        self.client._close_all()
        for each in (barrier, self.barrier()):
            self.check_fails(each, ClientClosed, "the client is closed")

    def test_barriers_above_the_limit_are_rejected_until_one_is_cancelled(self):
        self.commit(3)
        barriers = [self.barrier() for _ in range(async_external.BARRIERS_MAX)]
        self.failureResultOf(self.barrier(), Overloaded)
        self.serve()
        barriers[0].cancel()
        self.failureResultOf(barriers[0], CancelledError)
        self.check_current()
        self.assertTrue(all(self.wait(each) >= self.last_seq for each in barriers[1:]))
        self.assertEqual(self.client._instances._barriers, {})

    def test_cancelled_wait_leaves_nothing_behind(self):
        barrier = self.barrier()
        self.world.run(1.0)
        barrier.cancel()
        self.failureResultOf(barrier, CancelledError)
        self.assertEqual(self.client._instances._barriers, {})

    def test_barrier_that_commit_begins_ends_after_the_whole_entry(self):
        seen, commit = [], self.journal.commit

        def commit_with_barrier(tx):
            self.barrier().addCallback(lambda _: seen.append(len(self.journal.payloads)))
            return commit(tx)

        self.journal.commit = commit_with_barrier
        self.commit(2)
        self.serve()
        self.until(lambda: seen == [2, 2])

    def test_prepare_may_await_a_barrier(self):
        self.journal.prepare = lambda tx: self.barrier().addCallback(lambda _: True)
        self.serve()
        for node_id in (1, 2):
            client = SimLoopClient(1 + node_id, self.links, [self.links.addresses[node_id - 1]])
            Deferred.fromCoroutine(client.serve(Journal()))
        self.world.run(1.0)
        self.submit(b"voted", mode=Mode.TWO_PHASE)

    def test_callback_of_a_barrier_can_cancel_serve(self):
        self.commit(20)
        serving = self.serve()
        self.wait(self.barrier().addCallback(lambda _: serving.cancel()))
        self.failureResultOf(serving, CancelledError)

    def test_invalid_arguments_are_rejected(self):
        by_name = Deferred.fromCoroutine(self.client.instance_barrier(Journal.name))
        self.check_fails(by_name, TypeError, "the object that is passed to serve(), got str")
        self.failureResultOf(self.barrier(timeout=0), ValueError)
