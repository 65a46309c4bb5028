"""Rewriting a snapshot removes the replaced rows from its files."""

from __future__ import annotations

from tests.node.test_snapshotter import Node, SnapshotCase, Sum, prefix
from txvbcast.core.inputs import SnapshotWanted
from txvbcast.errors import NoQuorum, StoreError
from txvbcast.wire.kv import put_payload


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
