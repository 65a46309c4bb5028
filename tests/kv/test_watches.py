"""The watch engine: many waiting events, large revisions, fairness, and reads that are held back."""

from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.api.fake_node import FakeNode
from tests.kv.snapshots import install_snapshot
from txvbcast.kv.watches import cursor as watch_cursor
from txvbcast.kv.watches import engine as watches
from txvbcast.kv.watches.cursor import ENTRY, REVISION, Batch, Cursor, Unit
from txvbcast.kv.watches.engine import Watches
from txvbcast.kv.watches.subscription import Watch
from txvbcast.wire.key_range import with_prefix
from txvbcast.wire.kv import put_payload
from txvbcast.wire.kv_operations import Compact, DeleteRangeOp, encode_command


class Sink:
    """Records the names of the delivered events, and the gap if there is one."""

    watch: Watch
    is_full = False
    examined = 0

    def __init__(self) -> None:
        self.received: list[str | int] = []

    def on_batch(self, batch: Batch) -> None:
        self.received += [event.name for event in batch.events]
        self.examined += batch.examined

    def on_compacted(self, oldest: int) -> None:
        self.received.append(oldest)


class WatchesTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(watch_cursor, "CHANGES_AT_ONCE", 5)
        self.patch(watches, "EVENTS_PER_TURN", 10)
        self.node, self.clock = FakeNode(), Clock()
        self.node.begin_revisions()
        self.held: list[Deferred[None]] | None = None
        self.watches = Watches(self.node.kv, self.clock, self.readable)
        self.names = [f"k{number:02}" for number in range(40)]
        for name in self.names:
            self.node.submit("kv", put_payload(name, b""))

    def readable(self) -> Deferred[None]:
        if self.held is None:
            return succeed(None)
        self.held.append(Deferred())
        return self.held[-1]

    def watch(self, prefix: bytes, unit: Unit = REVISION, first: int = 0) -> Sink:
        sink = Sink()
        sink.watch = self.watches.add(with_prefix(prefix), Cursor(unit, first or self.watches.upcoming(unit)), sink)
        self.watches.start(sink.watch)
        return sink

    def delete_all(self) -> None:
        self.node.submit("kv", encode_command(DeleteRangeOp(b"k", None)))

    def test_large_revision_is_dispatched_over_several_turns_before_later_events(self) -> None:
        sinks = [self.watch(prefix, unit) for unit in (REVISION, ENTRY) for prefix in (b"k", b"k39", b"x")]
        self.delete_all()
        self.node.submit("kv", put_payload("k39", b""))
        self.assertEqual([sink.received for sink in sinks], [[]] * 6)
        self.clock.advance(0)
        self.assertEqual([sink.received for sink in sinks], [[*self.names, "k39"], ["k39", "k39"], []] * 2)

    def test_snapshot_that_lacks_the_next_events_ends_synced_watches(self) -> None:
        sinks, source = [self.watch(b"k", unit) for unit in (REVISION, ENTRY)], FakeNode()
        source.begin_revisions()
        for name in (*self.names, "k missed", "k retained"):
            source.submit("kv", put_payload(name, b""))
        source.submit("kv", encode_command(Compact(source.kv.store.revision)))
        install_snapshot(source.kv, self.node.kv)
        self.clock.advance(0)
        self.assertEqual([sink.received for sink in sinks], [[self.watches.oldest(unit)] for unit in (REVISION, ENTRY)])

    def test_sink_that_raises_is_ended_and_the_others_miss_nothing(self) -> None:
        broken, sink = self.watch(b"k"), self.watch(b"k")
        self.patch(broken, "on_batch", lambda batch: 1 / 0)
        self.delete_all()
        self.clock.advance(0)
        self.assertEqual((broken.received, sink.received), ([self.watches.oldest(REVISION)], self.names))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_progress_does_not_pass_events_that_are_not_dispatched_yet(self) -> None:
        sink, calls = self.watch(b"k39", ENTRY), []
        self.delete_all()
        self.watches.when_current(lambda: calls.append(self.watches.is_current))
        self.assertEqual((self.watches.is_current, self.watches.delivered_seq(sink.watch), calls), (False, 41, []))
        self.clock.advance(0)
        self.assertEqual((self.watches.delivered_seq(sink.watch), calls), (42, [True]))

    def test_position_within_an_entry_does_not_skip_the_events_of_a_later_entry(self) -> None:
        """The client has read part of an entry on another node, and this node has not applied that entry yet."""
        sink = Sink()
        sink.watch = self.watches.add(with_prefix(b"x"), Cursor(ENTRY, self.watches.upcoming(ENTRY), 5), sink)
        self.watches.start(sink.watch)
        self.delete_all()
        self.clock.advance(0)
        self.node.submit("kv", put_payload("x", b""))
        self.clock.advance(0)
        self.assertEqual(sink.received, ["x"])

    def test_many_lagging_watches_share_one_limit_per_turn(self) -> None:
        sinks = [self.watch(b"k", first=2) for _ in range(10)]
        self.held = []
        self.clock.advance(0)
        self.held.pop().callback(None)
        self.assertEqual([len(sink.received) for sink in sinks], [10, 10] + [5] * 8)
        self.held = None
        self.clock.advance(0)
        self.assertEqual([sink.received for sink in sinks], [self.names] * 10)

    def test_quiet_watches_that_resume_one_after_another_share_one_pass(self) -> None:
        for number in range(5000):
            self.node.submit("kv", put_payload(f"busy/{number % 100}", b""))
        self.node.submit("kv", put_payload("k07", b""))
        sinks = []
        for name in self.names:
            sinks.append(self.watch(name.encode(), first=42))
            self.clock.advance(0)
        self.assertEqual([name for sink in sinks for name in sink.received], ["k07"])
        self.assertFalse(any(sink.watch.is_behind for sink in sinks))
        self.assertLess(sum(sink.examined for sink in sinks), 5000)

    def test_history_is_not_read_until_the_store_is_readable(self) -> None:
        self.held = []
        sink = self.watch(b"k00", first=2)
        self.assertEqual(sink.received, [])
        self.held.pop().callback(None)
        self.assertEqual(sink.received, ["k00"])

    def test_next_change_fires_once_and_leaves_nothing_behind(self) -> None:
        changed = self.watches.next_change([with_prefix(b"k00"), with_prefix(b"k01")])
        self.node.submit("kv", put_payload("other", b""))
        self.assertNoResult(changed)
        self.delete_all()
        self.clock.advance(0)
        self.successResultOf(changed)
        self.assertEqual((len(self.watches), self.clock.getDelayedCalls()), (0, []))
