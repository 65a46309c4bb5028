"""The in-memory cluster for applications' tests."""

from twisted.trial import unittest

from tests.testing.managers import RaisesWithoutPrepare, Rows, Sliced, Tally
from txvbcast import Aborted, NoQuorum, Unsafe
from txvbcast.client.external_manager import ExternalManagerRunner
from txvbcast.node.managers.manager_methods import missing_methods
from txvbcast.testing import MemoryCluster


class ClusterTests(unittest.SynchronousTestCase):
    def test_transactions_commit_or_abort_and_a_retry_is_applied_once(self) -> None:
        cluster = MemoryCluster(Tally)
        first = cluster.submit(b"5", "3pc", request_id="a")
        self.assertEqual(cluster.submit(b"5", node=2, request_id="a"), first)
        self.assertRaises(Aborted, cluster.submit, b"6", request_id="a")
        self.assertIn("negative", self.assertRaises(Aborted, cluster.submit, b"-9", "2pc").reason)
        self.assertEqual([cluster.read(node).total for node in (1, 2, 3)], [5, 5, 5])

    def test_single_node_commits(self) -> None:
        self.assertEqual(MemoryCluster(Tally, 1).submit(b"5").result, b"5")

    def test_announced_pause_hands_over_and_a_second_one_is_unsafe(self) -> None:
        cluster = MemoryCluster(Tally)
        cluster.pause(1, announce=True)
        cluster.submit(b"5", "2pc", timeout=0.1)
        self.assertEqual((cluster.master, cluster.manager(1).total), (2, 0))
        self.assertRaises(Unsafe, cluster.pause, 2, announce=True)
        cluster.resume(1)
        self.assertEqual(cluster.read(1).total, 5)

    def test_one_of_two_nodes_continues_during_an_announced_pause(self) -> None:
        cluster = MemoryCluster(Tally, 2)
        cluster.pause(1, announce=True)
        self.assertEqual(cluster.submit(b"5", "2pc", timeout=0.1).result, b"5")

    def test_minority_cannot_read_until_the_partition_heals(self) -> None:
        cluster = MemoryCluster(Tally, 5)
        cluster.partition(1, 2)
        cluster.advance(3)
        cluster.submit(b"5", node=3)
        self.assertRaises(NoQuorum, cluster.read, 1)
        cluster.recover()
        self.assertEqual(cluster.manager(1).total, 5)

    def test_restarted_node_has_a_new_manager_that_is_restored_from_a_snapshot(self) -> None:
        restored = []

        class Watched(Tally):
            def restore(self, state: bytes, seq: int) -> None:
                restored.append(state)
                super().restore(state, seq)

        cluster = MemoryCluster(Watched, snapshot_every=1)
        cluster.submit(b"5")
        cluster.advance(1)
        before = cluster.manager(3)
        cluster.crash(3)
        cluster.restart(3)
        self.assertIsNot(cluster.manager(3), before)
        self.assertEqual(restored, [b"5 1"])

    def test_exception_from_commit_is_raised_and_not_logged(self) -> None:
        cluster = MemoryCluster(RaisesWithoutPrepare)
        self.assertRaises(KeyError, cluster.submit, b"5")
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_invalid_calls_are_rejected(self) -> None:
        self.assertRaises(TypeError, MemoryCluster, Tally())
        self.assertRaises(ValueError, MemoryCluster, Tally, 0)
        cluster = MemoryCluster(Tally)
        self.assertIn("1 to 3", str(self.assertRaises(ValueError, cluster.pause, 4)))
        self.assertRaises(ValueError, cluster.resume, 1)
        self.assertRaises(ValueError, cluster.restart, 1)
        cluster.crash(1)
        self.assertRaises(ValueError, cluster.crash, 1)
        self.assertRaises(ValueError, cluster.submit, b"5", node=1)


class MissingMethodTests(unittest.SynchronousTestCase):
    def test_optional_interfaces_replace_some_methods_and_require_others(self) -> None:
        self.assertEqual(missing_methods(Rows()), "")
        self.assertEqual(missing_methods(type("Lacking", (Sliced,), {"commit": None, "resume": None})()), "resume()")

    def test_external_manager_gets_a_warning(self) -> None:
        with self.assertLogs("txvbcast.client.external_manager", "WARNING") as logs:
            ExternalManagerRunner(Rows())
        self.assertIn("rows lacks restore(), snapshot()", logs.output[0])
