"""Writers on other nodes do not outrun a node's watches, in simulated clusters."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kv.test_many_watches import GAP, Sink
from tests.tiers import cpu_bound, extended
from txvbcast.config import KvConfig, LimitsConfig, ProtocolConfig
from txvbcast.core.transactions import participant
from txvbcast.errors import Committed
from txvbcast.kv import watch_backlog, watches
from txvbcast.kv.service import KeyValueService
from txvbcast.kv.watch_cursor import REVISION, Cursor
from txvbcast.node import apply_loop, backpressure
from txvbcast.runtime import pacer
from txvbcast.sim.node import SimNode
from txvbcast.sim.watch import Watcher
from txvbcast.sim.world import World
from txvbcast.wire.key_range import with_prefix
from txvbcast.wire.kv import put_payload
from txvbcast.wire.kv_operations import GrantLease
from txvbcast.wire.messages import Mode

#: No response combines two such values. A node sends one of them per reactor turn, so a crowd takes 0.2 s for a write.
VALUE = bytes(100_000)
TURN_S, CROWD = 0.02, 10
WRITES, WRITERS = 100, 4
#: The time for the delivery of a flight that has a write of each writer.
FLIGHT_S = WRITERS * CROWD * TURN_S


class ShortHistory(Watcher):
    def on_life(self, node: SimNode) -> None:
        node.kv_config = KvConfig(history_bytes=4 * len(VALUE))


@extended
@cpu_bound
class BackpressureCase(SynchronousTestCase):
    """The key history holds two overwrites, and the watch backlog another 40."""

    config: ProtocolConfig | None = None

    def setUp(self) -> None:
        self.patch(watch_backlog, "BYTES_MAX", 80 * len(VALUE))
        self.patch(apply_loop, "FETCH_BYTES_MAX", 10 * len(VALUE))
        for module, name in (pacer, "WORK_PER_TURN"), (watches, "EVENTS_PER_TURN"), (watches, "HURRY_WORK_MAX"):
            self.patch(module, name, 400)
        self.world = World(1, 3, config=self.config, watchers=[ShortHistory()])
        self.until(self.world.quiet)
        self.master = self.world.master()
        self.follower, self.other = sorted(self.world.nodes.keys() - {self.master})
        self.epoch = self.view(self.master).promised
        self.services = {k: self.service(node) for k, node in self.world.nodes.items()}
        self.latencies_s: list[float] = []

    def service(self, node: SimNode) -> KeyValueService:
        """Return a service whose reactor turns take time."""
        slow = SimpleNamespace(
            seconds=node.clock.seconds, callLater=lambda delay_s, *call: node.clock.callLater(delay_s or TURN_S, *call)
        )
        return KeyValueService(node.driver, node.kv_managers[0], slow, node.assembled.leases)

    def view(self, node: int) -> Any:
        return self.world.nodes[node].driver.view

    def until(self, condition: Callable[[], object]) -> float:
        began_s = self.world.clock.seconds()
        self.world.run_until(condition, 120.0, "the condition", 0.01)
        return self.world.clock.seconds() - began_s

    def watch(self, node: int, prefix: bytes = b"busy/", count: int = CROWD) -> list[Sink]:
        engine, sinks = self.services[node].watches, [Sink([]) for _ in range(count)]
        for sink in sinks:
            sink.watch = engine.add(with_prefix(prefix), Cursor(REVISION, engine.upcoming(REVISION)), sink)
        return sinks

    def start_job(self, node: int, writes: int = WRITES, writers: int = WRITERS) -> None:
        async def write() -> None:
            for _ in range(writes // writers):
                began_s = self.world.clock.seconds()
                await self.services[node].write(put_payload("busy/a", VALUE), Mode.BROADCAST, 30.0, None)
                self.latencies_s.append(self.world.clock.seconds() - began_s)

        for _ in range(writers):
            Deferred.fromCoroutine(write())

    def outcome(self, deferred: Deferred[Any]) -> tuple[Any, float]:
        """Return a result, and the time for which it was awaited."""
        results: list[Any] = []
        deferred.addBoth(results.append)
        waited_s = self.until(lambda: results)
        return results[0], waited_s

    def put_s(self, node: int) -> float:
        """Return the time that a small write takes."""
        result, waited_s = self.outcome(self.world.nodes[node].driver.submit("kv", put_payload("quiet/a", b"")))
        self.assertIsInstance(result, Committed)
        return waited_s

    def check_delivery(self, crowd: list[Sink]) -> None:
        self.until(lambda: all(len(sink.revisions) == WRITES or GAP in sink.revisions for sink in crowd))
        self.assertEqual({(len(set(sink.revisions)), GAP in sink.revisions) for sink in crowd}, {(WRITES, False)})
        self.until(self.world.quiet)
        self.world.check()
        self.assertEqual(self.view(self.master).promised, self.epoch)

    def check_lease(self, node: int) -> None:
        """Renew a short lease through a node during the job, and check that no renewal waits for the watches."""
        service, crowd = self.services[node], self.watch(node)
        self.outcome(Deferred.fromCoroutine(service.execute(GrantLease(7, 2))))
        self.start_job(self.other)
        while len(crowd[-1].revisions) < WRITES and GAP not in crowd[-1].revisions:
            time, waited_s = self.outcome(service.keep(7))
            self.assertEqual((time.full_s, waited_s < 0.1), (2, True))
            self.world.run(0.6)
        self.check_delivery(crowd)


class MasterTests(BackpressureCase):
    def test_writers_on_a_follower_wait_for_the_watches(self) -> None:
        crowd = self.watch(self.master)
        self.start_job(self.follower)
        self.check_delivery(crowd)

    def test_writers_with_a_vote_wait_for_the_watches(self) -> None:
        crowd = self.watch(self.master)

        async def write() -> None:
            for _ in range(WRITES):
                await self.services[self.follower].write(put_payload("busy/a", VALUE), Mode.TWO_PHASE, 5.0, None)

        Deferred.fromCoroutine(write())
        self.check_delivery(crowd)

    def test_writers_on_all_nodes_finish_with_watches_on_all_nodes(self) -> None:
        crowd = [sink for node in self.services for sink in self.watch(node)]
        for node, writes in (self.master, 32), (self.follower, 32), (self.other, 36):
            self.start_job(node, writes=writes)
        self.check_delivery(crowd)
        self.assertLess(max(self.latencies_s), 2 * len(self.services) * FLIGHT_S)

    def test_renewals_do_not_wait(self) -> None:
        self.check_lease(self.master)

    def test_reads_other_watches_and_other_nodes_do_not_wait_for_the_job(self) -> None:
        self.watch(self.master)
        [quiet] = self.watch(self.master, b"quiet/", 1)
        self.start_job(self.follower)
        self.until(lambda: len(self.latencies_s) > WRITES / 2)
        for node in self.services:
            self.assertLess(self.outcome(self.world.nodes[node].driver.read_barrier())[1], 0.1)
        self.assertLess(self.put_s(self.master), 0.1)
        self.assertLess(self.put_s(self.other), 2 * FLIGHT_S + 0.1)
        self.world.run(2 * TURN_S)
        self.assertEqual(len(quiet.revisions), 2)

    def test_clients_that_have_stopped_reading_delay_no_writer(self) -> None:
        for sink in self.watch(self.master):
            sink.is_full = True
        self.start_job(self.follower)
        self.until(lambda: len(self.latencies_s) == WRITES)
        self.assertLess(max(self.latencies_s), 0.1)

    def congest(self, *proposers: int) -> list[Deferred[Committed]]:
        """Congest the master for good, and return the results of a small write through each node."""
        self.world.nodes[self.master].kv_managers[0].congestion_check = lambda: True
        results = []
        for node in proposers:
            results.append(self.world.nodes[node].driver.submit("kv", put_payload("a", b""), timeout_s=30.0))
            self.world.run(0.05)
        self.assertFalse(any(each.called for each in results))
        return results

    def test_one_flight_passes_at_each_time_limit_and_nodes_take_turns(self) -> None:
        results = self.congest(self.follower, self.follower, self.other)
        for done in [True, False, False], [True, False, True], [True, True, True]:
            self.world.run(backpressure.WAIT_S_MAX)
            self.assertEqual([each.called for each in results], done)

    def test_oldest_flight_passes_at_the_size_limit(self) -> None:
        self.patch(backpressure, "HELD_BYTES_MAX", len(VALUE))
        [held] = self.congest(self.follower)
        self.world.nodes[self.follower].driver.submit("kv", put_payload("a", VALUE))
        self.assertLess(self.outcome(held)[1], 0.1)

    def test_flights_pass_when_their_link_is_lost(self) -> None:
        results = self.congest(self.follower, self.follower)
        tail = self.view(self.master).tail
        self.world.crash(self.follower)
        self.assertLess(self.until(lambda: self.view(self.master).tail >= tail + len(results)), 0.1)
        for each in results:
            each.addErrback(lambda failure: None)

    def test_handover_does_not_wait_for_the_flights(self) -> None:
        results = self.congest(self.follower, self.follower, self.other)
        self.world.nodes[self.master].driver.move_master(self.other)
        self.assertLess(self.until(lambda: all(each.called for each in results)), 0.2)

    def test_steady_writers_get_their_speed_back(self) -> None:
        self.congest(*[self.follower] * 4)
        self.start_job(self.follower, writes=5 * WRITES)
        self.world.nodes[self.master].kv_managers[0].congestion_check = None
        self.until(lambda: len(self.latencies_s) > 5 * WRITERS)
        self.assertFalse(self.world.nodes[self.master].driver.backpressure.held)


class FollowerTests(BackpressureCase):
    def check_job(self, node: int) -> None:
        crowd = self.watch(self.follower)
        self.start_job(node)
        self.check_delivery(crowd)
        self.assertLess(max(self.latencies_s), 0.1)

    def test_follower_lags_instead_of_slowing_the_writers_on_the_master(self) -> None:
        self.check_job(self.master)

    def test_follower_lags_instead_of_slowing_the_writers_on_another_follower(self) -> None:
        self.check_job(self.other)

    def test_job_may_exceed_the_apply_backlog(self) -> None:
        self.patch(participant, "LAGGING_BYTES_MAX", 5 * len(VALUE))
        self.world.nodes[self.follower].driver.backlog.bytes_max = 30 * len(VALUE)
        self.check_job(self.master)

    def test_renewals_do_not_wait(self) -> None:
        self.check_lease(self.follower)

    def lag(self) -> list[Sink]:
        """Run a job, and return the watches of the follower, which has yet to fetch a part of it."""
        crowd = self.watch(self.follower)
        self.start_job(self.master)
        self.until(lambda: len(self.latencies_s) == WRITES)
        self.assertLess(self.view(self.follower).tail, self.view(self.master).tail - 10)
        return crowd

    def test_commit_that_needs_the_follower_ends_its_wait(self) -> None:
        self.lag()
        self.world.crash(self.other)
        self.assertLess(self.put_s(self.master), backpressure.WAIT_S_MAX + 1.0)

    def test_election_does_not_wait_for_the_watches(self) -> None:
        self.lag()
        self.world.crash(self.master)
        self.assertLess(self.put_s(self.other), 3 * self.view(self.other).config.heartbeat.timeout_s)

    def test_one_entry_is_applied_at_each_time_limit(self) -> None:
        node = self.world.nodes[self.follower]
        node.kv_managers[0].congestion_check, applied = lambda: True, node.driver.applied
        for _ in range(2):
            self.put_s(self.master)
        self.world.run(0.1)
        for count in range(3):
            self.assertEqual(node.driver.applied, applied + count)
            self.world.run(backpressure.WAIT_S_MAX)


class FullFlightTests(BackpressureCase):
    """One write fills a flight."""

    config = ProtocolConfig(1, (), limits=LimitsConfig(payload=150_000, flight_bytes=150_000))

    def test_job_that_queues_up_on_the_lagging_follower_waits_for_its_watches(self) -> None:
        crowd = self.watch(self.follower)
        self.start_job(self.follower, writers=WRITES)
        self.check_delivery(crowd)
