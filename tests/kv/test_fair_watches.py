"""Costly watches delay no others, and writers pay for their delivery in bounded steps."""

import weakref
from collections.abc import Callable

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.api.fake_node import FakeNode
from tests.api.native.native_case import FACTS, HELLO, submit
from tests.kv.test_many_watches import GAP, Sink
from tests.turns import most_per_turn, turn
from txvbcast.api.native.registry import ClientConnections
from txvbcast.kv import history
from txvbcast.kv.watches import engine as watches
from txvbcast.kv.watches import event_buffer
from txvbcast.kv.watches.cursor import ENTRY, REVISION, Batch, Cursor, Unit
from txvbcast.kv.watches.delivery import BYTES_PER_WORK
from txvbcast.kv.watches.subscription import WatchSet
from txvbcast.kv.watches.turns import FairQueue
from txvbcast.wire.client_messages import Committed
from txvbcast.wire.key_range import KeyRange, with_prefix
from txvbcast.wire.kv import put_payload
from txvbcast.wire.kv_operations import PutOp, Txn, TxnCommand, encode_command
from txvbcast.wire.messages import Mode

CROWD = 100
#: The node sends ten such values per reactor turn.
VALUE = bytes(watches.EVENTS_PER_TURN // 10 * BYTES_PER_WORK)
BUSY = with_prefix(b"busy/")


class FairCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.patch(history, "BYTES_MAX", 8 * len(VALUE))
        self.patch(event_buffer, "BYTES_MAX", 32 * len(VALUE))
        self.node, self.clock = FakeNode(), Clock()
        self.node.begin_revisions()
        self.service = self.node.service(self.clock)
        self.watches = self.service.watches
        self.calls: list[Batch | None] = []

    def watch(self, key_range: KeyRange, unit: Unit = REVISION, watch_set: WatchSet | None = None) -> Sink:
        sink = Sink(self.calls)
        sink.watch = self.watches.add(key_range, Cursor(unit, self.watches.upcoming(unit)), sink, watch_set=watch_set)
        return sink

    def put(self, key: bytes, value: bytes = b"") -> None:
        self.node.submit("kv", encode_command(PutOp(key, value)))


class TurnTests(FairCase):
    def check_bystanders(self, crowd: list[Sink]) -> None:
        """Check that cheap watches of every kind pass a crowd's events, and that the crowd then gets all of them."""
        others = [self.watch(with_prefix(b"leader/"), unit) for unit in (REVISION, ENTRY) for _ in range(10)]
        for _ in range(3):
            self.put(b"busy/a", VALUE)
        turn(self.clock)
        self.put(b"leader/a")
        turn(self.clock)
        self.assertEqual([sink.revisions for sink in others], [[5]] * len(others))
        self.assertLess(len(self.calls), CROWD)
        self.clock.advance(0)
        self.assertEqual([sink.revisions for sink in crowd], [[2, 3, 4]] * CROWD)

    def test_crowd_on_one_prefix_delays_no_other_watch(self) -> None:
        self.check_bystanders([self.watch(BUSY) for _ in range(CROWD)])

    def test_crowd_on_different_ranges_delays_no_other_watch(self) -> None:
        self.check_bystanders([self.watch(KeyRange(b"busy/", b"c%d" % number)) for number in range(CROWD)])

    def test_crowd_by_log_entry_delays_no_other_watch(self) -> None:
        self.check_bystanders([self.watch(BUSY, ENTRY) for _ in range(CROWD)])

    def test_costly_groups_take_turns(self) -> None:
        first, second = ([self.watch(with_prefix(key)) for _ in range(CROWD)] for key in (b"a", b"b"))
        for key in (b"a", b"a", b"a", b"b"):
            self.put(key, VALUE)
        while not second[-1].revisions:
            self.assertTrue(turn(self.clock))
        self.assertLess(sum(len(sink.revisions) for sink in first), 1.1 * CROWD)

    def test_waiter_of_a_lock_or_election_passes_the_watches_of_its_own_range(self) -> None:
        for _ in range(CROWD):
            self.watch(BUSY)
        self.put(b"busy/a", VALUE)
        changed = self.watches.next_change([BUSY])
        self.put(b"busy/b")
        self.successResultOf(changed)

    def test_progress_waits_only_for_the_events_of_its_own_watch_set(self) -> None:
        busy, quiet = WatchSet(), WatchSet()
        self.watch(with_prefix(b"quiet/"), watch_set=quiet)
        for _ in range(CROWD):
            self.watch(BUSY, watch_set=busy)
        self.put(b"busy/a", VALUE)
        self.assertEqual([self.watches.synced_revision(each) for each in (busy, quiet)], [1, 2])
        self.assertTrue(self.watches.is_current)

    def test_round_that_outlasts_the_idle_interval_of_the_buffer_loses_nothing(self) -> None:
        crowd = [self.watch(BUSY) for _ in range(CROWD)]
        for _ in range(15):
            self.put(b"busy/a", VALUE)
        while turn(self.clock):
            self.clock.rightNow += event_buffer.IDLE_INTERVAL_S / 2
        self.assertEqual({tuple(sink.revisions) for sink in crowd}, {tuple(range(2, 17))})

    def test_overflow_ends_only_the_watches_that_cannot_be_served(self) -> None:
        crowd, quiet = [self.watch(BUSY) for _ in range(10 * CROWD)], self.watch(with_prefix(b"quiet/"))
        for _ in range(60):
            self.put(b"busy/a", VALUE)
            turn(self.clock)
        self.put(b"quiet/a")
        self.clock.advance(0)
        self.assertEqual(({sink.revisions[-1] for sink in crowd}, quiet.revisions), ({GAP}, [62]))


class WriterTests(FairCase):
    WRITES = 60

    def check_delivery(self, crowd: list[Sink], write: Callable[[], object]) -> None:
        most = most_per_turn(self.clock, self.calls.__len__, write)
        self.assertLessEqual(most, 10 + 2 + 2)
        self.assertEqual({tuple(sink.revisions) for sink in crowd}, {tuple(range(2, 2 + self.WRITES))})

    def write_remotely(self, events: int, value: bytes) -> int:
        """Apply one write of another node per reactor turn, and return the most batches that a turn sends."""
        puts = [PutOp(b"busy/%d" % number, value) for number in range(events)]
        payload = encode_command(TxnCommand((Txn((), events), *puts)))

        def write(count: int) -> None:
            self.node.submit("kv", payload)
            if count > 1:
                self.clock.callLater(0, write, count - 1)

        return most_per_turn(self.clock, self.calls.__len__, lambda: write(self.WRITES))

    def check_small_remote_events(self, unit: Unit) -> None:
        """Write four times as much as the node sends per reactor turn without those payments."""
        events, crowd = 125, [self.watch(BUSY, unit) for _ in range(20)]
        self.patch(watches, "EVENTS_PER_TURN", watches.EVENTS_PER_TURN // 2)
        self.write_remotely(events, bytes(len(VALUE) // events))
        expected = tuple(revision for revision in range(2, 2 + self.WRITES) for _ in range(events))
        self.assertEqual({tuple(sink.revisions) for sink in crowd}, {expected})

    def test_small_events_of_other_nodes_pay_at_once(self) -> None:
        self.check_small_remote_events(REVISION)

    def test_small_events_of_other_nodes_pay_for_watches_by_log_entry(self) -> None:
        self.check_small_remote_events(ENTRY)

    def test_large_values_of_other_nodes_cancel_watches_instead_of_lengthening_reactor_turns(self) -> None:
        crowd = [self.watch(BUSY) for _ in range(CROWD)]
        for sink in crowd:
            sink.on_compacted = lambda oldest, sink=sink: sink.revisions.append(GAP)
        self.assertLessEqual(self.write_remotely(1, VALUE), 10 + 2)
        for sink in crowd:
            self.assertEqual(sink.revisions, [*range(2, 1 + len(sink.revisions)), GAP])

    def test_payment_at_once_is_proportional_to_the_events_of_the_write(self) -> None:
        events = 5
        for _ in range(CROWD):
            self.watch(BUSY).on_compacted = lambda oldest: None
        most = self.write_remotely(events, bytes(len(VALUE) // events))
        self.assertLessEqual(most, 10 + 2 + events * watches.HURRY_WORK / (watches.EVENTS_PER_TURN // 10))

    def test_payments_at_once_have_a_limit_per_reactor_turn(self) -> None:
        self.patch(watches, "HURRY_WORK_MAX", watches.EVENTS_PER_TURN)
        for _ in range(CROWD):
            self.watch(BUSY).on_compacted = lambda oldest: None
        self.assertLessEqual(self.write_remotely(125, bytes(len(VALUE) // 125)), 10 + 10 + 2)

    def check_own_writes(self, send: Callable[[], Deferred[object]]) -> None:
        """Send each write in the turn after the previous response, to more watches than it can pay for at once."""

        def write(count: int) -> None:
            if count:
                send().addCallback(lambda _: self.clock.callLater(0, write, count - 1))

        self.check_delivery([self.watch(BUSY) for _ in range(4 * CROWD)], lambda: write(self.WRITES))

    def execute(self, key: bytes = b"busy/a", value: bytes = VALUE) -> Deferred[object]:
        return Deferred.fromCoroutine(self.service.execute(PutOp(key, value)))

    def test_etcd_writer_waits_for_the_rest(self) -> None:
        self.check_own_writes(self.execute)

    def test_http_writer_waits_for_the_rest(self) -> None:
        payload = put_payload("busy/a", VALUE)
        self.check_own_writes(lambda: Deferred.fromCoroutine(self.service.write(payload, Mode.BROADCAST, 1, None)))

    def test_native_writer_waits_for_the_rest(self) -> None:
        responses: list[Deferred[object]] = []
        connection = ClientConnections(self.node, [self.service], FACTS).open(
            lambda message: isinstance(message, Committed) and responses[-1].callback(None), lambda: None
        )
        connection.received(HELLO)

        def send() -> Deferred[object]:
            responses.append(Deferred())
            connection.received(submit(len(responses), put_payload("busy/a", VALUE), rm="kv"))
            return responses[-1]

        self.check_own_writes(send)

    def indebted(self) -> tuple[list[Sink], Deferred[object]]:
        """Write until a response waits, and return the watches and that response."""
        crowd = [self.watch(BUSY) for _ in range(4 * CROWD)]
        for _ in range(self.WRITES):
            if not (response := self.execute()).called:
                return crowd, response
        raise self.failureException("no writer has waited")

    def test_write_that_costs_little_does_not_wait(self) -> None:
        self.watch(with_prefix(b"leader/"))
        self.indebted()
        self.successResultOf(self.execute(b"leader/a", b""))

    def test_writer_does_not_wait_for_clients_that_stop_reading(self) -> None:
        crowd, response = self.indebted()
        for sink in crowd:
            sink.is_full = True
        self.clock.advance(0)
        self.successResultOf(response)
        for _ in range(self.WRITES):
            self.successResultOf(self.execute())
            turn(self.clock)

    def test_writer_keeps_waiting_if_the_streams_drain_within_a_turn(self) -> None:
        crowd, response = self.indebted()
        self.patch(watches, "EVENTS_PER_TURN", 5 * len(crowd))  # enough to find every stream full
        for sink in crowd:
            sink.is_full = True
        turn(self.clock)
        for sink in crowd:
            sink.is_full = False
            sink.watch.resume()
        turn(self.clock)
        self.assertNoResult(response)

    def test_writer_continues_when_the_watches_end(self) -> None:
        crowd, response = self.indebted()
        for sink in crowd:
            sink.watch.cancel()
        self.clock.advance(0)
        self.successResultOf(response)
        self.assertEqual(self.clock.getDelayedCalls(), [])


class FairQueueTests(SynchronousTestCase):
    def test_items_get_equal_work_and_removed_ones_none(self) -> None:
        queue, costs, served = FairQueue[str](), {"cheap": 1, "costly": 10, "removed": 1}, []
        for item, work in costs.items():
            queue.add(item, work)
        queue.remove("removed")
        for _ in range(33):
            served.append(queue.pop())
            queue.add(served[-1], costs[served[-1]])
        self.assertEqual([served.count(item) for item in costs], [30, 3, 0])

    def test_head_starts_pass_a_round_but_do_not_starve_it(self) -> None:
        queue, served = FairQueue[object](), []
        for number in range(3):
            queue.add(number, 100)
        queue.pop()
        for _ in range(8):
            queue.add("new", -5)
            served.append(queue.pop())
        self.assertEqual(served, ["new"] * 5 + [1, 2, "new"])

    def test_removed_item_is_released_once_the_others_have_had_their_turns(self) -> None:
        queue: FairQueue[Sink] = FairQueue()
        first, removed = Sink([]), Sink([])
        queue.add(first, 1)
        queue.add(removed, 2)
        queue.remove(removed)
        reference = weakref.ref(removed)
        del removed
        self.assertIs(queue.pop(), first)
        self.assertIsNone(reference())
