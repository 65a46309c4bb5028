"""Rewriting a snapshot removes the replaced rows from its files."""

import random

from tests.node.test_snapshotter import Node, SnapshotCase, Sum, prefix
from txvbcast.core.base.inputs import SnapshotterReady, SnapshotWanted
from txvbcast.errors import NoQuorum, StoreError
from txvbcast.node.snapshots.free_space import InsufficientSpace
from txvbcast.wire.kv import delete_payload, put_payload


class RewriteTests(SnapshotCase):
    def answer(self, seq):
        """Take the snapshot that the node has asked its core for."""
        self.node.settle_or_crash()
        self.assertEqual(self.node.inputs.pop(), SnapshotWanted())
        self.node.snapshotter.take_snapshot(prefix(seq))
        self.node.settle_or_crash()

    def test_rewrite_waits_for_the_snapshot_in_progress_and_drops_its_rows(self):
        node = self.node
        node.apply(1, put_payload("a", b"secret" * 1000))
        node.snapshotter.take_snapshot(prefix(1))
        node.apply(2, put_payload("a", b"public"))
        done = node.snapshotter.rewrite(2)
        self.answer(2)
        self.successResultOf(done)
        self.assertEqual([b"secret" in data for data in node.files.values()], [False])
        self.assertEqual(node.restarted().kv.get("a"), (b"public", 2))
        self.successResultOf(node.snapshotter.rewrite(2))

    def test_rewrite_fails_if_a_manager_provides_no_snapshot(self):
        self.node = Node(self.clock, {}, rm=Sum(lambda value: b""))
        done = self.node.snapshotter.rewrite(1)
        self.answer(1)
        self.assertIn("provides no snapshot", self.failureResultOf(done, StoreError).getErrorMessage())

    def test_stop_fails_the_rewrites_that_were_not_cancelled(self):
        cancelled, waiting = self.node.snapshotter.rewrite(1), self.node.snapshotter.rewrite(1)
        cancelled.cancel()
        self.failureResultOf(cancelled)
        self.node.snapshotter.stop()
        self.failureResultOf(waiting, NoQuorum)


class SpaceTests(SnapshotCase):
    """Rewrites on a disk with little space."""

    seq = 0

    def apply(self, payload):
        self.seq += 1
        self.node.apply(self.seq, payload)

    def put(self, count):
        for _ in range(count):
            self.apply(put_payload(f"key{self.seq}", bytes(100_000)))

    def snapshot(self):
        self.node.snapshotter.take_snapshot(prefix(self.seq))
        self.node.settle()

    def used(self):
        return sum(map(len, self.node.files.values()))

    def rewrite(self, free_bytes, meanwhile=lambda: None):
        node = self.node
        node.disk.capacity_bytes = self.used() + free_bytes
        done = node.snapshotter.rewrite(self.seq)
        while self.clock.getDelayedCalls() or SnapshotWanted() in node.inputs:
            if SnapshotWanted() in node.inputs:
                node.inputs.remove(SnapshotWanted())
                node.snapshotter.take_snapshot(prefix(self.seq))
            self.clock.advance(0.001)
            meanwhile()
        self.assertEqual(node.failures, [])
        return done

    def test_rewrite_writes_nothing_unless_the_delta_and_the_merged_file_fit(self):
        self.put(10)
        self.snapshot()
        size, files = self.used(), dict(self.node.files)
        self.put(5)
        refused = self.rewrite(size * 19 // 10, lambda: self.assertEqual(self.node.files, files))
        self.failureResultOf(refused, InsufficientSpace)
        self.assertEqual(self.node.inputs[-1], SnapshotterReady())
        self.successResultOf(self.rewrite(size * 21 // 10))
        self.assertEqual(self.node.restarted().kv.store.values, self.node.kv.store.values)

    def test_rewrite_needs_no_space_for_the_rows_that_it_drops(self):
        self.node = Node(self.clock, {}, rm=Sum(lambda value: b"0" * (1_000_000 if self.seq == 1 else 1)))
        self.apply(put_payload("a", b"1"))
        self.snapshot()
        self.apply(put_payload("a", b"2"))
        self.successResultOf(self.rewrite(10_000))
        self.assertLess(self.used(), 10_000)

    def test_merge_is_abandoned_if_something_else_takes_the_space(self):
        for count in (10, 1):
            self.put(count)
            self.snapshot()
        files, disk = dict(self.node.files), self.node.disk
        write = disk.write

        def write_and_fill(*arguments):
            disk.capacity_bytes = 0
            write(*arguments)

        disk.write = write_and_fill
        self.assertIn("has fallen", self.failureResultOf(self.rewrite(1 << 30), InsufficientSpace).getErrorMessage())
        self.assertEqual(self.node.files, files)
        disk.write = write
        self.successResultOf(self.rewrite(1 << 30))

    def test_changes_of_refused_rewrites_reach_the_next_snapshot(self):
        rng = random.Random(0)
        for _ in range(80):
            for key in rng.sample("abcde", rng.randint(1, 5)):
                self.apply(rng.choice((put_payload(key, rng.randbytes(9)), delete_payload(key))))
            if rng.random() < 0.6:
                self.failureResultOf(self.rewrite(0), InsufficientSpace)
                continue
            self.snapshot()
            stored, live = self.node.restarted().kv.store, self.node.kv.store
            self.assertEqual((stored.values, [*stored.history.since(0)]), (live.values, [*live.history.since(0)]))
