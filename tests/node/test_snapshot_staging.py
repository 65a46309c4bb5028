"""Tests of building a received key-value store in steps, and of freeing the old one."""

from typing import Any

from tests.core.samples import E2_2
from tests.node.test_snapshotter import Node, SnapshotCase, prefix
from txvbcast.errors import LocalProtocolError
from txvbcast.kv import history, staging, store
from txvbcast.runtime import steps
from txvbcast.runtime.steps import finish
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
        finish(self.node.snapshotter.install(100))
        self.assertEqual(self.state(self.node), self.state(source))
        self.assertEqual(len(old), 48 - steps.FREED_ROWS)
        self.node.settle()
        self.assertEqual((old, self.node.failures), ({}, []))

    def test_open_listing_keeps_the_old_store(self) -> None:
        listing, before = self.node.kv.store.between(b"", None), self.state(self.node)[0]
        self.send(self.filled(100))
        self.node.settle()
        finish(self.node.snapshotter.install(100))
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
            finish(self.node.snapshotter.install(120))
            self.assertEqual((self.state(self.node), discarded, self.node.failures), (self.state(second), {}, []))

    def receive(self, source: Node) -> None:
        self.send(source)
        self.node.settle()

    def test_snapshot_at_another_seq_is_not_installed(self) -> None:
        before = self.state(self.node)
        self.receive(self.filled(120))
        self.assertRaises(LocalProtocolError, self.node.snapshotter.install, 100)
        self.assertEqual(self.state(self.node), before)

    def test_snapshot_that_begins_while_another_is_retained_can_be_installed(self) -> None:
        first, second = self.filled(100), self.filled(120)
        self.receive(first)
        self.node.snapshotter.retain_received(100)
        self.receive(second)
        finish(self.node.snapshotter.install(120))
        self.assertEqual((self.state(self.node), self.node.failures), (self.state(second), []))

    def test_retentions_that_wait_for_the_disk_do_not_replace_an_installed_snapshot(self) -> None:
        snapshotter, writes = self.node.snapshotter, []
        self.patch(snapshotter._storage, "_persist", lambda write, done: writes.append(done))
        for seq in (80, 100):
            self.receive(self.filled(seq))
            snapshotter.retain_received(seq)
        self.receive(self.filled(120))
        finish(snapshotter.install(120))
        for done in writes:
            done(0)
        self.assertEqual((snapshotter.to_json()["seq"], self.node.failures), (120, []))

    def test_complete_snapshot_that_the_log_has_overtaken_is_discarded(self) -> None:
        self.receive(self.filled(51))
        self.node.apply(51, encode_command(PutOp(b"key", b"")))
        self.node.snapshotter.take_snapshot(prefix(51))
        self.node.settle()
        self.assertEqual((self.receiver.incoming, [*self.node.files]), (None, self.node.names.split()))
