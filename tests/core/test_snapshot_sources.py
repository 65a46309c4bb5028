"""A node turns to another member when a snapshot is corrupt or its request is rejected."""

from twisted.trial import unittest

from tests.core.samples import E1_1, config, context, flight, journal, only, stored
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.base.effects import Effect, Send
from txvbcast.core.base.inputs import Identity, Input, PeerUp, Received, Restored, SnapshotChunkStored
from txvbcast.core.queue.catchup import Transfer
from txvbcast.core.queue.fetch_sources import SPENT_TIMEOUTS_MAX, FetchSources
from txvbcast.core.replica import Replica
from txvbcast.core.replication.follower import RETRY_S
from txvbcast.wire.messages import (
    Entries,
    Fetch,
    FetchRefused,
    FetchSnapshot,
    Order,
    Propose,
    Run,
    SnapshotChunk,
    Start,
)

START = Received(1, Start(E1_1, 0, (Run(1, E1_1),), 20))


def asked(effects: list[Effect]) -> list[int]:
    """Return the members that are asked for entries or for a snapshot."""
    return [send.to for send in only(Send, effects) if isinstance(send.message, Fetch | FetchSnapshot)]


class SourceTests(unittest.SynchronousTestCase):
    """Node 3 is empty, and has asked the master, node 1, for 20 entries."""

    def setUp(self) -> None:
        self.replica = Replica(config(node_id=3), stored())
        self.step(Restored((), last=True))
        for peer in (1, 2):
            self.step(PeerUp(peer, Identity(1, f"disk-{peer}")))
        self.step(START)
        self.replica.follower._fetch_missing()
        self.replica.context.take_effects()

    def step(self, event: Input) -> list[Effect]:
        return self.replica.step(0.0, event)

    def receive_corrupt(self, peer: int) -> list[int]:
        self.step(Received(peer, SnapshotChunk(E1_1, E1_1, f"of {peer}", 15, E1_1, 1, 0, b"x")))
        return asked(self.step(SnapshotChunkStored(f"of {peer}", 0, is_corrupt=True)))

    def tick(self, now_s: float) -> list[int]:
        self.replica.context.now_s = now_s
        self.replica.follower.on_tick(0.4)
        return asked(self.replica.context.take_effects())

    def wait(self, seconds: float, peer: int = 1, kind: type | None = None) -> list[int]:
        """Let time pass in which a message of ``peer`` is arriving, and return the members that are asked."""
        members = []
        for _ in range(round(seconds / 0.05)):
            self.replica.follower.on_arriving(peer, kind)
            members += self.tick(self.replica.context.now_s + 0.05)
        return members

    def test_snapshot_of_entries_that_the_log_has_is_not_received(self) -> None:
        transfer = Transfer(source=1, epoch=E1_1, log_epoch=E1_1, match=15, last=20, adopting=0)
        chunk, node = SnapshotChunk(E1_1, E1_1, "of 1", 15, E1_1, 1, 0, b"x"), self.replica
        self.assertTrue(transfer.on_chunk(node.context, node.journal, 1, chunk))
        self.assertEqual((transfer.next_seq, transfer.name, node.context.take_effects()), (16, "", []))
        self.assertIn(CoverageProbe.SNAPSHOT_NOT_NEEDED, node.context.reached)

    def test_fetch_is_overdue_only_once_its_response_has_stopped_arriving(self) -> None:
        self.assertEqual(self.wait(60, kind=Entries), [])
        self.assertEqual(self.wait(0.5), [1])

    def test_other_traffic_does_not_keep_a_node_with_a_stalled_source(self) -> None:
        for peer, kind in ((1, Order), (1, Propose), (1, None), (2, SnapshotChunk)):
            self.setUp()
            self.assertIn(2, self.wait(4.6, peer, kind))

    def test_own_pause_counts_as_one_timeout_of_the_source(self) -> None:
        self.assertEqual(self.tick(41.0), [1])
        self.assertLess(self.replica.follower.transfer.silent_s, 1.0)

    def test_corrupt_snapshot_is_requested_from_another_member(self) -> None:
        self.assertEqual(self.receive_corrupt(1), [2])

    def test_node_pauses_after_every_member_has_sent_a_corrupt_snapshot(self) -> None:
        self.receive_corrupt(1)
        self.assertEqual(self.receive_corrupt(2), [])
        self.assertEqual(self.tick(RETRY_S), [])
        self.assertEqual(self.tick(RETRY_S + 1), [1])

    def test_request_that_the_master_rejects_goes_to_another_member(self) -> None:
        self.step(Received(1, FetchRefused(E1_1, E1_1, "this node's snapshot is corrupt")))
        self.replica.follower._fetch_missing()
        self.assertEqual(self.replica.follower.transfer.source, 2)

    def test_refusal_is_reported_only_until_the_entries_have_arrived_without_a_fetch(self) -> None:
        follower, reason = self.replica.follower, "the log of node 1 is corrupt"
        self.step(Received(1, FetchRefused(E1_1, E1_1, reason, corrupt=True)))
        for seq in range(1, 21):
            self.step(Received(1, Order(E1_1, seq, 0, 0, proposal=flight(seq))))
            self.assertEqual((self.replica.journal.tail, follower.sources.refusals), (seq, {1: reason}))
            self.tick(0.0)
        self.assertEqual(follower.sources.refusals, {})


class PatienceTests(unittest.SynchronousTestCase):
    def test_silent_source_is_awaited_for_as_many_more_timeouts_as_its_snapshot_has_taken(self) -> None:
        node = context(node_id=3)
        timeout_s = node.config.heartbeat.timeout_s
        for taken, awaited in ((0.1, 1), (2.1, 2), (2.9, 2), (7.5, 7), (1000, SPENT_TIMEOUTS_MAX)):
            sources, transfer = FetchSources(node, journal(node)), Transfer(1, E1_1, E1_1, 0, 20, E1_1, is_tied=True)
            sources.on_served(1, master=1, snapshot_s=taken * timeout_s)
            for margin in (-0.01, 0.01):
                transfer.silent_s = (1 + awaited + margin) * timeout_s
                self.assertEqual(sources.is_awaited(transfer, timeout_s), margin < 0, (taken, margin))
