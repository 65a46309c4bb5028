"""Many watches cost a limited amount of work per reactor turn, and lose nothing while they wait for theirs."""

from collections.abc import Callable

from twisted.internet.defer import succeed
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.api.fake_node import FakeNode
from tests.kv.snapshots import install_snapshot
from tests.turns import most_per_turn, turn
from txvbcast.kv import history
from txvbcast.kv.watches import engine as watches
from txvbcast.kv.watches import event_buffer
from txvbcast.kv.watches.cursor import ENTRY, REVISION, Batch, Cursor, Unit
from txvbcast.kv.watches.engine import Watches
from txvbcast.kv.watches.subscription import Watch, WatchSet
from txvbcast.runtime import pacer
from txvbcast.wire.key_range import KeyRange, with_prefix
from txvbcast.wire.kv_operations import Command, Compact, PutOp, encode_command

WATCHES, PER_TURN = 200, 20
GAP = -1


class Sink:
    """Records the revisions of the delivered events, and adds each batch or gap to ``calls``."""

    watch: Watch
    is_full = False

    def __init__(self, calls: list[Batch | None]) -> None:
        self.calls = calls
        self.revisions: list[int] = []

    def on_batch(self, batch: Batch) -> None:
        self.revisions += batch.encoded.setdefault(Sink, [event.after.modified for event in batch.events])
        self.calls.append(batch)

    def on_compacted(self, oldest: int) -> None:
        self.revisions.append(GAP)
        self.calls.append(None)


class CrowdCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(pacer, "WORK_PER_TURN", PER_TURN * pacer.SEND_WORK)
        self.patch(watches, "EVENTS_PER_TURN", PER_TURN * pacer.SEND_WORK)
        self.patch(history, "PART_CHANGES", 4)
        self.node, self.master, self.clock = FakeNode(), FakeNode(), Clock()
        for node in (self.node, self.master):
            node.begin_revisions()
            node.kv.store.begin_discarding()
        self.watches = Watches(self.node.kv, self.clock, lambda: succeed(None))
        self.calls: list[Batch | None] = []
        self.watch_set = WatchSet()
        self.sinks: list[Sink] = []

    def watch(self, key_range: KeyRange, unit: Unit = REVISION, first: int = 0) -> Sink:
        sink = Sink(self.calls)
        cursor = Cursor(unit, first or self.watches.upcoming(unit))
        sink.watch = self.watches.add(key_range, cursor, sink, watch_set=self.watch_set)
        self.watches.start(sink.watch)
        return sink

    def crowd(self, unit: Unit = REVISION, first: int = 0) -> None:
        self.sinks += [self.watch(with_prefix(b"k"), unit, first) for _ in range(WATCHES)]

    def apply(self, *commands: Command) -> None:
        for command in commands:
            for node in (self.node, self.master):
                node.submit("kv", encode_command(command))

    def put(self, count: int) -> None:
        self.apply(*[PutOp(b"k", b"")] * count)

    def miss(self, *commands: Command) -> None:
        for command in commands:
            self.master.submit("kv", encode_command(command))
        install_snapshot(self.master.kv, self.node.kv)
        self.node.applied = self.master.applied

    def assert_paced(self, action: Callable[[], object] = lambda: None) -> None:
        self.assertLessEqual(most_per_turn(self.clock, self.calls.__len__, action), 2 * PER_TURN)

    def assert_complete(self) -> None:
        expected = tuple(range(2, self.node.kv.store.revision + 1))
        self.assertEqual({tuple(sink.revisions) for sink in self.sinks}, {expected})


class PacingTests(CrowdCase):
    def test_single_watch_is_served_at_once_and_without_a_timer(self) -> None:
        sink = self.watch(with_prefix(b"k"))
        self.put(2)
        self.assertEqual((sink.revisions, self.clock.getDelayedCalls()), ([2, 3], []))

    def test_burst_on_one_prefix_is_paced_and_coalesced(self) -> None:
        self.crowd()
        self.assert_paced(lambda: self.put(30))
        self.assert_complete()
        self.assertEqual((len(self.calls), self.clock.getDelayedCalls()), (WATCHES, []))

    def test_watches_by_entry_are_paced_and_share_their_reads(self) -> None:
        self.crowd(ENTRY)
        self.assert_paced(lambda: self.put(30))
        self.assert_complete()
        self.assertLess(len(set(map(id, self.calls))), WATCHES / 10)

    def test_entries_for_different_watches_share_one_limit(self) -> None:
        keys = [b"%03d" % number for number in range(WATCHES)]
        sinks = [self.watch(KeyRange(key, key + b"\0")) for key in keys]
        self.assert_paced(lambda: self.apply(*[PutOp(key, b"") for key in keys]))
        self.assertEqual([sink.revisions for sink in sinks], [[2 + number] for number in range(WATCHES)])

    def test_overlapping_ranges_get_their_own_events_in_order(self) -> None:
        ranges = [KeyRange(b"%03d" % low, b"%03d" % (low + 90) if low % 3 else None) for low in range(300)]
        keys, sinks = [b"%03d" % (number * 67 % 400) for number in range(30)], [*map(self.watch, ranges)]
        self.assert_paced(lambda: self.apply(*[PutOp(key, b"") for key in keys]))
        expected = [[revision for revision, key in enumerate(keys, 2) if each.has(key)] for each in ranges]
        self.assertEqual([sink.revisions for sink in sinks], expected)

    def test_large_values_reach_fewer_watches_per_turn(self) -> None:
        self.crowd()
        self.assertEqual(
            most_per_turn(self.clock, self.calls.__len__, lambda: self.apply(PutOp(b"k", bytes(1 << 20)))), 1
        )

    def test_watches_that_resume_together_are_paced_and_survive_a_compaction(self) -> None:
        self.put(5)
        self.assert_paced(lambda: (self.crowd(first=2), self.apply(Compact(6))))
        self.assert_complete()

    def test_gap_in_a_snapshot_ends_watches_over_several_turns(self) -> None:
        self.crowd()
        self.assert_paced(lambda: self.miss(*[PutOp(b"k", b"")] * 3, Compact(4)))
        self.assertEqual([sink.revisions for sink in self.sinks], [[GAP]] * WATCHES)

    def test_progress_is_reported_under_steady_writes_and_overtakes_no_event(self) -> None:
        self.crowd()
        self.put(2)
        reported: list[int] = []
        self.watches.when_advanced(
            self.watch_set, lambda: reported.append(self.watches.synced_revision(self.watch_set))
        )
        for _ in range(4 * WATCHES // PER_TURN):
            turn(self.clock)
            self.put(1)
            self.assertLess(self.watches.synced_revision(self.watch_set), self.node.kv.store.revision)
            delivered = [self.watches.delivered_revision(sink.watch) for sink in self.sinks]
            self.assertEqual(delivered, [1 + len(sink.revisions) for sink in self.sinks])
        [revision] = reported
        self.assertGreaterEqual(revision, 3)


class EventBufferTests(CrowdCase):
    def test_compaction_ends_only_a_watch_that_is_added_after_it(self) -> None:
        self.crowd()
        self.crowd(ENTRY)
        self.put(30)
        self.apply(Compact(30))
        self.assertEqual(self.watch(with_prefix(b"k"), first=5).revisions, [GAP])
        self.clock.advance(0)
        self.assert_complete()
        events = [event for batch in self.calls if batch for event in batch.events]
        self.assertEqual({event.after.modified for event in events if event.before is None}, {2})

    def test_compaction_spares_quiet_watches_that_wait_for_their_position(self) -> None:
        self.patch(watches, "QUIET_CHANGES", 10)
        self.crowd(ENTRY)
        self.apply(*[PutOp(b"other", b"")] * 10)
        turn(self.clock)
        self.apply(PutOp(b"other", b""), Compact(12))
        self.assert_paced()
        self.assertEqual([sink.revisions for sink in self.sinks], [[]] * WATCHES)

    def test_trimmed_history_and_a_snapshot_end_no_watch(self) -> None:
        self.patch(history, "CHANGES", 10)
        self.crowd()
        self.put(50)
        self.miss(*[PutOp(b"k", b"")] * 5)
        self.put(50)
        self.assert_paced()
        self.assert_complete()

    def test_revision_jump_ends_the_waiting_watches(self) -> None:
        self.crowd()
        self.put(1)
        turn(self.clock)
        self.put(2)
        self.node.kv.jump_revision(0, self.node.applied)
        self.assert_paced()
        self.assertEqual({tuple(sink.revisions) for sink in self.sinks}, {(2, GAP)})

    def test_writes_pay_for_their_delivery_before_the_buffer_overflows(self) -> None:
        self.patch(history, "CHANGES", 10)
        self.patch(event_buffer, "EVENTS_MAX", 100)
        self.crowd()
        self.put(400)
        self.clock.advance(0)
        self.assert_complete()

    def stall(self) -> list[Sink]:
        """Let two watches stop reading before a burst, and return them."""
        self.patch(history, "CHANGES", 10)
        self.crowd()
        stalled = [self.sinks.pop(), self.sinks.pop()]
        for sink in stalled:
            sink.is_full = True
        self.put(30)
        self.clock.advance(0)
        return stalled

    def read(self, sink: Sink) -> list[int]:
        sink.is_full = False
        sink.watch.resume()
        self.clock.advance(0)
        return sink.revisions

    def test_events_are_kept_for_a_full_stream_but_not_for_a_stalled_one(self) -> None:
        slow, stalled = self.stall()
        self.clock.advance(event_buffer.IDLE_INTERVAL_S)
        self.assertEqual(self.read(slow), [*range(2, 32)])
        self.clock.pump([event_buffer.IDLE_INTERVAL_S] * 2)
        self.assertEqual((self.read(stalled), self.clock.getDelayedCalls()), ([GAP], []))

    def test_stalled_watches_keep_no_buffer_once_it_has_dropped_their_events(self) -> None:
        self.stall()
        self.clock.pump([event_buffer.IDLE_INTERVAL_S] * 2)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def check_limit(self, name: str, value: int) -> None:
        self.patch(event_buffer, name, value)
        _, stalled = self.stall()
        for _ in range(5):
            self.put(30)
            self.clock.advance(0)
        self.assertEqual(self.read(stalled), [GAP])
        self.assert_complete()

    def test_number_of_kept_events_is_limited(self) -> None:
        self.check_limit("EVENTS_MAX", 100)

    def test_size_of_kept_events_is_limited(self) -> None:
        self.check_limit("BYTES_MAX", 100 * history.CHANGE_BYTES)
