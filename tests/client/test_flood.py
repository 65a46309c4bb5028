"""Tests of the client session under overload: queue limits, and the reporting of rejected transactions."""

from tests.client.test_session import SessionCase
from txvbcast.client.effects import DeliverFailed
from txvbcast.client.results import Outcomes
from txvbcast.client.session import WAITING_MAX
from txvbcast.client.transactions import QUEUED_MAX
from txvbcast.errors import Overloaded
from txvbcast.wire import client_messages as wire
from txvbcast.wire.client_messages import FailureKind


class FloodTests(SessionCase):
    def test_only_a_few_transactions_queue_beyond_the_nodes_limit(self) -> None:
        self.connect()
        (failed,) = self.of(DeliverFailed, self.submit(1000 + QUEUED_MAX + 7))
        self.assertEqual(len(failed.places), 7)
        self.assertIn("wait for results before submitting more", failed.failure.reason)

    def test_long_queue_is_allowed_without_a_node_but_must_drain_afterwards(self) -> None:
        self.begin()
        self.assertEqual(self.of(DeliverFailed, self.submit(WAITING_MAX)), [])
        self.assertEqual(len(self.of(DeliverFailed, self.submit(1, ticket=2))), 1)
        ((_, submit),) = self.sent(wire.Submit, self.welcome(1, 1, outstanding_max=WAITING_MAX - QUEUED_MAX))
        self.assertEqual(len(self.of(DeliverFailed, self.submit(1, ticket=3))), 1)
        self.receive(1, wire.Committed(submit.batch, 0, 1, 0, (b"",)))
        self.assertEqual(self.of(DeliverFailed, self.submit(1, ticket=4)), [])

    def test_unordered_and_duplicate_failure_offsets_are_each_reported_once(self) -> None:
        self.connect()
        ((_, submit),) = self.sent(wire.Submit, self.submit(12))
        for places, kind in (
            ((9, 0, 1, 5, 4, 1), FailureKind.OVERLOADED),
            ((2, 3, 6, 7, 8, 10, 11), FailureKind.ABORTED),
        ):
            produced = self.receive(1, wire.Failed(submit.batch, places, kind, "no"))
            self.assertEqual([each.places for each in self.of(DeliverFailed, produced)], [tuple(sorted(set(places)))])
        self.assertEqual(self.session.unanswered, 0)

    def test_transactions_that_failed_together_share_one_exception(self) -> None:
        self.connect()
        ((_, submit),) = self.sent(wire.Submit, self.submit(1000))
        (reported,) = self.of(
            DeliverFailed,
            self.receive(1, wire.Failed(submit.batch, tuple(range(1000)), FailureKind.OVERLOADED, "full")),
        )
        outcomes = Outcomes(1000)
        outcomes.on_failed(reported)
        self.assertEqual(list(outcomes.failures), list(range(1000)))
        (error,) = set(outcomes.failures.values())
        self.assertIsInstance(error, Overloaded)
