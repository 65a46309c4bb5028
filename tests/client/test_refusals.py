"""What a client concludes from ``Refused``, which it does by the code alone."""

from tests.client.test_session import NODES, SessionCase
from txvbcast.client.effects import AllRefused, Close, DeliverQueryFailed
from txvbcast.client.results import barrier
from txvbcast.wire.client_messages import Refused

WITNESS_TEXT = "node 3 is a witness and has no data; connect to another node"
SUCCESSOR_TEXT = "this node belongs to cluster 'c/7' (name 'test'), but the client expects 'c'"


class RefusalTests(SessionCase):
    def barrier_failures(self, refused: Refused) -> list[str]:
        """Return the reasons with which a barrier on node 3 fails as soon as its connection is refused."""
        self.connect()
        self.do(self.session.ask(self.now_s, 1, barrier(3, "kv"), 5.0))
        return [each.failure.reason for each in self.of(DeliverQueryFailed, self.receive(-1, refused))]

    def successor(self, refused: Refused) -> str:
        """Return the successor that a client of cluster ``c`` knows after its only connection is refused."""
        self.begin(cluster_id="c")
        self.receive(1, refused)
        return self.session._links.replacement.successor(self.now_s, 0.0)

    def test_witness_is_recognized_by_its_code(self) -> None:
        failures = self.barrier_failures(Refused("reworded", NODES, "witness", node_id=3))
        self.assertEqual(failures, ["member node3 is a witness and has no data"])

    def test_other_witness_at_the_address_does_not_fail_the_barrier(self) -> None:
        self.assertEqual(self.barrier_failures(Refused(WITNESS_TEXT, NODES, "witness", node_id=2)), [])

    def test_wording_of_a_witness_is_ignored_beside_another_code(self) -> None:
        self.assertEqual(self.barrier_failures(Refused(WITNESS_TEXT, NODES, "future", node_id=3)), [])

    def test_successor_is_recognized_by_its_code(self) -> None:
        self.assertEqual(self.successor(Refused("reworded", code="other-cluster", cluster_id="c/8")), "c/8")

    def test_wording_of_a_successor_is_ignored_beside_another_code(self) -> None:
        self.assertEqual(self.successor(Refused(SUCCESSOR_TEXT, code="future", cluster_id="c/7")), "")

    def test_unknown_code_is_an_ordinary_refusal(self) -> None:
        self.begin()
        produced = self.receive(1, Refused("not today", code="future"))
        self.assertEqual(self.of(Close, produced), [Close(1, "not today")])
        self.assertIn("not today", str(self.of(AllRefused, produced)))
