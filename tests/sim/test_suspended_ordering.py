"""A master orders nothing while any reason for a suspension remains."""

from twisted.trial import unittest

from tests.simulation.world import World
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.terms.term_state import HandoverPlan
from txvbcast.wire.messages import HandoverWhy


class SuspendedOrderingTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.world = World(1, 3)
        self.world.run_until(self.world.quiet, 30, "settled")
        self.replica = self.world.nodes[1].driver.replica
        self.term = self.replica.term

    def plan_and_cancel(self):
        self.term.plan = HandoverPlan(2, HandoverWhy.ABSENCE, self.replica.context.now_s + 1)
        self.assertEqual(self.term.blocked_reason, "handing over to node 2")
        self.replica.election.cancel_plan("the VM change has ended")

    def test_cancelled_plan_resumes_ordering(self):
        self.plan_and_cancel()
        self.assertEqual(self.term.blocked_reason, "")

    def test_cancelled_plan_does_not_end_the_wait_for_a_quorum(self):
        self.assertNotIn(CoverageProbe.MASTERSHIP_PROVED, self.replica.context.reached)
        self.replica.heartbeats.prove(self.term)
        self.plan_and_cancel()
        self.assertEqual(self.term.blocked_reason, "confirming the quorum after a pause")
        self.world.run_until(lambda: not self.term.blocked_reason, 1, "confirmed")
        self.assertIn(CoverageProbe.MASTERSHIP_PROVED, self.replica.context.reached)

    def test_cancelled_plan_does_not_undo_the_vote_for_the_successor(self):
        self.replica.election.plan_handover(2, HandoverWhy.ABSENCE)
        self.replica.election.cancel_plan("the VM change has ended")
        self.assertEqual(self.term.blocked_reason, "handing over to node 2")
