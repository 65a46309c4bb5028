"""Observe delivers every leader and every proclamation in order, or fails."""

from tests.api.etcd.test_watch_delivery import LARGE, OBSERVE, DeliveryCase, delete, put
from txvbcast.api.etcd import observe
from txvbcast.api.etcd.proto.messages import LeaderRequest
from txvbcast.api.grpc.calls import Code
from txvbcast.kv import history
from txvbcast.kv.watches import cursor as watch_cursor
from txvbcast.wire.kv_operations import Command, Compact, DeleteRangeOp, Txn, TxnCommand, encode_command

COMPACTED = Code.OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"


class ObserveTests(DeliveryCase):
    def observe(self) -> None:
        self.stream = self.client.call(OBSERVE, LeaderRequest(name=b"n"))

    def values(self) -> list[bytes]:
        return [response.kv.value for response in self.client.take_responses(OBSERVE, self.stream)]

    def apply_together(self, *commands: Command) -> None:
        """Apply commands before the observer learns of any of them, as if they shared a log entry."""
        self.driver.kv.defer_notifications()
        for command in commands:
            self.driver.submit("kv", encode_command(command))
        self.driver.kv.publish()

    def shorten_history(self) -> None:
        self.patch(history, "CHANGES", 10)
        self.patch(history, "PART_CHANGES", 5)

    def test_proclamations_of_one_entry_have_their_own_responses_and_revisions(self) -> None:
        self.apply(put(b"n/1", b"a"), put(b"n/2", b"waits"))
        self.observe()
        self.apply_together(put(b"n/1", b"b"), put(b"n/2", b"still waits"), put(b"n/1", b"b"), put(b"n/1", b"c"))
        found = [(each.kv.value, each.header.revision) for each in self.client.take_responses(OBSERVE, self.stream)]
        self.assertEqual(found, [(b"a", 3), (b"b", 4), (b"b", 6), (b"c", 7)])

    def test_leaders_that_come_and_go_within_one_entry_are_reported(self) -> None:
        self.observe()
        first = put(b"n/9", b"a"), put(b"n/2", b"early"), put(b"n/5", b"never"), put(b"n/2", b"b"), delete(b"n/5")
        self.apply_together(*first, delete(b"n/9"), put(b"n/2", b"c"), delete(b"n/2"), put(b"n/2", b"d"))
        self.assertEqual(self.values(), [b"a", b"b", b"c", b"d"])

    def test_candidates_that_are_deleted_with_the_leader_never_lead(self) -> None:
        self.patch(watch_cursor, "CHANGES_AT_ONCE", 2)
        self.apply(*[put(b"n/%d" % number, b"%d" % number) for number in range(8)])
        self.observe()
        self.apply(DeleteRangeOp(b"n/0", b"n/7"))
        self.assertEqual(self.values(), [b"0", b"7"])

    def test_candidates_of_one_transaction_lead_in_the_order_of_their_keys(self) -> None:
        self.observe()
        self.apply(TxnCommand((Txn((), 2), put(b"n/2", b"b"), put(b"n/1", b"a"))), delete(b"n/1"))
        self.assertEqual(self.values(), [b"a", b"b"])

    def test_queue_that_is_longer_than_the_observer_remembers_is_followed_in_order(self) -> None:
        self.patch(observe, "CANDIDATES_MAX", 2)
        keys = [b"n/%d" % number for number in reversed(range(9))]
        self.apply(*[put(key, key) for key in keys[:3]])
        self.observe()
        self.apply_together(*[put(key, key) for key in keys[3:]], *map(delete, keys))
        self.assertEqual(self.values(), keys)

    def test_stream_fails_if_a_proclamation_is_dropped_before_a_long_queue_is_read_again(self) -> None:
        self.patch(observe, "CANDIDATES_MAX", 1)
        self.apply(put(b"n/1", b"a"), put(b"n/2", b"b"))
        self.observe()
        self.apply(delete(b"n/1"), put(b"n/2", b"c"), put(b"n/2", b"d"), Compact(6))
        self.assertEqual((self.client.status(self.stream), self.values()), (COMPACTED, [b"a"]))

    def test_slow_observer_gets_every_proclamation(self) -> None:
        self.apply(put(b"n/1", LARGE))
        self.stop_reading()
        self.observe()
        self.apply(put(b"n/1", b"a"), put(b"n/1", b"b"), delete(b"n/1"), put(b"n/2", b"c"))
        self.read()
        self.assertEqual(self.values(), [LARGE, b"a", b"b", b"c"])

    def test_proclamations_in_a_snapshot_are_delivered(self) -> None:
        self.apply(put(b"n/1", b"a"))
        self.observe()
        self.miss(put(b"n/1", b"b"), put(b"n/1", b"c"))
        self.assertEqual(self.values(), [b"a", b"b", b"c"])

    def test_stream_continues_after_dropped_events_if_no_proclamation_is_lost(self) -> None:
        self.shorten_history()
        self.apply(put(b"n/1", b"a"))
        self.observe()
        self.miss(put(b"n/1", b"b"), *[put(b"other")] * 40, put(b"n/1", b"c"), put(b"n/1", b"d"))
        self.assertEqual((self.client.status(self.stream), self.values()), (None, [b"a", b"b", b"c", b"d"]))

    def test_stream_fails_if_a_proclamation_may_have_been_dropped(self) -> None:
        self.shorten_history()
        for missed in [put(b"n/1", b"b")] * 2, [delete(b"n/1")], [delete(b"n/1"), put(b"n/1")]:
            self.setUp()
            self.apply(put(b"n/1", b"a"))
            self.observe()
            self.miss(*missed, *[put(b"other")] * 40)
            self.assertEqual((self.client.status(self.stream), self.values()), (COMPACTED, [b"a"]))

    def test_compaction_does_not_end_an_observer_that_keeps_up(self) -> None:
        self.observe()
        self.apply(put(b"other"), put(b"other"), Compact(3), put(b"n/1", b"a"))
        self.assertEqual(self.values(), [b"a"])

    def test_cancelled_stream_leaves_no_watch(self) -> None:
        self.observe()
        self.client.h2.reset_stream(self.stream)
        self.client.pump()
        self.assertEqual(self.driver.kv._listeners, [])
