"""A member returns from a pause while the cluster keeps writing. All times are virtual."""

from collections import Counter

from twisted.trial import unittest

from tests.core.samples import config
from tests.simulation.machines.impairments import Cycle, Machines
from tests.simulation.world import World
from tests.tiers import extended
from txvbcast.config import QueueConfig
from txvbcast.core.queue import fetch_sources
from txvbcast.core.replication import follower
from txvbcast.core.replication.compaction import SERVED_TIMES
from txvbcast.core.transactions import participant
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Entries, Mode, Order, Propose, Standing

SIZE = 8000


class Arrivals(SimObserver):
    """Counts how often each payload reaches node 3, and the entries that it fetches from each member."""

    def __init__(self) -> None:
        self.payloads, self.fetched = Counter(), Counter()

    def on_delivery(self, sender, to, sent_s, message, by_link) -> None:
        if to == 3 and isinstance(message, Entries):
            self.payloads.update(entry.flight.id for entry in message.entries if entry.flight)
            self.fetched[sender] += len(message.entries)
        elif to == 3 and isinstance(message, Propose):
            self.payloads[message.flight.id] += 1
        elif to == 3 and isinstance(message, Order) and message.proposal:
            self.payloads[message.proposal.id] += 1


class ReturnCase(unittest.SynchronousTestCase):
    """Node 3 pauses, while ``rate`` writes per second arrive at node ``via``."""

    rate, via, mode = 20, 1, Mode.BROADCAST

    def start(self, nodes=3, witnesses=frozenset(), **settings) -> World:
        self.patch(fetch_sources, "SPARED_ENTRIES", 32)
        self.patch(follower, "SKIPPED_BYTES", 4 * SIZE)
        self.arrivals = Arrivals()
        self.world = World(nodes=nodes, config=config(**settings), observers=(self.arrivals,), witnesses=witnesses)
        self.world.run_until(self.world.quiet, 10, "the cluster has a master")
        self.write()
        return self.world

    def write(self) -> None:
        if not self.world.nodes[self.via].frozen:
            self.world.submit(self.via, b"%d=" % len(self.world.outcomes) + bytes(SIZE), self.mode)
        self.world.clock.post(1 / self.rate, self.write)

    def replica(self, node_id):
        return self.world.nodes[node_id].driver.replica

    def pause(self, seconds, link_share=0.0) -> None:
        """Pause node 3 with an announcement. Afterwards, the writes use ``link_share`` of its link."""
        world, absences = self.world, self.world.nodes[3].driver.absences
        begun = absences.begin("freeze", 60.0)
        world.run_until(lambda: begun.called, 10, "the absence is confirmed")
        world.freeze(3)
        for peer in world.nodes.keys() - {3}:
            world.network.break_link(peer, 3, "its send buffer is full")
        world.run(seconds)
        if link_share:
            world.network.inbound_bytes_per_s[3] = self.rate * (SIZE + 500) / link_share
        world.thaw(3)
        absences.end(self.successResultOf(begun).change_id, "done")

    def wait_until_normal(self, within_s) -> float:
        """Return how many seconds of writes node 3 lacks when the master marks it as normal."""

        def is_normal() -> bool:
            master = self.world.master()
            return bool(master) and self.replica(master).journal.table[3].standing is Standing.NORMAL

        self.world.run_until(is_normal, within_s, "node 3 is normal", 0.01)
        return (self.replica(self.world.master()).journal.committed - self.replica(3).journal.stored) / self.rate


class ThinLinkTests(ReturnCase):
    def assert_returns(self, pause_s, link_share=0.6, repeated=0.0) -> None:
        self.start()
        self.pause(pause_s, link_share)
        self.assertLess(self.wait_until_normal(1.5 * pause_s * link_share / (1 - link_share) + 1), 1)
        payloads, first_window = self.arrivals.payloads, follower.WINDOW_BYTES // SIZE  # asked again on a new link
        self.assertLessEqual(payloads.total(), (1 + repeated) * len(payloads) + first_window)

    @extended
    def test_member_is_not_normal_after_a_fetch_that_took_as_long_as_its_pause(self) -> None:
        self.assert_returns(6, link_share=0.5)

    def test_payloads_cross_the_link_once(self) -> None:
        self.assert_returns(12)

    def test_backlog_of_many_times_the_held_bytes_is_worked_off(self) -> None:
        self.patch(participant, "LAGGING_BYTES_MAX", 16 * SIZE)
        self.assert_returns(6, repeated=0.1)

    @extended
    def test_backlog_of_many_times_the_buffered_entries_is_worked_off(self) -> None:
        self.patch(follower, "AHEAD_MAX", 16)
        self.assert_returns(6, repeated=0.1)


@extended
class FollowerWritesTests(ThinLinkTests):
    via = 2


@extended
class VotedWritesTests(ThinLinkTests):
    mode = Mode.TWO_PHASE


class QueuedOrdersTests(ReturnCase):
    def test_entries_that_are_queued_on_a_link_are_not_fetched(self) -> None:
        world = self.start()
        world.network.inbound_bytes_per_s[3] = self.rate * (SIZE + 500) / 0.6
        self.rate = 40
        world.run(2)
        self.rate = 20
        self.assertGreater(self.replica(1).journal.tail - self.replica(3).journal.tail, 10)
        world.run_until(lambda: self.replica(1).journal.tail == self.replica(3).journal.tail, 2, "node 3 is current")
        self.assertLess(self.arrivals.fetched.total(), 4)


class QueuedProposalsTests(QueuedOrdersTests):
    via = 2

    def test_fetch_of_a_late_payload_leaves_out_the_queued_orders(self) -> None:
        self.rate = 0.01
        world = self.start()
        world.run(1)
        world.network.inbound_bytes_per_s[3] = 20 * SIZE
        world.network.clog(2, 3, world.clock.seconds() + 60)
        for via in [1] * 5 + [2] + [1] * 25:
            world.submit(via, b"%d=" % len(world.outcomes) + bytes(SIZE), self.mode)
            world.run(0.004)
        world.run(5)
        self.assertEqual(self.replica(3).journal.tail, self.replica(1).journal.tail)
        self.assertLess(self.arrivals.fetched.total(), 4)


class LargeOrdersTests(ReturnCase):
    """Each payload needs longer than a heartbeat timeout to reach node 3, which is normal."""

    rate = 1.2

    def setUp(self) -> None:
        self.start().network.inbound_bytes_per_s[3] = self.rate * (SIZE + 500) / 0.6

    def assert_stays_current(self) -> None:
        self.world.run(20)
        self.assertLessEqual(self.replica(1).journal.tail - self.replica(3).journal.tail, 1)
        self.assertLessEqual(self.arrivals.fetched.total(), 5)

    def test_payloads_in_transit_are_not_fetched(self) -> None:
        self.assert_stays_current()

    def test_payloads_in_transit_are_not_fetched_while_commits_wait_for_them(self) -> None:
        Machines(self.world).change(2, disk_hangs=True)
        self.assert_stays_current()


class LargeProposalsTests(LargeOrdersTests):
    via = 2

    def test_payload_that_stays_away_is_fetched(self) -> None:
        world = self.world
        world.run(10)
        del world.network.inbound_bytes_per_s[3]
        world.network.clog(2, 3, world.clock.seconds() + 60)
        seq = self.replica(1).journal.tail + 1
        world.run_until(lambda: self.replica(3).journal.tail >= seq, 3, "node 3 has fetched the entry")


class PausedCoordinatorTests(ReturnCase):
    via = 2

    def test_earlier_pause_of_the_follower_does_not_delay_its_fetch(self) -> None:
        world = self.start()
        world.freeze(3, loses_packets=True)
        world.run(0.3)
        world.thaw(3)
        world.run(1.02)
        world.network.clog(2, 3, world.clock.seconds() + 60)
        seq = self.replica(1).journal.tail + 1
        world.run_until(lambda: self.replica(1).journal.tail >= seq, 1, "the master has the payload", 0.0001)
        world.freeze(2)
        world.run_until(lambda: self.replica(3).journal.tail >= seq, 0.15, "node 3 has fetched the entry")


class SlowMemberTests(ReturnCase):
    def assert_becomes_normal(self, lag_s, witnesses=frozenset(), **faults) -> None:
        self.start(witnesses=witnesses)
        self.pause(1)
        Machines(self.world).change(3, **faults)
        self.assertLess(self.wait_until_normal(40), lag_s)

    def test_member_with_syncs_of_one_second_becomes_normal(self) -> None:
        self.assert_becomes_normal(5, sync_s=1.0)

    def test_member_with_syncs_of_one_second_works_off_more_than_it_can_hold(self) -> None:
        self.patch(participant, "LAGGING_BYTES_MAX", 16 * SIZE)
        self.start()
        self.pause(8)
        Machines(self.world).change(3, sync_s=1.0)
        self.assertLess(self.wait_until_normal(15), 5)

    @extended
    def test_witness_with_syncs_of_one_second_becomes_normal(self) -> None:
        self.assert_becomes_normal(5, frozenset({3}), sync_s=1.0)

    def test_member_with_four_percent_of_a_cpu_becomes_normal(self) -> None:
        self.assert_becomes_normal(1, cpu_stalls=Cycle(0.096, 0.004))

    def test_distant_member_becomes_normal(self) -> None:
        self.assert_becomes_normal(1, delay_s=0.15)


class SourceTests(ReturnCase):
    def test_follower_serves_the_fetch_after_all_links_have_reopened(self) -> None:
        self.start()
        self.pause(6)
        self.wait_until_normal(2)
        self.assertGreater(self.arrivals.fetched[2], 10 * self.arrivals.fetched[1])

    def test_follower_that_is_behind_is_passed_over(self) -> None:
        Machines(self.start(nodes=5)).change(5, disk_hangs=True)
        self.pause(3)
        self.wait_until_normal(2)
        self.assertGreater(self.arrivals.fetched[2] + self.arrivals.fetched[4], 10 * self.arrivals.fetched[1])

    def test_master_serves_the_fetch_if_the_follower_is_unreachable(self) -> None:
        self.start().network.part({2}, {3})
        self.pause(3)
        self.wait_until_normal(1)
        self.assertEqual(set(self.arrivals.fetched), {1})


class SingleSnapshotTests(ReturnCase):
    """While node 2 sends its snapshot, the master drops the entries after it."""

    RETAINED_BYTES = 25 * SIZE

    def setUp(self) -> None:
        self.start(state_bytes=5 * SIZE, queue=QueueConfig(max_bytes=self.RETAINED_BYTES))
        self.patch(participant, "LAGGING_BYTES_MAX", 0)
        self.pause(4, link_share=0.9)
        self.wait_for(0.1)
        self.assertEqual(self.replica(3).follower.transfer.source, 2)

    def progress(self) -> list[float]:
        events = [event for *_, event in self.world.events if "received_bytes" in event]
        return [event["received_bytes"] / event["receiving_bytes"] for event in events]

    def wait_for(self, fraction) -> None:
        self.world.run_until(lambda: max(self.progress(), default=0) >= fraction, 30, "the snapshot arrives")

    def outrun(self, fraction=0.0) -> None:
        transfer = self.replica(3).follower.transfer
        self.world.run_until(lambda: self.replica(1).journal.begin > transfer.seq, 10, "the master drops entries")
        self.assertLess(self.progress()[-1], 1)
        self.rate = 1
        self.wait_for(fraction)

    def freeze(self, node_id, seconds) -> None:
        self.world.freeze(node_id, loses_packets=True)
        self.world.run(seconds)
        self.world.thaw(node_id)

    def assert_one_transfer(self) -> None:
        self.wait_until_normal(30)
        self.assertEqual(self.progress(), sorted(set(self.progress())))

    def test_source_pauses_at_the_beginning(self) -> None:
        self.rate = 1
        self.freeze(2, 2)
        self.assert_one_transfer()

    def test_source_pauses_after_the_last_chunk(self) -> None:
        self.outrun(1)
        self.freeze(2, 2)
        self.assert_one_transfer()

    def test_receiver_pauses_during_the_snapshot(self) -> None:
        self.outrun()
        self.freeze(3, 10)
        self.assert_one_transfer()

    @extended
    def test_receiver_pauses_while_the_following_entries_are_in_flight(self) -> None:
        self.outrun(1)
        self.world.run(0.2)
        self.freeze(3, 10)
        self.assert_one_transfer()

    def test_defragmentation_and_handover(self) -> None:
        self.outrun()
        for node_id in (1, 2):
            self.world.nodes[node_id].driver.snapshotter.rewrite(self.replica(node_id).journal.dispatched)
        moved = self.world.nodes[2].driver.move_master(2)
        self.assert_one_transfer()
        self.successResultOf(moved)

    def test_source_that_stays_silent_after_the_last_chunk_is_replaced(self) -> None:
        self.outrun(1)
        self.world.freeze(2)
        self.wait_until_normal(30)
        self.assertEqual(self.progress().count(1), 2)

    @extended
    def test_source_retains_a_limited_size(self) -> None:
        self.world.freeze(3)
        self.world.run(8)
        journal = self.replica(2).journal
        self.assertLess(journal.bytes_above(journal.begin), (SERVED_TIMES + 0.5) * self.RETAINED_BYTES)

    @extended
    def test_source_retains_the_entries_for_a_limited_time(self) -> None:
        self.outrun()
        self.rate = 0.01
        self.world.freeze(3)
        self.world.run(55)
        self.assertLess(self.replica(2).journal.begin, self.replica(1).journal.begin)
        self.world.run(10)
        self.assertEqual(self.replica(2).journal.begin, self.replica(1).journal.begin)
