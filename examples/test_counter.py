"""Unit tests for counter.py. Run "pytest" or "python -m twisted.trial test_counter" in this directory."""

from unittest import TestCase

from counter import CounterManager

from txvbcast import Aborted
from txvbcast.testing import MemoryCluster, check_manager


class CounterTests(TestCase):
    def test_nodes_agree_under_faults(self) -> None:
        check_manager(CounterManager, [b"+7", b"+40", b"-5", b"-30", b"nonsense"])

    def test_vote_keeps_the_counter_within_its_limit(self) -> None:
        cluster = MemoryCluster(lambda: CounterManager(limit=10))
        self.assertEqual(cluster.submit(b"+7", "2pc").result, b"7")
        with self.assertRaisesRegex(Aborted, "must stay from 0 to 10"):
            cluster.submit(b"+7", "2pc")

    def test_paused_node_catches_up(self) -> None:
        cluster = MemoryCluster(CounterManager)
        cluster.pause(3, announce=True)
        cluster.submit(b"+7", "2pc")
        self.assertEqual(cluster.manager(3).value, 0)
        cluster.resume(3)
        self.assertEqual(cluster.read(3).value, 7)
