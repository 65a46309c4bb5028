"""Tests of building a received key-value store in steps, and of freeing the old one."""

from __future__ import annotations

from typing import Any

from tests.core.samples import E2_2
from tests.node.test_snapshotter import Node, SnapshotCase, prefix
from txvbcast.kv import history, staging, store
from txvbcast.runtime import steps
from txvbcast.wire.kv_operations import GrantLease, PutOp, encode_command
from txvbcast.wire.messages import LEVEL, SnapshotChunk


class StagingTests(SnapshotCase):
    def setUp(self) -> None:
        super().setUp()
        for limit in (
            (staging, "STEP_KEYS"),
            (history, "PART_CHANGES"),
            (history, "STEP_PARTS"),
            (steps, "FREED_ROWS"),
        ):
            self.patch(*limit, 4)
        self.node = self.filled(50)
        self.receiver = self.node.snapshotter.receiver
        self.patch(store, "stage", lambda *given: self.fail("the installation does the long work itself"))

    def filled(self, last: int) -> Node:
        node = Node(self.clock, {})
        node.resource_managers.on_level(LEVEL, 1)
        node.apply(2, encode_command(GrantLease(1, 60)))
        for seq in range(3, last + 1):
            node.apply(seq, encode_command(PutOp(b"%d" % (seq % 70), b"%d" % last, seq % 2)))
        node.snapshotter.take_snapshot(prefix(last))
        node.settle()
        node.inputs.clear()
        return node

    def send(self, source: Node) -> None:
        data, seq = source.files[source.names], source.kv.store.last_applied
        self.receiver.take(SnapshotChunk(E2_2, E2_2, source.names, seq, E2_2, len(data), 0, data))

    def turn(self) -> None:
        call = self.clock.calls.pop(0)
        call.func(*call.args)

    def state(self, node: Node) -> Any:
        found = node.kv.store
        return [*found.between(b"", None)], [*found.history.since(0)], found.held, found.size_bytes, found.revision

    def test_store_changes_only_at_the_swap_and_the_old_one_is_freed_in_steps(self) -> None:
        source, before, old = self.filled(100), self.state(self.node), self.node.kv.store.values
        self.send(source)
        self.node.settle()
        self.assertGreater(len(self.node.inputs), 20)
        self.assertEqual(self.state(self.node), before)
        self.node.snapshotter.install()
        self.assertEqual(self.state(self.node), self.state(source))
        self.assertEqual(len(old), 48 - steps.FREED_ROWS)
        self.node.settle()
        self.assertEqual((old, self.node.failures), ({}, []))

    def test_open_listing_keeps_the_old_store(self) -> None:
        listing, before = self.node.kv.store.between(b"", None), self.state(self.node)[0]
        self.send(self.filled(100))
        self.node.settle()
        self.node.snapshotter.install()
        self.node.settle()
        self.assertEqual([*listing], before)

    def test_newer_snapshot_replaces_one_that_is_being_staged(self) -> None:
        first, second = self.filled(100), self.filled(120)
        for reports in (1, 15):
            self.node.inputs.clear()
            self.send(first)
            while len(self.node.inputs) < reports:
                self.turn()
            discarded = self.receiver.incoming.read.parts["kv"]
            self.send(second)
            self.node.settle()
            self.assertEqual([each.snapshot.prefix.seq for each in self.node.inputs if each.snapshot], [120])
            self.node.snapshotter.install()
            self.assertEqual((self.state(self.node), discarded, self.node.failures), (self.state(second), {}, []))
