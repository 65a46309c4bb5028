"""A coordinator refuses a transaction for which two votes with the same basis have different parameters."""

from twisted.trial import unittest

from tests.core.samples import context, only
from txvbcast.core.base.effects import Notify, ReplyAborted
from txvbcast.core.base.inputs import Submitted
from txvbcast.core.base.journal import Journal
from txvbcast.core.base.membership_table import initial
from txvbcast.core.transactions.compared_writes import EVENT_INTERVAL_S
from txvbcast.core.transactions.coordinator import Coordinator
from txvbcast.wire.messages import Label, Mode, Refusal, Vote, Writes


class ComparisonTests(unittest.SynchronousTestCase):
    def setUp(self, nodes=3):
        self.context = context(1, nodes)
        self.coordinator = Coordinator(self.context, Journal(self.context, initial(range(1, nodes + 1))), master=2)

    def propose(self, *managers):
        labels, items = tuple(Label(1, rm) for rm in managers), (b"same",) * len(managers)
        self.coordinator.submit(Submitted(ticket=1, items=items, labels=labels, mode=Mode.TWO_PHASE, timeout_s=5.0))
        self.coordinator.dispatch()
        self.core = self.coordinator.in_progress[max(self.coordinator.in_progress)].core

    def vote(self, peer, *writes, refused=()):
        """Deliver a vote with an index, a basis and parameters for each transaction."""
        self.coordinator.on_vote(peer, Vote(self.core.flight.id, refused, writes=tuple(Writes(*w) for w in writes)))

    def results(self):
        effects = self.context.take_effects()
        return only(ReplyAborted, effects), [each.event for each in only(Notify, effects)]

    def assert_accepted(self):
        self.assertEqual((self.core.phase.value, self.core.accepted, self.results()), ("decided", None, ([], [])))

    def test_difference_aborts_at_once_without_a_veto_and_names_the_nodes(self):
        self.propose("seats")
        self.vote(3, (0, 7, 1))
        self.vote(2, (0, 7, 2))
        (reply,), (event,) = self.results()
        self.assertRegex(reply.reason, "manager seats would write different values on nodes 2 and 3; .*ORDER BY.*set")
        self.assertFalse(reply.is_veto)
        self.assertEqual(
            event, {"kind": "votes_differ", "node_id": 0, "reason": reply.reason, "rm": "seats", "members": (2, 3)}
        )

    def test_only_the_differing_one_of_equal_payloads_is_left_out(self):
        self.propose("other", "seats", "other")
        for peer in 1, 2, 3:
            self.vote(peer, (0, 7, 1), (1, 7, peer), (2, 7, 2))
        self.assertEqual(self.core.accepted, (0, 2))
        self.assertEqual([event["rm"] for event in self.results()[1]], ["seats"])

    def test_votes_with_another_basis_or_without_writes_are_not_compared(self):
        self.propose("seats")
        self.vote(1, (0, 7, 1))
        self.vote(2, (0, 8, 2))
        self.vote(3)
        self.assert_accepted()

    def test_two_of_five_that_share_a_basis_are_compared_with_each_other(self):
        self.setUp(nodes=5)
        self.propose("seats")
        for peer, basis, parameters in (1, 7, 1), (2, 8, 2), (3, 7, 1), (4, 7, 1), (5, 8, 3):
            self.vote(peer, (0, basis, parameters))
        self.assertIn("nodes 2 and 5", self.results()[0][0].reason)

    def test_repeated_vote_invalid_index_and_late_vote_refuse_nothing(self):
        self.propose("seats")
        self.vote(1, (0, 7, 1), (1, 7, 1))
        self.vote(1, (0, 7, 2))
        self.vote(2, (0, 7, 1), (1, 7, 2))
        self.vote(3)
        self.vote(3, (0, 7, 3))
        self.assert_accepted()

    def test_veto_stays_a_veto_and_a_temporary_refusal_becomes_final(self):
        self.propose("seats", "seats", "seats")
        self.vote(1, refused=(Refusal(0, "sold", veto=True), Refusal(1, "reserved", retry=True)))
        for peer in 2, 3:
            self.vote(peer, (0, 7, peer), (1, 7, peer))
        replies = [(each.reason[:7], each.is_veto) for each in self.results()[0]]
        self.assertEqual((replies, self.core.retried), ([("sold", True), ("apply()", False)], []))

    def test_events_about_one_manager_are_limited_but_aborts_are_not(self):
        for now_s, rm, count in (
            (1.0, "seats", 1),
            (2.0, "seats", 0),
            (2.0, "other", 1),
            (1 + EVENT_INTERVAL_S, "seats", 1),
        ):
            self.context.now_s = now_s
            self.propose(rm)
            for peer in 1, 2:
                self.vote(peer, (0, 7, peer))
            self.assertEqual([*map(len, self.results())], [1, count])
