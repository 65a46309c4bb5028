"""Leases across changes of master and behind a slow manager, on a cluster of real processes."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import apsw
import grpc

from tests.cluster import gated_commits_node
from tests.cluster.running import ClusterCase, common_master
from tests.tiers import extended, thorough
from txvbcast.api.etcd.proto.messages import LeaseKeepAliveRequest, LeaseKeepAliveResponse
from txvbcast.client import blocking
from txvbcast.client.lock_recipes import keep_alive
from txvbcast.config.file import load
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalNode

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


@extended
class SlowCommitTests(ClusterCase):
    has_other_clients = True
    closed = False

    def connect(self, node: LocalNode) -> blocking.Client:
        return self.enterContext(blocking.connect(str(load(node.config).listen.client), timeout=TIMEOUT_S))

    def renew_through_etcd(self, node: LocalNode) -> list[int]:
        with grpc.insecure_channel(str(load(node.config).listen.etcd)) as channel:
            call = channel.stream_stream(
                "/etcdserverpb.Lease/LeaseKeepAlive",
                LeaseKeepAliveRequest.SerializeToString,
                LeaseKeepAliveResponse.FromString,
            )
            return [response.TTL for response in call(iter([LeaseKeepAliveRequest(ID=7)]), TIMEOUT_S)]

    def test_every_port_of_every_node_renews_a_lease_while_a_commit_is_pending(self) -> None:
        nodes, ttl_s = self.make().nodes, TTL_MS // 1000
        for node in nodes.values():
            with closing(apsw.Connection(str(node.config.with_suffix(".db")))) as connection:
                connection.execute("CREATE TABLE notes (text TEXT PRIMARY KEY)")
        self.run_with(lambda node: (gated_commits_node.__file__, node.config.name))
        self.run_cluster()
        nodes[1].api.send("POST", "/v1/leases", body={"ttl_s": ttl_s, "lease": 7})
        gate = self.cluster.directory / "gate"

        def are_behind() -> bool:
            return all((status := node.status()) and status["applied"] < status["committed"] for node in nodes.values())

        with ThreadPoolExecutor(1) as pool:
            gate.touch()
            try:
                slow = pool.submit(self.connect(nodes[1]).submit, "notes", b"slow", timeout=self.timeout)
                self.wait_until("the commit is pending on all nodes", are_behind)
                for node in nodes.values():
                    self.assertEqual(node.api.send("POST", "/v1/leases/7/keep").field("ttl_s", int), ttl_s)
                    self.assertEqual(self.renew_through_etcd(node), [ttl_s])
                    self.connect(node).run(keep_alive("kv", 7, TIMEOUT_S))
                self.assertTrue(are_behind())
            finally:
                gate.unlink()
            slow.result()
