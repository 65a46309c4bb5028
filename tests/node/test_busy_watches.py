"""Watches that a node cannot serve in time slow down only its own writers of their keys, in simulated clusters."""

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from tests.kv.test_many_watches import GAP, Sink
from tests.simulation.world import World
from tests.tiers import cpu_bound
from txvbcast.config import KvConfig
from txvbcast.kv import retention
from txvbcast.kv.service import KeyValueService
from txvbcast.kv.watches import engine as watches
from txvbcast.kv.watches import event_buffer
from txvbcast.kv.watches.cursor import REVISION, Cursor
from txvbcast.runtime import pacer
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.key_range import with_prefix
from txvbcast.wire.kv import put_payload
from txvbcast.wire.kv_operations import Compact
from txvbcast.wire.messages import Mode

#: No response combines two such values. A node sends one of them per reactor turn, so a crowd takes 0.2 s for a write.
VALUE = bytes(100_000)
TURN_S, CROWD = 0.02, 10
WRITES, WRITERS = 100, 4
#: A request that takes longer has waited for the watches.
PROMPT_S = 0.1


class ShortHistory(SimObserver):
    def on_life(self, node: SimNode) -> None:
        node.kv_config = KvConfig(history_bytes=80 * len(VALUE))


@cpu_bound
class BusyWatchTests(SynchronousTestCase):
    """The key history holds 40 overwrites, and so does the watch buffer."""

    def setUp(self) -> None:
        self.patch(event_buffer, "BYTES_MAX", 0)
        for module, name in (pacer, "WORK_PER_TURN"), (watches, "EVENTS_PER_TURN"), (watches, "HURRY_WORK_MAX"):
            self.patch(module, name, 400)
        self.world = World(1, 3, observers=[ShortHistory()])
        self.until(self.world.quiet)
        self.master = self.world.master()
        self.follower, self.other = sorted(self.world.nodes.keys() - {self.master})
        self.services = {k: self.service(node) for k, node in self.world.nodes.items()}
        self.latencies_s: list[float] = []

    def service(self, node: SimNode) -> KeyValueService:
        """Return a service whose reactor turns take time."""
        slow = SimpleNamespace(
            seconds=node.clock.seconds, callLater=lambda delay_s, *call: node.clock.callLater(delay_s or TURN_S, *call)
        )
        return KeyValueService(node.driver, node.kv_managers[0], slow, node.assembled.leases)

    def until(self, condition: Callable[[], object]) -> float:
        began_s = self.world.clock.seconds()
        self.world.run_until(condition, 120.0, "the condition", 0.01)
        return self.world.clock.seconds() - began_s

    def watch(self, node: int, prefix: bytes = b"busy/", count: int = CROWD) -> list[Sink]:
        engine, sinks = self.services[node].watches, [Sink([]) for _ in range(count)]
        for sink in sinks:
            sink.watch = engine.add(with_prefix(prefix), Cursor(REVISION, engine.upcoming(REVISION)), sink)
        return sinks

    def start_job(self, node: int, writes: int) -> None:
        async def write() -> None:
            for _ in range(writes // WRITERS):
                began_s = self.world.clock.seconds()
                await self.services[node].write(put_payload("busy/a", VALUE), Mode.BROADCAST, 30.0, None)
                self.latencies_s.append(self.world.clock.seconds() - began_s)

        for _ in range(WRITERS):
            Deferred.fromCoroutine(write())

    def run_job(self, node: int, writes: int = WRITES) -> None:
        self.start_job(node, writes)
        self.until(lambda: len(self.latencies_s) == writes)

    def check_prompt(self, request: Any) -> None:
        results: list[Any] = []
        Deferred.fromCoroutine(request).addBoth(results.append)
        self.assertLess(self.until(lambda: results), PROMPT_S)
        self.assertNotIsInstance(results[0], Failure)

    def check_bystanders(self) -> None:
        """Check that every node promptly serves reads, and writes of other keys in every mode."""

        async def read(node: int) -> None:
            await self.world.nodes[node].driver.read_barrier()

        for node, service in self.services.items():
            self.check_prompt(read(node))
            for mode in Mode:
                self.check_prompt(service.write(put_payload("quiet/a", b""), mode, 30.0, None))

    def check_outrun_watches(self, watched: int, writer: int) -> None:
        crowd, [quiet] = self.watch(watched), self.watch(watched, b"quiet/", 1)
        self.run_job(writer)
        self.assertLess(max(self.latencies_s), PROMPT_S)
        self.check_bystanders()
        self.until(lambda: all(GAP in sink.revisions for sink in crowd))
        for sink in crowd:
            self.assertEqual(sink.revisions, [*range(2, 1 + len(sink.revisions)), GAP])
        self.assertEqual(len(quiet.revisions), len(self.services) * len(Mode))
        self.assertNotIn(GAP, quiet.revisions)

    def test_master_cancels_watches_instead_of_delaying_the_writers_of_a_follower(self) -> None:
        self.check_outrun_watches(self.master, self.follower)

    def test_follower_cancels_watches_instead_of_lagging(self) -> None:
        self.check_outrun_watches(self.follower, self.master)

    def check_compaction(self, node: int) -> None:
        """Move the events that a crowd is waiting for to the end of the buffer."""
        self.patch(retention, "GRACE_POLLS", 0)
        crowd, writes = self.watch(node, count=3 * CROWD), 36
        self.run_job(self.other, writes)
        self.check_prompt(self.services[self.other].execute(Compact(self.services[self.other].revision)))
        self.until(lambda: self.services[node].watches.oldest(REVISION) > writes)
        self.check_bystanders()
        self.assertLess(len(crowd[0].revisions), writes / 4)
        self.until(lambda: all(len(sink.revisions) == writes for sink in crowd))
        self.assertEqual({tuple(sink.revisions) for sink in crowd}, {tuple(range(2, 2 + writes))})

    def test_compaction_beside_late_watches_on_the_master_delays_no_other_client(self) -> None:
        self.check_compaction(self.master)

    def test_compaction_beside_late_watches_on_a_follower_delays_no_other_client(self) -> None:
        self.check_compaction(self.follower)

    def test_own_writers_wait_for_the_watches_but_other_clients_do_not(self) -> None:
        crowd = self.watch(self.follower)
        self.start_job(self.follower, WRITES)
        self.until(lambda: max(self.latencies_s, default=0) > PROMPT_S)
        self.check_bystanders()
        self.until(lambda: all(len(sink.revisions) == WRITES or GAP in sink.revisions for sink in crowd))
        self.assertEqual({(len(set(sink.revisions)), GAP in sink.revisions) for sink in crowd}, {(WRITES, False)})
