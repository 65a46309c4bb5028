"""Tests of the extra time that a claim gets after failed claims and on a slow disk."""

from twisted.trial import unittest

from tests.core.samples import context
from txvbcast.config.settings import HeartbeatConfig
from txvbcast.core.base import epochs
from txvbcast.core.terms.claim_backoff import ClaimBackoff

INTERVAL_S, TIMEOUT_S = 0.25, 2.0


class ClaimBackoffTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.context = context(heartbeat=HeartbeatConfig(INTERVAL_S, TIMEOUT_S))
        self.backoff = ClaimBackoff(self.context)

    def promise(self, number: int, candidate: int = 1) -> float:
        """Promise an epoch, and return the extra time in heartbeat timeouts."""
        self.backoff.on_promise(epochs.pair(number, candidate))
        return self.backoff.extra_s / TIMEOUT_S

    def write(self, seconds: float) -> float:
        """Wait for the disk, and return the extra time in seconds."""
        self.context.now_s += seconds
        self.backoff.on_writing()
        return self.backoff.extra_s

    def test_total_time_doubles_with_each_failed_claim_up_to_the_limit(self) -> None:
        self.assertEqual([self.promise(number) for number in range(5, 13)], [0, 1, 3, 7, 15, 31, 32, 32])

    def test_competing_claims_of_one_round_count_once(self) -> None:
        self.assertEqual([self.promise(number, k) for number in (1, 2) for k in (1, 2, 3)], [0, 0, 0, 1, 1, 1])

    def test_disk_time_beyond_one_interval_counts_three_times_up_to_the_limit(self) -> None:
        self.promise(1)
        self.assertEqual([self.write(seconds) for seconds in (INTERVAL_S, 1, 1, 1000)], [0, 3, 6, 32 * TIMEOUT_S])

    def test_only_the_disk_time_of_the_latest_claim_counts(self) -> None:
        self.promise(1)
        self.write(10)
        self.promise(2)
        self.assertEqual(self.write(INTERVAL_S + 1), TIMEOUT_S + 3)

    def test_reset_forgets_failed_claims_and_ignores_later_writes(self) -> None:
        self.promise(1)
        self.promise(2)
        self.backoff.reset()
        self.assertEqual([self.write(10), self.promise(3), self.promise(4)], [0, 0, 1])
