"""Snapshots follow the size of the live data, and merges wait for disk space."""

import random
from itertools import pairwise
from unittest import mock

from twisted.logger import LogLevel, capturedLogs
from zope.interface import implementer

from tests.node.test_snapshotter import Node, SnapshotCase, Sum, prefix
from txvbcast.core.base.effects import ReadSnapshot
from txvbcast.core.base.inputs import SnapshotRetained, SnapshotWanted
from txvbcast.interfaces import IIncrementalResourceManager
from txvbcast.kv import history
from txvbcast.node.formats import row_sample
from txvbcast.node.formats.snapshot_format import FRAME_ROWS, PACKED_FRAMES, Unpacker, pack_rows
from txvbcast.node.snapshots import early_snapshots, snapshot_merge, snapshot_transfer
from txvbcast.node.snapshots.free_space import RESERVE_TIMES, FreeSpace
from txvbcast.runtime.steps import finish
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.kv_operations import Compact, DeleteRangeOp, encode_command
from txvbcast.wire.messages import LEVEL, SnapshotChunk

KEYS, VALUE = 200, bytes(10_000)
DATA = KEYS * len(VALUE)
SLACK = 50_000


@implementer(IIncrementalResourceManager)
class Blobs(Sum):
    """An incremental manager that neither lists its rows nor knows its size. A payload is a key and a length."""

    row_type = bytes

    def __init__(self):
        super().__init__()
        self.rows, self.changed = {}, {}

    def commit(self, tx):
        key, length = tx.payload.decode().split()
        self.rows[key] = self.changed[key] = bytes(int(length)) or None
        return b""

    def changed_rows(self):
        changed, self.changed = self.changed, {}
        return changed

    def restore_rows(self, rows, seq):
        self.rows = rows


class SpaceCase(SnapshotCase):
    """A node whose constants are scaled down to a store of 2 MB."""

    def setUp(self):
        super().setUp()
        self.patch(snapshot_merge, "SLACK_BYTES", SLACK)
        self.patch(snapshot_merge, "CHECK_BYTES", 100_000)
        self.patch(row_sample, "STRIDE_BYTES", 1000)
        self.seq = self.peak = 0

    def apply(self, payload, rm="kv"):
        self.seq += 1
        self.node.apply(self.seq, payload, rm, session="")

    def put(self, keys, value=VALUE):
        for key in keys:
            self.apply(put_payload(f"key{key:05}", value))

    def delete(self, keys):
        for key in keys:
            self.apply(delete_payload(f"key{key:05}"))

    def used(self):
        return sum(map(len, self.node.files.values()))

    def settle(self):
        """Finish all background work, and take the snapshots that the node asks for."""
        while self.clock.getDelayedCalls() or SnapshotWanted() in self.node.inputs:
            if SnapshotWanted() in self.node.inputs:
                self.node.inputs.remove(SnapshotWanted())
                self.node.snapshotter.take_snapshot(prefix(self.seq))
            self.clock.advance(0.001)
        self.assertEqual(self.node.failures, [])

    def snapshot(self):
        self.node.snapshotter.take_snapshot(prefix(self.seq))
        self.settle()

    def poll(self, count=2):
        """Poll the node. The second poll finds that the log is idle."""
        for _ in range(count):
            self.node.snapshotter.poll(self.seq)
            self.settle()

    def fill(self):
        self.put(range(KEYS))
        self.snapshot()

    def on_write(self, call):
        """Call ``call`` after each write to a snapshot file."""
        write = self.node.disk.write

        def watched(name, offset, data, done, *rest):
            write(name, offset, data, lambda: (call(), done()), *rest)

        self.node.disk.write = watched

    def record_peak(self):
        self.on_write(lambda: setattr(self, "peak", max(self.peak, self.used())))

    def assert_restorable(self):
        stored, live = self.node.restarted().kv.store, self.node.kv.store
        self.assertTrue((stored.values, [*stored.history.since(0)]) == (live.values, [*live.history.since(0)]))


class SizeTests(SpaceCase):
    def test_size_stays_within_its_bounds_while_the_keys_turn_over(self):
        rng = random.Random(0)
        for pattern in ("sequential", "random", "fresh", "half"):
            self.node, self.peak, step = Node(self.clock, {}), 0, KEYS // (2 if pattern == "half" else 10)
            self.fill()
            self.record_peak()
            for first in range(0, 5 * KEYS, step):
                keys = range(first, first + step)
                if pattern == "fresh":
                    self.delete(keys)
                    self.put(key + KEYS for key in keys)
                else:
                    self.put(rng.randrange(KEYS) if pattern == "random" else key % KEYS for key in keys)
                self.snapshot()
                self.assertLess(self.used(), 1.55 * DATA + SLACK, pattern)
            self.assertLess(self.peak, 2.55 * DATA + SLACK, pattern)
            self.assert_restorable()

    def test_shortened_values_leave_the_snapshot(self):
        self.fill()
        self.put(range(1, KEYS), b"short")
        self.snapshot()
        self.assertLess(self.used(), SLACK)
        self.assert_restorable()

    def test_deleted_keys_leave_the_snapshot_even_if_they_outweigh_their_values(self):
        keys = [f"{number:0500}" for number in range(KEYS)]
        for payload in (lambda key: put_payload(key, b""), delete_payload):
            for key in keys:
                self.apply(payload(key))
            self.snapshot()
        self.assertLess(self.used(), SLACK)

    def test_trimmed_history_leaves_the_snapshot(self):
        self.patch(history, "CHANGES", KEYS)
        self.patch(history, "PART_CHANGES", 10)
        self.node.kv.on_level(LEVEL, 1)
        self.fill()
        self.delete(range(KEYS))
        self.snapshot()
        self.poll()
        self.assertGreater(self.used(), DATA)  # the history still has the values
        self.put([0] * (KEYS + 20), b"")
        self.poll()
        self.assertLess(self.used(), SLACK)
        self.assert_restorable()

    def test_growing_store_is_not_rewritten_for_its_size(self):
        self.fill()
        first = self.node.names
        for begin in range(KEYS, 2 * KEYS, 20):
            self.put(range(begin, begin + 20))
            self.snapshot()
            self.poll()
        self.assertIn(first, self.node.names.split())

    def test_store_is_not_rewritten_with_each_snapshot_of_a_larger_plain_manager(self):
        self.node = Node(self.clock, {}, rm=Sum(lambda value: b"0" * 2 * DATA))
        self.fill()
        self.record_peak()
        bases = set()
        for key in range(4):
            self.put([key])
            self.snapshot()
            bases.add(self.node.names.split()[0])
        self.assertEqual(len(bases), 1)
        self.assertLess(self.peak, 2.5 * 3 * DATA)

    def test_merge_combines_sparse_frames(self):
        self.put(range(10 * FRAME_ROWS), bytes(100))
        self.snapshot()
        self.delete(key for key in range(10 * FRAME_ROWS) if key % 20)
        self.snapshot()
        frames = Unpacker(PACKED_FRAMES).feed(self.node.files[self.node.names.split()[0]])
        self.assertEqual([len(each.rows) for each in frames if getattr(each, "part", "") == "kv"], [FRAME_ROWS // 2])
        self.assert_restorable()

    def test_sample_estimates_rows_of_mixed_sizes(self):
        rng, sample = random.Random(0), row_sample.RowSample()
        rows = {str(key): bytes(rng.choice([20, 20, 20, 300, 5000])) for key in range(5000)}
        changes = {key: rng.choice([None, bytes(50)]) for key in rng.sample(sorted(rows), 4000)}
        for delta in (rows, changes):
            sample.begin_delta(delta is rows, ())
            for frame in pack_rows("part", delta.items()):
                sample.add(frame.part, frame.rows, frame.gone)
        live = sum(len(frame.rows) for frame in pack_rows("part", (rows | changes).items()))
        self.assertLess(abs(sample.size().total / live - 1), 0.05)


class IdleTests(SpaceCase):
    def test_deleted_and_compacted_keys_leave_the_snapshot_without_further_writes(self):
        self.node.kv.on_level(LEVEL, 1)
        self.fill()
        self.apply(encode_command(DeleteRangeOp(b"key00010", b"kez")))
        self.poll()
        self.assertEqual(self.node.snapshotter.to_json()["made"], 1)  # the history still has the values
        self.apply(encode_command(Compact(self.node.kv.store.revision)))
        self.poll()
        self.assertLess(self.used(), 1.5 * 10 * len(VALUE) + SLACK)
        self.assert_restorable()

    def test_deletion_that_was_replayed_after_a_restart_is_noticed(self):
        self.fill()
        self.node = self.node.restarted()
        self.delete(range(KEYS))
        self.poll()
        self.assertLess(self.used(), SLACK)

    def test_small_deletion_and_overwrites_cause_no_early_snapshot(self):
        self.fill()
        self.delete(range(KEYS // 4))
        self.put(range(KEYS // 4, KEYS))
        self.poll(2 * early_snapshots.IDLE_POLLS)
        self.assertEqual(self.node.snapshotter.to_json()["made"], 1)

    def test_rows_of_another_incremental_manager_leave_once_the_node_is_idle(self):
        self.node = Node(self.clock, {}, rm=Blobs())
        for key in range(KEYS):
            self.apply(b"%d %d" % (key, len(VALUE)), "sum")
        self.snapshot()
        for key in range(1, KEYS):
            self.apply(b"%d 0" % key, "sum")
            self.poll()
        self.assertGreater(self.used(), DATA)
        self.poll(3 * early_snapshots.IDLE_POLLS)
        self.assertLess(self.used(), SLACK)
        self.assertEqual(self.node.snapshotter.to_json()["made"], 2)
        self.assertEqual(self.node.restarted(Blobs()).sum.rows, {"0": VALUE})

    def leave_unmerged(self):
        """Write a snapshot that is nearly all obsolete, as earlier releases do."""
        with mock.patch.object(snapshot_merge, "_to_merge", return_value=()):
            self.fill()
            self.delete(range(1, KEYS))
            self.snapshot()
        self.assertGreater(self.used(), DATA)

    def test_oversized_snapshot_is_merged_after_a_restart(self):
        self.leave_unmerged()
        self.node = self.node.restarted()
        self.poll()
        self.assertLess(self.used(), SLACK)
        self.assert_restorable()

    def test_oversized_snapshot_is_merged_by_its_receiver_and_by_its_sender_after_the_transfer(self):
        self.leave_unmerged()
        sender, receiver, name, offset = self.node, Node(self.clock, {}), "", 0
        while offset < self.used():
            sender.snapshotter.sender.read(ReadSnapshot(1, name, offset))
            self.settle()
            read = sender.inputs.pop()
            chunk = SnapshotChunk(1, 1, read.name, read.seq, read.epoch, read.size, read.offset, read.data)
            receiver.snapshotter.receiver.take(chunk)
            name, offset = read.name, offset + len(read.data)
        self.poll()
        self.assertGreater(self.used(), DATA)  # the transfer may still need the old files
        self.clock.advance(snapshot_transfer.SERVED_S + 1)
        finish(receiver.snapshotter.install(self.seq))
        for self.node in (sender, receiver):
            self.poll()
            self.assertLess(self.used(), SLACK)
            self.assert_restorable()


class BusyTests(SpaceCase):
    """The log grows between any two polls, so nodes would take an early snapshot at different seqs."""

    def write_and_poll(self, count):
        for _ in range(count):
            self.put([0], b"")
            self.poll(1)

    def test_regular_compactions_leave_all_checksums_comparable(self):
        self.node.kv.on_level(LEVEL, 1)
        due = [0]
        for _ in range(4):
            self.put([1] * KEYS)
            self.snapshot()
            due.append(self.seq)
            for _ in range(4):
                self.apply(encode_command(Compact(self.node.kv.store.revision)))
                self.write_and_poll(60)
                self.put([1] * KEYS)
                self.poll(1)
        sums = [each.state_sum for each in self.node.inputs if isinstance(each, SnapshotRetained)]
        self.assertEqual([(each.since, each.seq) for each in sums], [*pairwise(due)])

    def test_lasting_deletion_leaves_the_snapshot(self):
        self.fill()
        self.delete(range(KEYS))
        self.write_and_poll(early_snapshots.LASTING_POLLS)
        self.assertLess(self.used(), SLACK)
        self.assert_restorable()

    def test_deletion_leaves_at_once_if_a_merge_waits_for_space(self):
        self.fill()
        self.put(range(KEYS * 6 // 10))
        self.node.disk.capacity_bytes = self.used() + DATA * 6 // 10 + DATA // 4
        self.snapshot()
        self.assertIsNotNone(self.node.snapshotter.to_json()["merge_postponed"])
        self.delete(range(KEYS))
        self.write_and_poll(1)
        self.assertLess(self.used(), SLACK)


class PostponementTests(SpaceCase):
    def overwrite(self, free_bytes):
        """Make a merge due that writes 0.4 times the data."""
        self.fill()
        self.put(range(KEYS * 6 // 10))
        self.node.disk.capacity_bytes = self.used() + DATA * 6 // 10 + free_bytes

    def postponed(self):
        return self.node.snapshotter.to_json()["merge_postponed"]

    def test_merge_that_does_not_fit_is_postponed_with_one_warning_and_resumes_without_a_write(self):
        self.overwrite(DATA // 4)
        self.record_peak()
        with capturedLogs() as events:
            self.snapshot()
            self.poll(3)
        self.assertEqual([event["log_level"] for event in events], [LogLevel.warn])
        self.assertIn("is free", self.postponed())
        self.assertLess(self.peak, 1.62 * DATA)
        self.node.disk.capacity_bytes += DATA // 2
        self.poll()
        self.assertEqual((self.postponed(), self.used() < 1.1 * DATA), (None, True))
        self.assert_restorable()

    def test_small_merges_continue_while_a_large_one_is_postponed(self):
        self.overwrite(DATA // 4)
        for _ in range(60):
            self.snapshot()
            self.put([0])
        self.assertIsNotNone(self.postponed())
        self.assertLess(len(self.node.files), 8)

    def test_merge_gives_its_space_back_if_the_log_needs_it(self):
        self.overwrite(DATA)
        with mock.patch.object(snapshot_merge, "_to_merge", return_value=()):
            self.snapshot()
        files = dict(self.node.files)
        self.on_write(lambda: setattr(self.node.disk, "capacity_bytes", 0))
        self.poll(1)
        self.assertIn("has fallen", self.postponed())
        self.assertTrue(self.node.files == files)

    def test_deletion_frees_a_nearly_full_disk(self):
        self.fill()
        self.node.disk.capacity_bytes = self.used() + DATA // 5
        self.delete(range(5, KEYS))
        self.poll()
        self.assertLess(self.used(), 1.5 * 5 * len(VALUE) + SLACK)

    def test_early_snapshot_that_does_not_fit_is_postponed_and_loses_no_change(self):
        self.fill()
        files = dict(self.node.files)
        self.node.disk.capacity_bytes = self.used() + len(VALUE)
        self.delete(range(5, KEYS))
        self.put(range(2), b"new" * len(VALUE))
        self.poll()
        self.assertEqual((self.node.files == files, self.postponed() is None), (True, False))
        self.node.disk.capacity_bytes += DATA
        self.poll(early_snapshots.RETRY_POLLS)
        self.assertEqual((self.postponed(), self.used() < DATA / 10), (None, True))
        self.assert_restorable()


class ReserveTests(SnapshotCase):
    def test_merge_leaves_a_reserve_in_proportion_to_its_size_up_to_the_usual_one(self):
        space = FreeSpace(free=0, reserve=1000 * RESERVE_TIMES)
        reserves = [space.for_merge(size).reserve for size in (0, 10, 999, 5000)]
        self.assertEqual(reserves, [0, 10 * RESERVE_TIMES, 999 * RESERVE_TIMES, space.reserve])
