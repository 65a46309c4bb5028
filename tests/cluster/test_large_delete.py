"""Deleting very many keys in one transaction causes no election, with the default heartbeat timeout."""

from concurrent.futures import ThreadPoolExecutor

from tests.cluster.running import ClusterCase
from tests.tiers import exclusive, thorough

#: Deleting this many keys in one reactor turn takes more than twice the heartbeat timeout.
KEYS = 256_000
BATCH = 128


@thorough
@exclusive
class LargeDeleteTests(ClusterCase):
    timeout = 300
    tolerates_stalls = False

    def check_cluster(self) -> None:
        """Skip the comparison of the logs, which are compacted."""
        self._wait_everywhere()
        self._check_stores_equal()
        self._check_for_defects()

    def fill(self, first: int) -> None:
        puts = [{"put": f"old/{number:07}", "value": "x"} for number in range(first, first + BATCH)]
        self.cluster[1].api.send("POST", "/v1/kv", body={"then": puts}, wait_s=30.0)

    def epochs(self) -> list[int]:
        return [node.status()["epoch"] for node in self.cluster.nodes.values()]

    def test_large_delete_changes_no_epoch(self) -> None:
        self.start()
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(self.fill, range(0, KEYS, BATCH)))
        self.wait_home()
        self.mark_events()
        epochs = self.epochs()
        body = {"then": [{"delete_prefix": "old/"}]}
        response = self.cluster[1].api.send("POST", "/v1/kv", {"timeout_ms": 60_000}, body, wait_s=70.0).to_json()
        self.assertEqual(response["results"][0]["deleted"], KEYS)
        self._wait_everywhere()
        self.assertEqual(self.epochs(), epochs)
        self.assertEqual([event for k in self.cluster.nodes for event in self.events(k, "node_failed")], [])
