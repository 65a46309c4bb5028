"""Tests of the snapshots that a node skips when they fall due."""

from __future__ import annotations

from tests.node.test_snapshotter import Node, SnapshotCase, Sum, prefix
from txvbcast.core.base.inputs import SnapshotWanted
from txvbcast.node.snapshots.early_snapshots import LASTING_POLLS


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

    def wants_snapshot(self, seqs):
        """Poll once at each applied seq, and return whether the node has asked for a snapshot."""
        self.node.inputs.clear()
        for seq in seqs:
            self.node.snapshotter.poll(seq)
        return SnapshotWanted() in self.node.inputs

    def test_idle_node_takes_a_skipped_snapshot_once_the_spacing_allows_it(self):
        self.take(1, capture_s=0.1)
        self.assertFalse(self.take(2))
        self.assertFalse(self.wants_snapshot([3] * 3))
        self.clock.advance(10)
        self.assertTrue(self.wants_snapshot([3]))
        self.assertTrue(self.take(3))
        self.assertFalse(self.wants_snapshot([4] * LASTING_POLLS))

    def test_busy_node_first_waits_for_a_seq_at_which_checksums_are_comparable(self):
        self.take(1, capture_s=0.1)
        self.take(2)
        self.clock.advance(10)
        self.assertFalse(self.wants_snapshot(range(2, LASTING_POLLS + 1)))
        self.assertTrue(self.wants_snapshot([LASTING_POLLS + 1]))

    def test_snapshot_skipped_while_a_manager_was_ahead_is_taken_later(self):
        manager = Sum()
        manager.applied_seq = 3
        self.node = Node(self.clock, {}, rm=manager)
        self.assertFalse(self.take(2))
        self.assertFalse(self.wants_snapshot([3, 3]))
        self.assertTrue(self.wants_snapshot([4, 4]))
        self.assertTrue(self.take(4))

    def test_pause_during_a_capture_delays_the_next_snapshot_only_briefly(self):
        for seq in (1, 3):
            self.take(seq, capture_s=600)
            self.clock.advance(30)
            self.assertTrue(self.take(seq + 1))

    def test_captures_that_stay_slow_take_one_percent_of_the_time(self):
        self.take(1, capture_s=2)
        self.clock.advance(200)
        self.take(2, capture_s=2.1)
        self.clock.advance(209)
        self.assertFalse(self.take(3))
        self.clock.advance(2)
        self.assertTrue(self.take(4))
