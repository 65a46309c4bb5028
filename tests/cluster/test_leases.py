"""Lease deadlines across changes of master, on a cluster of real processes."""

from tests.cluster.running import ClusterCase, common_master
from tests.tiers import extended, thorough

TTL_MS = 250_000
#: How much of the TTL is used up before a handover. It exceeds the second that a handover may add.
USED_MS = 3000


@extended
class HandoverTests(ClusterCase):
    has_other_clients = True

    def setUp(self) -> None:
        super().setUp()
        self.start()
        self.cluster[1].api.send("POST", "/v1/leases", body={"ttl_s": TTL_MS // 1000, "lease": 7})
        self.wait_until("part of the TTL is used up", lambda: self.left_ms() < TTL_MS - USED_MS)

    def left_ms(self) -> int:
        return self.cluster[2].api.send("GET", "/v1/leases/7").field("left_ms", int)

    def assert_deadline_was_carried_over(self) -> None:
        new_master = self.cluster[2].status()["master"]
        self.assertNotEqual(new_master, 1)
        self.assertLess(self.left_ms(), TTL_MS - USED_MS / 2)

    def test_moving_the_master_carries_the_deadline_over(self) -> None:
        self.cluster[1].api.send("POST", "/v1/master", body={"to": 2}, wait_s=30)
        self.assert_deadline_was_carried_over()

    @thorough
    def test_clean_shutdown_of_the_master_carries_the_deadline_over(self) -> None:
        self.cluster[1].stop()
        self.wait_until("another node is master", lambda: self.cluster[2].status()["master"] in (2, 3))
        self.assert_deadline_was_carried_over()
        self.restart(1)
        self.wait_until("all nodes agree", lambda: common_master(self.cluster.nodes.values()) is not None)
