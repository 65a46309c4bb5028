"""The key-value store's quota on a cluster of real processes."""

from tests.cluster.running import ClusterCase, endpoint
from tests.tiers import extended
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.client import blocking
from txvbcast.errors import NoSpace


@extended
class QuotaTests(ClusterCase):
    closed = False
    has_other_clients = True

    def wait_for_quota(self, quota_bytes: int) -> None:
        def is_used() -> bool:
            documents = [node.status() for node in self.cluster.nodes.values()]
            return all(each and each["kv_stores"][0]["quota_bytes"] == quota_bytes for each in documents)

        self.wait_until(f"all nodes have a quota of {quota_bytes} bytes", is_used)

    def test_reloaded_quota_of_the_master_applies_on_a_restarted_follower(self) -> None:
        cluster = self.start()
        self.wait_for_quota(2 << 30)
        cluster[1].config.write_text(cluster[1].config.read_text().replace("quota: 2GiB", "quota: 1KiB"))
        self.assertEqual(cluster[1].api.send("POST", "/v1/reload").to_json()["changed"], ["kv"])
        self.wait_for_quota(1024)
        cluster[1].api.send("PUT", "/v1/kv/large", body=b"v" * 2000)
        cluster[2].stop()
        self.restart(2)
        self.wait_home()
        refusal = self.assertRaises(CommandError, cluster[2].api.send, "PUT", "/v1/kv/small", body=b"v")
        self.assertEqual(refusal.kind, "no-space")
        with blocking.connect(endpoint(cluster[2])) as client:
            self.assertRaises(NoSpace, client.put, "small", b"v")
            self.assertRaises(NoSpace, client.lease, 5)
            client.delete("large")
            self.assertTrue(client.put("small", b"v").ok)
