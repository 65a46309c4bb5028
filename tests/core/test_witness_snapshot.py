"""A witness copies the snapshots of other members."""

from twisted.trial import unittest

from tests.core.samples import E1_1, config, entry, only, stored
from txvbcast.core.base.compacted_prefix import CompactedPrefix, SnapshotInfo
from txvbcast.core.base.effects import ReceiveSnapshotChunk, RetainSnapshot, Send
from txvbcast.core.base.inputs import (
    Identity,
    PeerUp,
    Received,
    Restored,
    SnapshotChunkStored,
    SnapshotRetained,
    SnapshotWanted,
)
from txvbcast.core.replica import Replica
from txvbcast.wire.messages import FetchSnapshot, SnapshotChunk, Start


class OlderSnapshotTests(unittest.SynchronousTestCase):
    """The witness has applied 20 entries and holds a snapshot at seq 15."""

    def setUp(self):
        known = stored(promised_epoch=E1_1, log_epoch=E1_1, committed=20, last_seq=20)
        self.replica = Replica(config(node_id=3, witness=True), known)
        self.replica.step(0.0, Restored(tuple(entry(seq) for seq in range(1, 21)), last=True))
        self.replica.step(0.0, PeerUp(1, Identity(1, "disk-1")))
        self.replica.step(0.0, Received(1, Start(E1_1, 0, (), 20)))
        self.replica.step(0.0, SnapshotRetained(15))
        self.replica.witness_snapshots.want()
        self.replica.witness_snapshots.on_tick()

    def offer(self, seq):
        chunk = SnapshotChunk(E1_1, E1_1, "snapshot", seq, E1_1, 1, 0, b"x")
        return only(ReceiveSnapshotChunk, self.replica.step(0.0, Received(1, chunk)))

    def test_snapshot_older_than_its_own_is_ignored(self):
        self.assertEqual(self.offer(11), [])

    def test_newer_snapshot_is_taken(self):
        self.assertEqual(len(self.offer(18)), 1)

    def test_snapshot_is_not_retained_if_a_newer_one_became_durable_while_it_was_stored(self):
        self.offer(18)
        self.replica.step(0.0, SnapshotRetained(19))
        loaded = SnapshotChunkStored("snapshot", 1, SnapshotInfo(CompactedPrefix(18, 0, (), (), ()), "file"))
        self.assertEqual(only(RetainSnapshot, self.replica.step(0.0, loaded)), [])
        self.assertEqual(self.asked(60.0), [1])

    def asked(self, now_s):
        self.replica.context.now_s = now_s
        self.replica.witness_snapshots.on_tick()
        return [
            send.to for send in only(Send, self.replica.context.take_effects()) if type(send.message) is FetchSnapshot
        ]

    def test_corrupt_snapshot_is_copied_from_another_member(self):
        self.replica.step(0.0, PeerUp(2, Identity(1, "disk-2")))
        self.offer(18)
        self.assertEqual(only(Send, self.replica.step(0.0, SnapshotChunkStored("snapshot", 0, is_corrupt=True))), [])
        self.assertEqual(self.asked(60.0), [2])

    def test_own_corrupt_snapshot_is_replaced_by_a_copy_of_the_same_seq(self):
        self.replica.witness_snapshots.is_wanted = False
        self.replica.context.take_effects()
        self.assertEqual(self.asked(60.0), [])
        self.replica.step(0.0, SnapshotWanted())
        self.assertEqual(self.asked(60.0), [1])
        self.assertEqual(len(self.offer(15)), 1)

    def test_download_does_not_start_over_while_a_chunk_is_being_stored(self):
        for offset in (0, 1):
            self.replica.step(0.0, Received(1, SnapshotChunk(E1_1, E1_1, "snapshot", 18, E1_1, 3, offset, b"x")))
        self.assertEqual(self.asked(60.0), [])
        self.replica.step(0.0, SnapshotChunkStored("snapshot", 1, queued_bytes=1))
        self.assertEqual(self.asked(60.0), [])
        self.replica.step(0.0, SnapshotChunkStored("snapshot", 2))
        self.assertEqual(self.asked(60.0), [1])

    def test_download_starts_over_if_another_has_replaced_it(self):
        self.offer(18)
        self.replica.step(0.0, SnapshotChunkStored("other", 1))
        self.assertEqual(self.asked(60.0), [1])

    def test_late_response_lengthens_the_wait_for_the_next_source(self):
        self.replica.step(0.0, PeerUp(2, Identity(1, "disk-2")))
        self.assertEqual(self.asked(5.0), [2])
        self.assertEqual(self.offer(18), [])
        self.assertEqual([self.asked(10.0), self.asked(15.0)], [[], [1]])
