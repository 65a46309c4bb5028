"""Tests of the snapshots that a node skips when they fall due."""

import attrs
from twisted.internet.defer import Deferred

from tests.node.test_database_cluster import DatabaseCase
from tests.node.test_snapshotter import Node, SnapshotCase, Sum, prefix
from txvbcast.config import ProtocolConfig, QueueConfig
from txvbcast.core.base.inputs import SnapshotterReady
from txvbcast.core.replication.compaction import OVERDUE_TIMES
from txvbcast.errors import CorruptStore
from txvbcast.node.snapshots.snapshot_monitor import POLL_INTERVAL_S
from txvbcast.runtime.steps import finish
from txvbcast.wire.kv import put_payload


class SpacingTests(SnapshotCase):
    def setUp(self):
        super().setUp()
        self.capture_s = 0.0
        self.node = Node(self.clock, {}, rm=Sum(self.capture))

    def capture(self, value):
        self.clock.rightNow += self.capture_s
        return b"1"

    def take(self, seq, capture_s=0.0):
        """Request a snapshot, and return whether it was taken."""
        self.capture_s = capture_s
        self.node.snapshotter.take_snapshot(prefix(seq))
        self.node.settle()
        return self.node.snapshotter.to_json()["seq"] == seq

    def test_slow_capture_after_a_fast_one_takes_one_percent_of_the_time(self):
        self.take(1)
        self.take(2, capture_s=2)
        self.clock.advance(199)
        self.assertFalse(self.take(3))
        self.clock.advance(2)
        self.assertTrue(self.take(4))

    def test_corrupt_snapshot_is_replaced_without_waiting(self):
        self.take(1, capture_s=2)
        self.assertFalse(self.take(2))
        (checksums,) = self.node.snapshotter._storage.latest.checksums.values()
        checksums.corruption = CorruptStore("a block is corrupt")
        self.assertTrue(self.take(3))

    def test_request_that_was_overdue_before_the_latest_snapshot_ends_no_wait(self):
        self.take(1, capture_s=2)
        for seq, overdue_after in (2, 1), (3, 1):
            finish(self.node.snapshotter.take_in_steps(prefix(seq), overdue_after))
            self.node.settle()
        self.assertEqual(self.node.snapshotter.to_json()["seq"], 2)

    def test_retry_reminds_the_core_once_of_a_snapshot_skipped_while_a_manager_was_ahead(self):
        manager = Sum()
        manager.applied_seq = 3
        self.node = Node(self.clock, {}, rm=manager)
        self.assertFalse(self.take(2))
        for _ in range(5):
            self.node.snapshotter.retry_skipped()
        self.assertEqual(self.node.inputs, [SnapshotterReady()])


class RetryTests(DatabaseCase):
    config = ProtocolConfig(1, (), state_bytes=200_000)
    snapshot_s = other_calls_s = 0.0

    def setUp(self):
        super().setUp()
        self.write(1)  # otherwise no further snapshot would call the databases
        self.settle()
        for database in self.databases.values():
            database.calls.clear()

    def delay(self, node):
        over, is_snapshot = Deferred(), self.databases[node].calls[-1] == "snapshot"
        delay_s = self.snapshot_s if is_snapshot else self.other_calls_s
        self.world.nodes[node].clock.callLater(delay_s, over.callback, None)
        return over

    def write_and_wait(self, size, wait_s):
        self.driver(1).submit("kv", put_payload("key", bytes(size)), timeout_s=60.0)
        self.world.run(wait_s)

    def captures(self):
        return [database.calls.count("snapshot") for database in self.databases.values()]

    def skip_snapshot(self, capture_s):
        for node in self.databases:
            self.driver(node).snapshotter._throttle_if_slow(capture_s)  # no virtual time passes in a real capture
        self.write_and_wait(self.config.state_bytes, 1)

    def assert_taken_once_when_idle(self):
        self.assertEqual(self.captures(), [0] * 3)
        self.world.run(4 * POLL_INTERVAL_S)
        seqs = {self.driver(node).snapshotter.to_json()["seq"] for node in self.databases}
        self.assertEqual((self.captures(), seqs), ([1] * 3, {self.driver(1).applied}))

    def test_idle_nodes_take_a_skipped_snapshot_once_the_spacing_allows_it(self):
        self.skip_snapshot(0.2)
        self.world.run(18)
        self.assert_taken_once_when_idle()

    def test_busy_nodes_wait_for_a_seq_at_which_their_checksums_are_comparable(self):
        self.skip_snapshot(0.06)
        for _ in range(8):
            self.write_and_wait(1, 2)
        self.assert_taken_once_when_idle()

    def test_log_size_ends_the_spacing_after_a_long_pause_in_a_capture(self):
        self.skip_snapshot(3600)
        for _ in range(OVERDUE_TIMES - 2):
            self.write_and_wait(self.config.state_bytes - 2048, 0.1)
        self.assertEqual(self.captures(), [0] * 3)
        self.write_and_wait(self.config.state_bytes, 0.1)
        self.assertEqual(self.captures(), [1] * 3)

    def test_spacing_keeps_no_more_log_than_absent_members_may_need(self):
        for node in self.databases:
            queue = QueueConfig(max_bytes=3 * self.config.state_bytes)
            self.driver(node).reconfigure(attrs.evolve(self.driver(node).config, queue=queue))
        self.skip_snapshot(3600)
        self.write_and_wait(self.config.state_bytes, 0.1)
        self.assertEqual(self.captures(), [0] * 3)
        self.write_and_wait(self.config.state_bytes, 0.1)
        self.assertEqual(self.captures(), [1] * 3)

    def test_node_that_waits_for_its_database_does_not_count_as_idle(self):
        self.skip_snapshot(0.06)
        self.other_calls_s = 14.0
        self.driver(1).submit("table", b"1", timeout_s=60.0)
        for _ in range(10):
            self.write_and_wait(1, 2)
            self.other_calls_s = 0.0
        self.assert_taken_once_when_idle()

    def test_pending_snapshot_of_a_database_is_not_repeated(self):
        self.snapshot_s = 12.0
        self.write_and_wait(self.config.state_bytes, 1)
        for _ in range(6):
            self.write_and_wait(1, 15)
        self.assertEqual(self.captures(), [1] * 3)
