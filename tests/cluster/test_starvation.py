"""A master whose process is throttled hands over."""

from __future__ import annotations

from tests.cluster.running import ClusterCase, tolerate_stalls
from tests.cluster.throttle import STARVED, throttled
from tests.tiers import extended, sensitive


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
        cluster[2].api.send("POST", "/v1/master", body={"to": 1})
        self.wait_home()
