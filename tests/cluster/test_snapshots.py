"""Snapshots and log compaction in real clusters whose nodes are killed repeatedly."""

import shutil
import time
from random import Random

from tests.cluster.load import Load
from tests.cluster.running import ProgramNode, load_on
from tests.cluster.test_backups import BackupsCase
from tests.tiers import extended, sensitive, thorough
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode
from txvbcast.store.sqlite import inspect

SEED = 1812
#: Large values slow down the snapshot transfer, so that kills can interrupt it.
VALUE = bytes(200_000)


class SnapshotCase(BackupsCase):
    """Base class for clusters that take snapshots constantly and retain almost no log for absent members."""

    def started(self) -> LocalCluster:
        """Start a cluster of three nodes."""
        cluster = self.cluster(3, state_bytes=60_000)
        for node in cluster.nodes.values():
            node.config.write_text(node.config.read_text() + "\nqueue: {max_bytes: 10KiB}\n")
        cluster.start()
        return cluster

    def log_begin(self, node: LocalNode) -> int:
        """Return the seq up to which a node has compacted its log."""
        return int(inspect(node.data_dir)["begin"])

    def wait_compacted(self, cluster: LocalCluster, absent: int) -> None:
        """Wait until the other nodes have compacted entries that the absent node lacks."""
        last = int(inspect(cluster[absent].data_dir)["last_seq"])
        others = [node for node in cluster.nodes.values() if node.node_id != absent]
        cluster.wait("the others have compacted their logs", lambda: min(map(self.log_begin, others)) > last)

    def check(self, cluster: LocalCluster, load: Load) -> None:
        """Check that all nodes have the same keys, with the versions that the clients received."""
        cluster.wait_settled()
        found = [self.keys(cluster, node_id) for node_id in cluster.nodes]
        self.assertEqual(found[1:], found[:1] * 2)
        acknowledged = {each.request_id: each.place[0] for each in load.committed() if each.place is not None}
        self.assertGreater(len(acknowledged), 100)
        self.assertEqual({key: found[0][key][1] for key in acknowledged}, acknowledged)
        for node in cluster.nodes.values():
            self.assertNotIn("#critical", node.log.read_text(errors="replace"))


@sensitive
@extended
class CrashTests(SnapshotCase):
    @thorough
    def test_no_commit_is_lost_when_nodes_are_killed_at_random_times(self) -> None:
        """A kill can interrupt taking, sending or receiving a snapshot, or compacting the log."""
        rng = Random(SEED)
        cluster = self.started()
        with load_on(cluster, cluster.nodes.values(), 300.0) as load:
            for _ in range(8):
                node = cluster[rng.randint(1, 3)]
                time.sleep(rng.uniform(0.0, 0.5))  # deliberately not synchronized with the cluster
                node.kill()
                load.wait_committed(rng.choice([1, 100]))
                node.start()
                cluster.wait("the node responds", lambda node=node: node.status() is not None)
        self.check(cluster, load)
        self.assertGreater(min(map(self.log_begin, cluster.nodes.values())), 10)


@extended
class TransferTests(SnapshotCase):
    @thorough
    @sensitive
    def test_node_killed_while_receiving_a_snapshot_still_catches_up(self) -> None:
        rng = Random(SEED)
        cluster = self.started()
        for number in range(30):  # each value is also in the key history
            cluster[1].api.send("PUT", f"/v1/kv/large{number}", body=VALUE)
        absent = cluster[3]
        absent.kill()
        with load_on(cluster, [cluster[1], cluster[2]]) as load:
            for _ in range(6):
                self.wait_compacted(cluster, 3)
                absent.start()
                time.sleep(rng.uniform(0.3, 1.5))
                absent.kill()
            self.wait_compacted(cluster, 3)
            absent.start()
            cluster.wait("node 3 is normal", lambda: (absent.status() or {}).get("standing") == "normal")
        self.check(cluster, load)
        cluster.wait("the transfer is logged", lambda: "receiving a snapshot" in absent.log.read_text())

    def test_wiped_node_catches_up_after_the_log_is_compacted(self) -> None:
        cluster = self.started()
        with load_on(cluster, [cluster[1], cluster[2]]) as load:
            load.wait_committed(200)
            cluster[3].kill()
            shutil.rmtree(cluster[3].data_dir)
            cluster.wait("node 1 has compacted its log", lambda: self.log_begin(cluster[1]) > 0)
            cluster[3].start()
            cluster.wait("node 3 is normal", lambda: (cluster[3].status() or {}).get("standing") == "normal")
        self.check(cluster, load)


@extended
class ChecksumTests(SnapshotCase):
    def test_node_with_a_different_snapshot_checksum_is_quarantined(self) -> None:
        cluster = self.cluster(3, state_bytes=60_000)
        defective = cluster[3]
        self.assertIsInstance(defective, ProgramNode)
        right, defective.words = defective.words, (*defective.words, "corrupt")
        cluster.start()
        cluster.wait_settled()
        for number in range(60):
            cluster[1].api.send("PUT", f"/v1/kv/{number}", body=b"right")
        self.assertIsNotNone(defective.status())

        def has_exited() -> bool:
            """Write the wrong value into every delta, because not every snapshot is compared."""
            for _ in range(10):
                cluster[1].api.send("PUT", "/v1/kv/corrupt", body=b"right")
            return defective.process.poll() is not None

        cluster.wait("the defective node has exited", has_exited, timeout_s=60)
        self.assertEqual(self.wait_exit(defective), 1)
        self.assertIn("differs from the majority's", defective.log.read_text())
        defective.words = right
        defective.start()
        self.assertEqual(self.wait_exit(defective), 1)
        self.assertIn("is quarantined", defective.log.read_text())

        shutil.rmtree(defective.data_dir)
        defective.start()
        cluster.wait_settled()
        self.assertEqual(self.keys(cluster, 3), self.keys(cluster, 1))

    def wait_exit(self, node: LocalNode) -> int:
        """Wait for a node to exit, and return its exit status."""
        process = node.process
        assert process is not None
        return process.wait(60)
