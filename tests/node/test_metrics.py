"""Tests of the counters of failovers and of the traffic with peers."""

from types import SimpleNamespace
from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from txvbcast.node.metrics import NodeMetrics
from txvbcast.node.peer_traffic import UNANSWERED_MAX, PeerTraffic
from txvbcast.wire.messages import Claim, ClaimWhy


def beat(number: int) -> Any:
    """Return the fields that identify a heartbeat or its reply."""
    return SimpleNamespace(epoch=1, beat=number, skipped=0)


class FailoverTests(SynchronousTestCase):
    def test_candidate_counts_an_election_after_a_pre_vote_but_not_a_handover(self) -> None:
        metrics = NodeMetrics()
        for before, failovers in (("follower", 0), ("probing", 1), ("follower", 1)):
            metrics.note({"kind": "mastership", "role": "claiming", "before": before})
            metrics.note({"kind": "master_changed"})
            self.assertEqual(metrics.failovers, failovers)

    def test_voter_counts_a_claim_for_silence_once_but_not_a_handover(self) -> None:
        metrics = NodeMetrics()
        for reasons, failovers in (([ClaimWhy.HANDOVER], 0), ([ClaimWhy.SILENCE] * 2, 1), ([], 1)):
            for why in reasons:
                metrics.note_claim(Claim(2, why, 1))
            metrics.note({"kind": "master_changed"})
            self.assertEqual(metrics.failovers, failovers)

    def test_handover_is_no_failover_after_a_claim_that_changed_no_master(self) -> None:
        voter, candidate = NodeMetrics(), NodeMetrics()
        for why, before in ((ClaimWhy.SILENCE, "probing"), (ClaimWhy.HANDOVER, "follower")):
            voter.note_claim(Claim(2, why, 1))
            candidate.note({"kind": "mastership", "role": "claiming", "before": before})
        for metrics in (voter, candidate):
            metrics.note({"kind": "master_changed"})
            self.assertEqual(metrics.failovers, 0)

    def test_late_claim_of_an_earlier_handover_hides_no_failover(self) -> None:
        metrics = NodeMetrics()
        metrics.note_claim(Claim(3, ClaimWhy.SILENCE, 1))
        metrics.note_claim(Claim(2, ClaimWhy.HANDOVER, 1))
        metrics.note({"kind": "master_changed"})
        self.assertEqual(metrics.failovers, 1)


class PeerTrafficTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.absent: set[int] = set()
        self.traffic = PeerTraffic(self.clock.seconds, self.absent.__contains__)
        self.peer = self.traffic.peers[2]

    def test_round_trip_longer_than_the_interval_is_measured_once(self) -> None:
        for number in range(3):
            self.traffic.on_heartbeat(2, beat(number), is_linked=True)
            self.clock.advance(0.25)
        self.traffic.on_reply(2, beat(0))
        self.traffic.on_reply(2, beat(0))
        self.assertEqual((self.peer.round_trips.count, self.peer.round_trips.sum_s), (1, 0.75))

    def test_heartbeat_without_a_link_is_a_failure(self) -> None:
        self.traffic.on_heartbeat(2, beat(1), is_linked=False)
        self.assertEqual(self.peer.unlinked_heartbeats, 1)

    def test_announced_absence_is_neither_a_failure_nor_a_slow_round_trip(self) -> None:
        self.traffic.on_heartbeat(2, beat(1), is_linked=True)
        self.absent.add(2)
        self.traffic.on_heartbeat(2, beat(2), is_linked=True)
        self.traffic.on_heartbeat(2, beat(3), is_linked=False)
        self.absent.clear()
        for number in (1, 2):
            self.traffic.on_reply(2, beat(number))
        self.assertEqual((self.peer.unlinked_heartbeats, self.peer.round_trips.count), (0, 0))

    def test_unanswered_heartbeats_are_limited(self) -> None:
        for number in range(2 * UNANSWERED_MAX):
            self.traffic.on_heartbeat(2, beat(number), is_linked=True)
        self.assertEqual(len(self.peer.unanswered), UNANSWERED_MAX)
