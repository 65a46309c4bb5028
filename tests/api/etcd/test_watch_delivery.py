"""Watches, lock waiters and observers get every event once, or an error: slow readers, compaction and snapshots."""

from typing import Any

from tests.api.etcd.stored import StoredClient, StoredSide
from tests.api.etcd.test_services import LOCK, ServicesCase
from tests.api.fake_node import FakeNode
from tests.api.grpc import in_memory_port
from tests.kv.snapshots import install_snapshot
from txvbcast.api.etcd.proto.messages import (
    CampaignRequest,
    CampaignResponse,
    Event,
    LeaderRequest,
    LockRequest,
    LockResponse,
    WatchRequest,
)
from txvbcast.api.etcd.watch import EtcdWatch
from txvbcast.api.grpc.framing import with_prefix
from txvbcast.config import EtcdConfig
from txvbcast.kv import history
from txvbcast.kv.watches import cursor as watch_cursor
from txvbcast.kv.watches import engine as watches
from txvbcast.wire.kv_operations import Command, Compact, DeleteRangeOp, GrantLease, PutOp, TxnCommand, encode_command

OBSERVE = "/v3electionpb.Election/Observe"
#: The client's flow-control window, and a value that fills the stream when the client stops reading.
WINDOW_BYTES = 65_535
LARGE = bytes(150_000)


def put(key: bytes, value: bytes = b"", lease: int = 0) -> Command:
    return PutOp(key, value, lease)


def delete(key: bytes) -> Command:
    return DeleteRangeOp(key, key + b"\0")


class DeliveryCase(ServicesCase):
    """One watch stream on a node whose store starts at revision 1.

    :ivar master: a node that applies every command, including those that the node under test misses.
    """

    def setUp(self) -> None:
        super().setUp()
        self.side.connect()
        self.client = StoredClient(self.side, WINDOW_BYTES)
        self.master = FakeNode()
        self.master.begin_revisions()
        self.driver.applied = self.master.applied
        self.stream = self.client.begin(in_memory_port.WATCH)

    def apply(self, *commands: Command) -> None:
        """Apply commands on both nodes, one entry each."""
        for command in commands:
            for node in (self.master, self.driver):
                node.submit("kv", encode_command(command))
        self.client.pump()

    def miss(self, *commands: Command) -> None:
        """Apply commands on the master only, and install its snapshot on the node under test."""
        for command in commands:
            self.master.submit("kv", encode_command(command))
        install_snapshot(self.master.kv, self.driver.kv)
        self.driver.applied = self.master.applied
        self.client.pump()

    def send(self, **request: Any) -> None:
        self.client.send(self.stream, with_prefix(WatchRequest(**request).SerializeToString()), ends=False)

    def watch(self, key: bytes, **options: Any) -> None:
        self.send(create_request={"key": key, **options})

    def stop_reading(self) -> None:
        self.client.acknowledges = False

    def read(self, size_bytes: int = 1 << 24) -> None:
        """Open the flow-control windows by ``size_bytes``."""
        for stream in (None, self.stream):
            self.client.h2.increment_flow_control_window(size_bytes, stream)
        self.client.pump()

    def responses(self) -> list[Any]:
        """Return the responses since the last call, without those that confirm a new watch."""
        return [each for each in self.client.take_responses(in_memory_port.WATCH, self.stream) if not each.created]

    def received(self) -> list[tuple[str, int]]:
        """Return the kind and revision of each event, cancellation and progress notification since the last call."""
        found: list[tuple[str, int]] = []
        for response in self.responses():
            if response.canceled:
                found.append(("compacted", response.compact_revision))
            elif not response.events:
                found.append(("progress", response.header.revision))
            for event in response.events:
                found.append(("delete" if event.type == Event.DELETE else "put", event.kv.mod_revision))
        return found


class SlowReaderTests(DeliveryCase):
    """The client stops reading until its stream is full."""

    def test_lagging_watch_resumes_after_another_watch_found_the_stream_not_full(self) -> None:
        self.watch(b"a")
        self.watch(b"b")
        self.stop_reading()
        self.apply(put(b"a", bytes(60_000)), put(b"a", bytes(90_000)), put(b"a"))  # none is sent in pieces
        self.read(50_000)
        self.apply(put(b"b"))
        self.send(progress_request={})
        self.read()
        self.assertEqual(self.received(), [("put", 2), ("put", 3), ("put", 5), ("put", 4), ("progress", 5)])

    def test_watch_is_cancelled_when_unsent_events_are_compacted(self) -> None:
        self.watch(b"a")
        self.stop_reading()
        self.apply(put(b"a", LARGE), delete(b"a"), put(b"a"), Compact(4))
        self.read()
        self.assertEqual(self.received(), [("put", 2), ("compacted", 4)])

    def test_compaction_up_to_the_first_unsent_event_loses_nothing(self) -> None:
        self.watch(b"a", prev_kv=True)
        self.stop_reading()
        self.apply(put(b"a", LARGE), put(b"other"), delete(b"a"), Compact(4))
        self.read()
        _, deleted = [event for response in self.responses() for event in response.events]
        self.assertEqual((deleted.type, deleted.kv.mod_revision, deleted.prev_kv.value), (Event.DELETE, 4, LARGE))


class CompactionTests(DeliveryCase):
    """The client keeps up."""

    def test_watch_from_the_compaction_revision_gets_its_delete_without_prev_kv(self) -> None:
        self.apply(put(b"a"), delete(b"a"), Compact(3), put(b"a"), delete(b"a"))
        self.watch(b"a", start_revision=3, prev_kv=True)
        events = [event for response in self.responses() for event in response.events]
        self.assertEqual(
            [(event.type, event.kv.mod_revision, event.HasField("prev_kv")) for event in events],
            [(Event.DELETE, 3, False), (Event.PUT, 4, False), (Event.DELETE, 5, True)],
        )

    def test_revision_jump_cancels_watches_that_wait_for_a_skipped_revision(self) -> None:
        self.watch(b"a")
        self.watch(b"a", start_revision=55)
        self.driver.kv.jump_revision(0, self.driver.applied)
        self.assertEqual(self.received(), [("compacted", self.side.store.revision)] * 2)

    def test_large_revision_arrives_in_one_response_before_progress(self) -> None:
        self.patch(watch_cursor, "CHANGES_AT_ONCE", 2)
        self.patch(watches, "EVENTS_PER_TURN", 2)
        self.apply(*[put(b"%d" % number) for number in range(7)])
        self.watch(b"0", range_end=b"9")
        self.driver.submit("kv", encode_command(DeleteRangeOp(b"0", None)))
        self.send(progress_request={})
        self.assertEqual([(len(each.events), each.header.revision) for each in self.responses()], [(7, 9), (0, 9)])

    def test_idle_watch_survives_compaction(self) -> None:
        self.watch(b"a")
        self.apply(put(b"b"), put(b"b"), put(b"b"), Compact(4), put(b"a"))
        self.assertEqual(self.received(), [("put", 5)])


class ProgressTests(DeliveryCase):
    """A client resumes after the revision of a progress notification, which must not move it backwards."""

    def test_request_is_ignored_until_every_watch_has_started(self) -> None:
        self.watch(b"a")
        self.watch(b"a", start_revision=3)
        for _ in range(2):
            self.send(progress_request={})
            self.apply(put(b"b"))
        self.assertEqual(self.received(), [])
        self.send(progress_request={})
        self.assertEqual(self.received(), [("progress", 3)])

    def test_response_does_not_pass_events_that_wait_for_the_end_of_a_large_revision(self) -> None:
        def ask_after_each_batch(watch: EtcdWatch, batch: watch_cursor.Batch) -> None:
            on_batch(watch, batch)
            watch.stream.received(WatchRequest(progress_request={}))

        on_batch = EtcdWatch.on_batch
        self.patch(watch_cursor, "CHANGES_AT_ONCE", 3)
        self.watch(b"a", range_end=b"b")
        self.stop_reading()
        self.apply(put(b"a", LARGE), put(b"a"))
        self.send(progress_request={})
        self.apply(TxnCommand(tuple(put(b"a%d" % number) for number in range(5))))
        self.patch(EtcdWatch, "on_batch", ask_after_each_batch)
        self.read()
        self.assertEqual(self.received()[:8], [("put", 2), ("put", 3), *[("put", 4)] * 5, ("progress", 4)])

    def test_periodic_notification_waits_for_the_start_revision(self) -> None:
        self.watch(b"a", start_revision=2, progress_notify=True)
        self.side.clock.advance(EtcdConfig().progress_interval_s)
        self.assertEqual(self.received(), [])
        self.apply(put(b"b"))
        self.side.clock.advance(EtcdConfig().progress_interval_s)
        self.assertEqual(self.received(), [("progress", 2)])

    def test_progress_interval_is_a_setting(self) -> None:
        side = StoredSide(EtcdConfig(progress_interval_s=5.0))
        self.client = StoredClient(side)
        self.stream = self.client.begin(in_memory_port.WATCH)
        self.watch(b"a", progress_notify=True)
        side.clock.pump([0.5] * 21)
        self.assertEqual(self.received(), [("progress", 1)] * 2)

    def test_negative_start_revision_is_rejected(self) -> None:
        self.watch(b"a", start_revision=-1)
        [response] = self.client.take_responses(in_memory_port.WATCH, self.stream)
        self.assertEqual((response.watch_id, response.created, response.canceled), (-1, True, True))
        self.assertEqual(response.cancel_reason, "etcdserver: mvcc: required revision has been compacted")


class SnapshotTests(DeliveryCase):
    """The node misses entries and installs a snapshot instead."""

    def test_events_arrive_once_and_before_progress(self) -> None:
        self.watch(b"a")
        self.miss(put(b"a"), delete(b"a"))
        self.send(progress_request={})
        self.assertEqual(self.received(), [("put", 2), ("delete", 3), ("progress", 3)])
        self.watch(b"a", start_revision=3)
        self.apply(put(b"a"))
        self.assertEqual(self.received(), [("delete", 3), ("put", 4), ("put", 4)])

    def test_backlog_is_split_into_limited_responses(self) -> None:
        self.patch(watch_cursor, "CHANGES_AT_ONCE", 2)
        self.watch(b"a")
        self.miss(*[put(b"a")] * 5)
        self.assertEqual([len(response.events) for response in self.responses()], [2, 2, 1])

    def test_watch_is_cancelled_if_the_snapshot_has_compacted_its_events(self) -> None:
        self.watch(b"a")
        self.watch(b"a", start_revision=4)
        self.miss(put(b"a"), delete(b"a"), put(b"a"), Compact(4))
        self.assertEqual(self.received(), [("put", 4), ("compacted", 4)])

    def test_watch_is_cancelled_if_the_snapshot_has_dropped_its_events(self) -> None:
        self.patch(history, "CHANGES", 10)
        self.patch(history, "PART_CHANGES", 5)
        self.watch(b"a")
        self.watch(b"a", start_revision=41)
        self.miss(*[put(b"a")] * 40)
        self.assertEqual(self.received(), [("put", 41), ("compacted", self.side.store.watched_from)])

    def test_observer_gets_the_new_leader(self) -> None:
        self.apply(put(b"n/1", b"old"))
        stream = self.client.call(OBSERVE, LeaderRequest(name=b"n"))
        self.miss(delete(b"n/1"), put(b"n/2", b"new"))
        self.assertEqual(
            [response.kv.value for response in self.client.take_responses(OBSERVE, stream)], [b"old", b"new"]
        )

    def wait_for_lock(self) -> int:
        """Queue for a lock that lease 1 holds, with lease 2. Return the stream of the call."""
        self.apply(GrantLease(1, 60), GrantLease(2, 60), put(b"n/1", lease=1), put(b"n/2", lease=2))
        stream = self.client.call(LOCK, LockRequest(name=b"n", lease=2))
        self.master.applied = self.driver.applied
        self.assertIsNone(self.client.status(stream))
        return stream

    def test_waiter_acquires_a_released_lock(self) -> None:
        stream = self.wait_for_lock()
        self.miss(delete(b"n/1"))
        self.assertEqual(self.client.status(stream), (0, ""))

    def test_lock_response_has_the_revision_at_acquisition(self) -> None:
        stream = self.wait_for_lock()
        self.apply(put(b"guarded"), delete(b"n/1"))
        [response] = self.client.messages(stream, LockResponse)
        self.assertEqual(response.header.revision, 5)

    def test_campaign_response_has_the_revision_at_acquisition(self) -> None:
        self.apply(GrantLease(1, 60), GrantLease(2, 60), put(b"n/1", lease=1))
        stream = self.client.call("/v3electionpb.Election/Campaign", CampaignRequest(name=b"n", lease=2))
        self.apply(put(b"guarded"), delete(b"n/1"))
        [response] = self.client.messages(stream, CampaignResponse)
        self.assertEqual((response.leader.rev, response.header.revision), (3, 5))

    def test_waiter_acquires_a_lock_whose_holder_has_queued_again(self) -> None:
        stream = self.wait_for_lock()
        self.miss(delete(b"n/1"), put(b"n/1", lease=1))
        self.assertEqual(self.client.status(stream), (0, ""))

    def test_waiter_whose_own_key_was_recreated_does_not_jump_the_queue(self) -> None:
        stream = self.wait_for_lock()
        self.miss(delete(b"n/2"), put(b"n/3"), put(b"n/2", lease=2), delete(b"n/1"))
        self.assertEqual(self.client.status(stream), (2, "etcdserver: session is expired"))
