"""A node that has announced a long absence, but is still running, forwards its clients' requests."""

from tests.cluster.load import COMMITTED, Submission, put
from tests.cluster.running import ClusterCase
from tests.tiers import extended, thorough
from txvbcast.wire.messages import Mode

#: Longer than this test may take.
EXPECTED_MS = 600_000


@extended
class ForwardingTests(ClusterCase):
    def announce(self, node_id: int) -> int:
        """Announce a long absence of a node, and return the change ID."""
        body = {"kind": "migrate_out", "expected_ms": EXPECTED_MS}
        answer = self.cluster[node_id].api.send("POST", "/v1/inactive", body=body)
        self.assertTrue(answer.field("confirmed", bool), answer.to_json())
        return answer.field("change_id", int)

    def check_forwarding(self, node_id: int) -> None:
        """Check writes in every mode, reads, retries and a concurrent load on an inactive node."""
        change_id = self.announce(node_id)
        node = self.cluster[node_id]
        for mode in Mode:
            submission = put(node_id, mode.value)
            submission.mode = mode.value
            self.submit(submission)
            self.assertEqual(submission.kind, COMMITTED, submission)
            value = node.api.get(f"/v1/kv/{submission.request_id}").content
            self.assertEqual(value, submission.request_id.encode())
            again = Submission(submission.request_id, node_id, "kv", submission.payload, mode.value)
            self.assertEqual(self.submit(again).place, submission.place)
        with self.load(node_id) as load:
            load.wait_committed(200)
            node.api.send("DELETE", f"/v1/inactive/{change_id}")
            self.wait_until("the node is back", lambda: (node.status() or {}).get("state") == "normal")
            load.wait_committed(100)
        self.assert_all_committed(load)

    @thorough
    def test_inactive_follower_keeps_serving_its_clients(self) -> None:
        self.start()
        self.check_forwarding(3)

    def test_inactive_former_master_keeps_serving_its_clients(self) -> None:
        self.start()
        self.check_forwarding(1)


@extended
class StandInTests(ClusterCase):
    has_other_clients = True  # leases

    def test_writes_reads_and_leases_go_on_while_all_members_are_inactive(self) -> None:
        nodes = self.start().nodes
        body = {"kind": "migrate_out", "expected_ms": EXPECTED_MS}

        def states() -> set[object]:
            return {(node.status() or {}).get("state") for node in nodes.values()}

        def end(k: int) -> None:
            nodes[k].api.send("DELETE", f"/v1/inactive/{answers[k].field('change_id', int)}")

        with self.load(*nodes) as load:
            answers = {k: nodes[k].api.send("POST", "/v1/inactive", body=body, wait_s=60) for k in (2, 3, 1)}
            self.assertFalse(answers[1].field("confirmed", bool))
            self.wait_until("all are inactive", lambda: states() == {"inactive"})
            for node_id, mode in zip(nodes, Mode, strict=True):
                submission = put(node_id, mode.value)
                submission.mode = mode.value
                self.assertEqual(self.submit(submission).kind, COMMITTED, submission)
                value = nodes[3].api.get(f"/v1/kv/{submission.request_id}").content
                self.assertEqual(value, submission.request_id.encode())
            lease = nodes[2].api.send("POST", "/v1/leases", body={"ttl_s": 600}).field("lease", int)
            self.assertEqual(nodes[3].api.send("POST", f"/v1/leases/{lease}/keep").field("ttl_s", int), 600)
            load.wait_committed(50)
            self.assertEqual(states(), {"inactive"})

            end(3)
            self.wait_until("node 3 is master", lambda: (nodes[3].status() or {}).get("master") == 3)
            load.wait_committed(20)
            end(2)
            end(1)
        self.assert_all_committed(load)
