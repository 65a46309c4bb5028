"""Real nodes stream more than a window of entries, or of a snapshot, to a node that has missed them."""

from random import Random

from tests.cluster.test_snapshots import SnapshotCase
from tests.tiers import extended, thorough
from txvbcast.core.queue.streams import IN_FLIGHT_BYTES_MAX
from txvbcast.deploy.local_cluster import LocalCluster
from txvbcast.node.snapshots.snapshot_transfer import SYNC_BYTES

VALUE_BYTES = 300_000
COUNT = 3 * max(IN_FLIGHT_BYTES_MAX, SYNC_BYTES) // 2 // VALUE_BYTES


@extended
class StreamTests(SnapshotCase):
    def miss_values(self, cluster: LocalCluster) -> None:
        cluster.start()
        cluster[3].kill()
        random = Random(1)
        for number in range(COUNT):
            cluster[1].api.send("PUT", f"/v1/kv/large{number}", body=random.randbytes(VALUE_BYTES // 2).hex().encode())

    def assert_catches_up(self, cluster: LocalCluster, by_snapshot: bool) -> None:
        """Check the node's data after it has caught up, and again after it has loaded that data from its disk."""
        for _ in range(2):
            cluster[3].start()
            cluster.wait_settled(120.0)
            self.assertTrue(self.keys(cluster, 3) == self.keys(cluster, 1), "the nodes have different keys")
            self.assertEqual(len(self.keys(cluster, 3)), COUNT)
            cluster[3].kill()
        log = cluster[3].log.read_text()
        self.assertEqual("receiving a snapshot" in log, by_snapshot)
        self.assertNotIn("rejected snapshot", log)

    @thorough
    def test_missed_entries_are_streamed(self) -> None:
        cluster = self.cluster(3)
        self.miss_values(cluster)
        self.assert_catches_up(cluster, by_snapshot=False)

    def test_snapshot_is_streamed(self) -> None:
        cluster = self.cluster(3, state_bytes=COUNT * VALUE_BYTES // 3 - VALUE_BYTES)
        for node in cluster.nodes.values():
            node.config.write_text(node.config.read_text() + "\nqueue: {max_bytes: 10KiB}\n")
        self.miss_values(cluster)
        self.wait_compacted(cluster, 3)
        self.assert_catches_up(cluster, by_snapshot=True)
