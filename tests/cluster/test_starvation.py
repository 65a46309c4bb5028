"""A master whose process is throttled hands over, and a throttled member does not become the master."""

from tests.cluster.running import ClusterCase, tolerate_stalls
from tests.cluster.throttle import STARVED, throttled
from tests.tiers import extended, sensitive, thorough


@extended
@sensitive
class StarvedMasterTests(ClusterCase):
    def test_throttled_master_hands_over_without_a_failed_write_and_logs_why(self) -> None:
        cluster = self.make(3)
        tolerate_stalls(cluster)
        self.run_cluster()
        with self.load(2, 3, per_s=4.0) as load, throttled(cluster[1]):
            self.wait_until("mastership has moved", lambda: bool(self.events(2, "master_changed")))
            load.wait_committed(5)
        self.assert_all_committed(load)
        (change,) = self.events(2, "master_changed")
        line = f"giving up mastership: handing over to node {change['node_id']}: {STARVED}"
        self.wait_until("the reason is logged", lambda: line in cluster[1].log.read_text())
        handback, _ = cluster[change["node_id"]].api.get("/v1/status").to_json()["master_reasons"]
        self.assertEqual(handback["code"], "relieved_starved")
        cluster[2].api.send("POST", "/v1/master", body={"to": 1})
        self.wait_home()

    @thorough
    def test_master_that_shuts_down_passes_over_a_throttled_member(self) -> None:
        cluster = self.make(3)
        tolerate_stalls(cluster)
        self.run_cluster()

        def is_late(node_id: int) -> bool:
            return bool(cluster[node_id].api.get("/v1/status").to_json()["slowness"]["late_ms"])

        with self.load(3, per_s=4.0) as load, throttled(cluster[2]):
            self.wait_until("node 2 alone is short of CPU", lambda: is_late(2) and not is_late(3))
            load.wait_committed(24)  # a node reports nothing to the master in its first seconds
            cluster[1].stop()
        self.assertIn("handing over to node 3: stopping", cluster[1].log.read_text())
        self.restart(1)
        self.wait_home()
