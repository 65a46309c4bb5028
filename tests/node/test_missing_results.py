"""A result that a node does not have is reported as dropped, and not as empty."""

from tests.node.test_resource_managers import ResourceManagersCase, make_flight
from txvbcast.errors import Committed
from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.wire.labels import SETTLEMENT, label_of_one
from txvbcast.wire.messages import Mode


class MissingResultTests(ResourceManagersCase):
    def submit(self, seq, name, rm="ledger"):
        """Return the response to a request, or its code."""
        flight = make_flight((name.encode(), label_of_one(rm, name)), number=seq, mode=Mode.BROADCAST)
        (response,) = self.apply(flight, seq)
        return getattr(response, "code", response)

    def restart(self, applied_seq, results):
        self.ledger.applied_seq, self.ledger.commit = applied_seq, lambda tx: results.get(tx.payload, b"")
        self.resource_managers = ResourceManagers([self.ledger])

    def test_results_that_a_manager_gave_before_the_restart_are_dropped(self):
        self.restart(2, {})
        for seq, name in (2, "applied"), (5, "partly applied"), (6, "new"):
            self.submit(seq, name)
        self.assertEqual([self.submit(7, "applied"), self.submit(8, "partly applied")], ["already-applied"] * 2)
        self.assertEqual(self.submit(9, "applied", SETTLEMENT), "already-applied")
        self.assertIsNone(self.resource_managers.outcome("applied"))
        self.assertEqual(self.submit(10, "new"), Committed(6, 0, b""))

    def test_result_that_the_manager_returns_after_the_restart_is_kept(self):
        self.restart(2, {b"first": b"10"})
        self.submit(3, "first")
        self.assertEqual(self.submit(4, "first"), Committed(3, 0, b"10"))

    def test_node_without_the_manager_has_no_result(self):
        self.submit(2, "order", "other")
        self.assertEqual(self.submit(3, "order", SETTLEMENT), "already-applied")
