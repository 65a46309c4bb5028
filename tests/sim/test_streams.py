"""Simulation tests of streamed catch-up on distant and on slow links. All times are virtual."""

from collections import Counter

from twisted.trial import unittest

from tests.simulation.world import World
from tests.tiers import extended
from txvbcast.config import Address, MemberConfig, ProtocolConfig, QueueConfig
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.base.epochs import master_of
from txvbcast.core.queue.fetch_sources import SPARED_ENTRIES
from txvbcast.core.queue.streams import IN_FLIGHT_BYTES_MAX, RESPONSE_BYTES_MAX
from txvbcast.node.link_monitor import LinkMonitor
from txvbcast.sim.base.network import Conditions
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Entries, Heartbeat, Message, Order, SnapshotChunk, Standing

ROUND_TRIP_S = 0.03
MIB = 1 << 20


class Transfers(SimObserver):
    """Records the payload bytes of entries and snapshot chunks, and the longest delay of a heartbeat or an ORDER."""

    def __init__(self) -> None:
        self.received: Counter[type] = Counter()
        self.largest_bytes = 0
        self.longest_s = 0.0

    def on_delivery(self, sender: int, to: int, sent_s: float, message: Message, by_link: bool) -> None:
        size = 0
        if isinstance(message, Entries):
            size = sum(len(item) for entry in message.entries if entry.flight for item in entry.flight.items)
        elif isinstance(message, SnapshotChunk):
            size = len(message.data)
        elif isinstance(message, Heartbeat | Order):
            self.longest_s = max(self.longest_s, self.world.clock.seconds() - sent_s)
        self.received[type(message)] += size
        self.largest_bytes = max(self.largest_bytes, size)


class StreamCase(unittest.SynchronousTestCase):
    """Three nodes with a round trip of 30 ms and syncs of 2 ms."""

    def start(self, **settings: object) -> World:
        config = ProtocolConfig(1, (MemberConfig(1, "node1", Address("127.0.0.1", 8401)),), **settings)
        conditions = Conditions(delay_min_s=ROUND_TRIP_S / 2, delay_max_s=ROUND_TRIP_S / 2)
        self.transfers = Transfers()
        self.world = World(1, 3, conditions, (0.002, 0.002), config, observers=(self.transfers,))
        self.world.run_until(self.world.quiet, 10.0, "the cluster has a master")
        return self.world

    def write(self, count: int, size: int, every_s: float = 0.004) -> None:
        for _ in range(count):
            self.world.submit(1, b"%d=" % len(self.world.outcomes) + bytes(size))
            self.world.run(every_s)

    def miss(self, count: int, size: int, compacted: bool, every_s: float = 0.004) -> World:
        """Let node 3 miss ``count`` writes, and leave it stopped."""
        compacting = {"state_bytes": count * size // 4, "queue": QueueConfig(max_bytes=0)}
        world = self.start(**compacting if compacted else {})
        world.crash(3)
        self.write(count, size, every_s)
        world.run(2.0)
        return world

    def begin_snapshot(self) -> World:
        """Return once node 3 has received a part of the snapshot of node 2."""
        world = self.miss(2 * SPARED_ENTRIES, 1000, compacted=True, every_s=ROUND_TRIP_S / 4)
        world.restart(3)
        world.run_until(lambda: self.transfers.received[SnapshotChunk] > 100_000, 10.0, "a part has arrived")
        return world

    def stall_source(self) -> set[CoverageProbe]:
        """Hold back a snapshot's chunks until the master is asked instead, and return the probes that node 3 hit."""
        world = self.begin_snapshot()
        follower = world.nodes[3].driver.replica.follower
        world.network.clogged[2, 3] = world.clock.seconds() + 1.5 * world.config.heartbeat.timeout_s
        world.network.bytes_per_s[1] = 200_000  # the second transfer outlasts the stall
        world.run(ROUND_TRIP_S)
        follower.on_source_lost(2)  # a longer stall would reopen the link, which discards the chunks
        world.run_until(self.is_back, 20.0, "node 3 is back")
        return follower.context.reached

    def is_back(self) -> bool:
        master = self.world.nodes[1].driver.replica
        return master.journal.table[3].standing is Standing.NORMAL

    def finish(self) -> None:
        self.world.run_until(self.world.quiet, 10.0, "all writes are applied")
        self.assertEqual({outcome.kind for outcome in self.world.outcomes}, {"committed"})
        self.world.check()


@extended
class DistantLinkTests(StreamCase):
    def assert_fast(self, compacted: bool, kind: type) -> None:
        """One round trip per 128 KiB would take 128 of them."""
        world = self.miss(256, 64 << 10, compacted)
        world.restart(3)
        took_s = world.run_until(self.is_back, 60.0, "node 3 is back", 0.01)
        self.assertLess(took_s / ROUND_TRIP_S, 45)
        self.assertGreater(self.transfers.received[kind], IN_FLIGHT_BYTES_MAX)
        self.assertLessEqual(self.transfers.largest_bytes, RESPONSE_BYTES_MAX)
        self.finish()

    def test_missed_entries_take_few_round_trips(self) -> None:
        self.assert_fast(False, Entries)

    def test_snapshot_takes_few_round_trips(self) -> None:
        self.assert_fast(True, SnapshotChunk)

    def test_jitter_of_several_round_trips_does_not_starve_the_stream(self) -> None:
        world = self.miss(256, 64 << 10, compacted=False)
        world.network.conditions = Conditions(delay_min_s=0.0005, delay_max_s=ROUND_TRIP_S)
        world.restart(3)
        self.assertLess(world.run_until(self.is_back, 60.0, "node 3 is back", 0.01), 3.0)

    def test_frozen_node_catches_up_while_4_mb_per_second_are_written(self) -> None:
        world = self.start()
        world.freeze(3)
        world.network.break_link(1, 3, "its send buffer is full")
        self.write(750, 16 << 10)
        world.thaw(3)
        began_s = world.clock.seconds()
        while not self.is_back():
            self.assertLess(world.clock.seconds() - began_s, 1.5)
            self.write(5, 16 << 10)
        self.finish()


class InterruptionTests(StreamCase):
    def test_stalled_source_is_replaced_and_its_late_chunks_are_ignored(self) -> None:
        self.assertIn(CoverageProbe.SNAPSHOT_CHUNK_IGNORED, self.stall_source())
        self.finish()

    def test_snapshot_resumes_over_a_new_link(self) -> None:
        world = self.begin_snapshot()
        world.network.break_link(2, 3, "test")
        world.run_until(self.is_back, 10.0, "node 3 is back")
        size = world.nodes[2].driver.status()["state_on_disk"]["size_bytes"]
        self.assertLess(self.transfers.received[SnapshotChunk], size + 50_000)
        self.finish()


@extended
class SlowLinkTests(StreamCase):
    """Each node can send 200 kB/s, so that 128 KiB would delay everything else by 0.65 s."""

    RATE = 200_000

    def assert_others_go_first(self, compacted: bool) -> None:
        world = self.miss(200, 4 << 10, compacted)
        world.network.bytes_per_s = dict.fromkeys(world.nodes, self.RATE)
        epoch, began_s = world.nodes[1].driver.replica.journal.promised, world.clock.seconds()
        world.restart(3)
        while not self.is_back():
            self.assertLess(world.clock.seconds() - began_s, 2 * MIB / self.RATE, "the link is left idle")
            self.write(1, 100, 0.05)
        self.assertLess(self.transfers.longest_s, 0.25)
        self.assertEqual(world.nodes[1].driver.replica.journal.promised, epoch)
        self.assertGreater(self.transfers.received[SnapshotChunk if compacted else Entries], MIB / 2)
        self.finish()

    def test_entries_do_not_hold_up_heartbeats_and_orders(self) -> None:
        self.assert_others_go_first(compacted=False)

    def test_snapshot_does_not_hold_up_heartbeats_and_orders(self) -> None:
        self.assert_others_go_first(compacted=True)


class LargeWriteTests(unittest.SynchronousTestCase):
    """One write takes 15 heartbeat timeouts to reach node 3."""

    SIZE, RATE = 1_500_000, 250_000

    def begin(self, nodes: int) -> World:
        world = World(1, nodes)
        world.run_until(world.quiet, 10.0, "the cluster has a master", 0.05)
        world.network.inbound_bytes_per_s[3] = self.RATE
        return world

    def crossings(self, world: World) -> int:
        world.run(0.1)
        busy_s = world.run_until(lambda: world.network.queued_bytes(3) < 1000, 100.0, "the link is idle", 0.1)
        world.run_until(world.quiet, 5.0, "the write is applied", 0.05)
        return round(busy_s * self.RATE / self.SIZE)

    def test_write_crosses_once(self) -> None:
        for nodes, coordinator in ((3, 1), (5, 2)):
            world = self.begin(nodes)
            world.submit(coordinator, b"k=" + bytes(self.SIZE))
            self.assertEqual(self.crossings(world), 1)

    def test_missed_write_is_fetched_once(self) -> None:
        world = self.begin(3)
        world.crash(3)
        world.submit(1, b"k=" + bytes(self.SIZE))
        world.run(0.1)
        world.restart(3)
        world.run(0.1)
        self.assertEqual(self.crossings(world), 1)

    def test_receiver_that_keeps_asking_gets_one_copy_from_each_member(self) -> None:
        self.patch(LinkMonitor, "report_arrivals", lambda monitor: None)
        world = self.begin(3)
        world.submit(1, b"k=" + bytes(self.SIZE))
        self.assertEqual(self.crossings(world), 3)

    def test_payload_of_a_coordinator_that_stops_sending_is_fetched_from_the_master(self) -> None:
        world = self.begin(3)
        world.submit(2, b"k=" + bytes(self.SIZE))
        world.run(1.0)
        follower = world.nodes[3].driver.replica.follower
        self.assertIsNone(follower.transfer)
        world.network.drop_flow(2, 3)
        world.run_until(lambda: follower.transfer is not None, world.config.heartbeat.timeout_s, "node 3 fetches")


class ElectionTests(StreamCase):
    def test_snapshot_receiver_leaves_the_election_to_a_late_but_current_voter(self) -> None:
        world = self.begin_snapshot()
        world.network.bytes_per_s[2] = 100_000
        world.freeze(1)
        world.run(0.2)
        world.freeze(2)
        world.run(0.35)
        world.thaw(2, clock_stood=True)
        view = world.nodes[3].driver.view
        world.run_until(lambda: master_of(view.promised) != 1, 10.0, "an election begins")
        self.assertEqual(master_of(view.promised), 2)
