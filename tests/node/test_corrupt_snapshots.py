"""A snapshot is verified whenever a running node reads it, and replaced from memory if it is corrupt."""

import random
from pathlib import Path
from typing import Any
from unittest import mock

from twisted.trial import unittest
from zope.interface import implementer

from tests.node.test_snapshotter import Node, SnapshotCase, Sum, prefix
from txvbcast.builtin.users import UsersManager
from txvbcast.core.base.effects import ReadSnapshot
from txvbcast.core.base.inputs import (
    SnapshotChunkStored,
    SnapshotRead,
    SnapshotRetained,
    SnapshotUnreadable,
    SnapshotWanted,
)
from txvbcast.errors import CorruptStore
from txvbcast.interfaces import IIncrementalResourceManager, Tx
from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.node.snapshots import merged_rows, snapshot_merge, snapshot_transfer
from txvbcast.node.snapshots.block_checksums import BLOCK_BYTES, BlockChecksums
from txvbcast.runtime.steps import finish
from txvbcast.security.users import Users
from txvbcast.store.snapshot_files import read_verified
from txvbcast.wire.kv import delete_payload, put_payload
from txvbcast.wire.messages import LEVEL, Mode, SnapshotChunk
from txvbcast.wire.users import USERS_MANAGER, AddUser, UserFailure, decode_outcome, encode_command


def flipped(data: bytes, offset: int) -> bytes:
    return data[:offset] + bytes([data[offset] ^ 1]) + data[offset + 1 :]


class BlockChecksumTests(unittest.SynchronousTestCase):
    def test_any_range_is_verified_however_the_file_was_added(self) -> None:
        rng = random.Random(3)
        data, checksums, added = rng.randbytes(5 * BLOCK_BYTES + 17), BlockChecksums("file"), 0
        while added < len(data):
            size = rng.choice([0, 1, 1000, BLOCK_BYTES, BLOCK_BYTES + 1])
            checksums.add(data[added : added + size])
            added += size
        for _ in range(100):
            offset = rng.randrange(len(data))
            count = rng.randint(1, len(data) - offset)
            begin, length = checksums.blocks(offset, count)
            read = data[begin : begin + length]
            self.assertTrue(checksums.verified(offset, count, read) == data[offset : offset + count])
            for bad in (flipped(read, rng.randrange(length)), read[:-1]):
                self.assertRaises(CorruptStore, checksums.verified, offset, count, bad)


@implementer(IIncrementalResourceManager)
class ChangesOnly(Sum):
    """An incremental resource manager that cannot list its rows."""

    row_type = int

    def changed_rows(self) -> dict[str, int]:
        return {"sum": self.value}

    def restore_rows(self, rows: dict[str, int], seq: int) -> None:
        self.value = rows["sum"]


def all_deltas(snapshot, is_trimmed):
    """Choose to merge all deltas, if there are several."""
    return [snapshot.deltas] if len(snapshot.deltas) > 1 else []


class CorruptSnapshotTests(SnapshotCase):
    """The node has a snapshot at seq 40 of several chunks, and has applied two more entries."""

    def setUp(self) -> None:
        super().setUp()
        self.fill()

    def fill(self) -> None:
        node = self.node
        node.resource_managers.on_level(LEVEL, 1)
        for seq in range(2, 41):
            node.apply(seq, put_payload(f"key{seq % 30}", b"%d" % seq * 5000))
        node.snapshotter.take_snapshot(prefix(40))
        node.settle()
        node.apply(41, delete_payload("key7"))
        node.apply(42, b"5", "sum")
        node.inputs.clear()
        self.file, self.intact = node.names, node.files[node.names]

    def corrupt(self) -> None:
        self.node.files[self.file] = flipped(self.intact, 2 * snapshot_transfer.CHUNK_BYTES + 5)

    def send(self) -> list[SnapshotRead]:
        """Request one chunk after the other, until the end or a rejection."""
        chunks: list[SnapshotRead] = []
        while not chunks or chunks[-1].offset + len(chunks[-1].data) < chunks[-1].size:
            name, offset = (chunks[-1].name, chunks[-1].offset + len(chunks[-1].data)) if chunks else ("", 0)
            self.node.snapshotter.sender.read(ReadSnapshot(7, name, offset))
            self.node.settle()
            if not isinstance(self.node.inputs[-1], SnapshotRead):
                break
            chunks.append(self.node.inputs.pop())
        return chunks

    def assert_replaced(self, seq: int) -> None:
        """Take the snapshot that the core would ask for: it alone restores everything, and deltas can follow it."""
        node = self.node
        self.assertIn(SnapshotWanted(), node.inputs)
        node.snapshotter.take_snapshot(prefix(seq))
        node.settle()
        self.assertEqual(node.inputs[-1], SnapshotRetained(seq))
        self.assertTrue(node.names.startswith(f"0-{seq}-") and " " not in node.names, node.names)
        self.assertEqual({chunk.seq for chunk in self.send()}, {seq})
        self.assert_restorable()
        node.apply(seq + 1, delete_payload("key8"))
        node.snapshotter.take_snapshot(prefix(seq + 1))
        node.settle()
        self.assert_restorable()
        self.assertEqual(([kind for kind, _ in node.events], node.failures), (["disk_corrupt"], []))

    def assert_restorable(self) -> None:
        def data(node: Node) -> Any:
            store = node.kv.store
            return (
                store.values,
                store.revision,
                store.history.parts,
                node.sum.value,
                node.resource_managers.outcome("s#42"),
            )

        self.assertTrue(data(self.node.restarted()) == data(self.node))

    def test_corrupt_chunk_is_not_sent(self) -> None:
        self.corrupt()
        self.assertTrue(
            b"".join(chunk.data for chunk in self.send()) == self.intact[: 2 * snapshot_transfer.CHUNK_BYTES]
        )
        self.assertEqual(self.node.inputs, [SnapshotWanted(), SnapshotUnreadable(7)])
        self.assertEqual(self.send(), [])
        self.assert_replaced(42)

    def test_truncated_file_is_replaced(self) -> None:
        self.node.files[self.file] = self.intact[:-1]
        self.send()
        self.assert_replaced(42)

    def test_snapshot_loaded_at_the_start_is_verified_too(self) -> None:
        self.node = self.node.restarted()
        self.assertTrue(b"".join(chunk.data for chunk in self.send()) == self.intact)
        self.corrupt()
        self.send()
        self.assert_replaced(40)

    def test_merge_that_finds_corruption_is_abandoned(self) -> None:
        self.corrupt()
        with mock.patch.object(snapshot_merge, "_to_merge", side_effect=all_deltas):
            self.node.snapshotter.take_snapshot(prefix(42))
            self.node.settle()
        self.assert_replaced(42)
        self.assertEqual(set(self.node.files), set(self.node.names.split()))

    def test_full_snapshot_overtakes_a_merge(self) -> None:
        node = self.node
        self.patch(merged_rows, "READ_BYTES", 500)  # which makes the merge slow
        with mock.patch.object(snapshot_merge, "_to_merge", side_effect=all_deltas):
            node.snapshotter.take_snapshot(prefix(42))
            while not node.inputs:
                self.clock.advance(0.001)
            snapshot = node.snapshotter.pin_snapshot()
            self.assertRaises(CorruptStore, snapshot.checksums[self.file].verified, 0, 1, b"")
            node.snapshotter.unpin_snapshot(snapshot)
            node.apply(43, put_payload("later", b"value"))
        self.assert_replaced(43)

    def test_corruption_found_while_a_delta_is_written_is_replaced_afterwards(self) -> None:
        self.node.files[self.file] = b""
        self.node.snapshotter.sender.read(ReadSnapshot(7, "", 0))
        self.node.snapshotter.take_snapshot(prefix(42))
        self.node.settle()
        inputs = [type(each) for each in self.node.inputs if not isinstance(each, SnapshotUnreadable)]
        self.assertEqual(inputs, [SnapshotWanted, SnapshotRetained, SnapshotWanted])
        self.assert_replaced(42)

    def test_backup_that_finds_corruption_has_the_snapshot_replaced(self) -> None:
        directory = Path(self.mktemp())
        directory.mkdir()
        snapshot = self.node.snapshotter.pin_snapshot()
        (directory / self.file).write_bytes(self.intact)
        self.assertTrue(b"".join(read_verified(directory, snapshot, 50_000)) == self.intact)
        (directory / self.file).unlink()
        self.assertRaises(CorruptStore, list, read_verified(directory, snapshot, 50_000))
        self.node.snapshotter.unpin_snapshot(snapshot)
        self.assert_replaced(42)

    def test_full_snapshot_keeps_users_unchangeable_below_their_level(self) -> None:
        users, _ = ResourceManagers([UsersManager(Users())]).full_snapshot()
        restored = UsersManager(Users())
        restored.restore_rows(dict(users.rows), 1)
        tx = Tx(USERS_MANAGER, encode_command(AddUser("eve")), Mode.BROADCAST, "1.1.1", 0, 2)
        self.assertEqual(decode_outcome(restored.commit(tx)).failure, UserFailure.MALFORMED)

    def test_node_keeps_running_if_a_manager_cannot_list_its_rows(self) -> None:
        self.node = Node(self.clock, {}, rm=ChangesOnly())
        self.fill()
        self.corrupt()
        self.send()
        self.node.snapshotter.take_snapshot(prefix(42))
        self.node.settle()
        self.assertEqual(
            ([type(each) for each in self.node.inputs], self.node.failures),
            ([SnapshotUnreadable, SnapshotRetained], []),
        )
        ((_, reason),) = self.node.events
        self.assertIn("resource manager sum cannot list its rows", reason)

    def receive(self, receiver: Node, name: str, data: bytes) -> SnapshotChunkStored:
        receiver.snapshotter.receiver.take(SnapshotChunk(1, 1, name, 40, 1, len(self.intact), 0, data))
        receiver.settle()
        return receiver.inputs.pop()

    def test_receiver_rejects_a_corrupt_snapshot_and_keeps_one_file(self) -> None:
        receiver = Node(self.clock, {})
        for data in (flipped(self.intact, 5000), b""):
            self.assertEqual(self.receive(receiver, "bad", data), SnapshotChunkStored("bad", 0, is_corrupt=True))
            self.assertIsNone(receiver.snapshotter.to_json()["receiving_bytes"])
        self.assertTrue(receiver.files == {self.receive(receiver, "good", self.intact).snapshot.files: self.intact})

    def test_same_snapshot_received_again_within_a_second_gets_another_file(self) -> None:
        receiver, names = Node(self.clock, {}), set()
        restarted = Node(self.clock, receiver.files)
        for node in (receiver, receiver, restarted):
            node.snapshotter._storage._wall_s = lambda: 1000.0
            names.add(self.receive(node, "same", self.intact).snapshot.files)
            finish(node.snapshotter.install(40))
        self.assertEqual(len(names), 3)
