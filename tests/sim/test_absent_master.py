"""Tests that an absent node does not become or stay master, and that absences which meet do not stop writes."""

from __future__ import annotations

from twisted.trial import unittest

from txvbcast.node.absence_records import ChangeReceipt
from txvbcast.sim.world import World


class AbsentMasterCase(unittest.SynchronousTestCase):
    def start(self, nodes: int = 3) -> World:
        """Start a cluster, and wait until it has settled under node 1."""
        world = self.world = World(1, nodes)
        self.receipts: dict[int, ChangeReceipt] = {}
        world.run_until(lambda: world.quiet() and world.master() == 1, 30.0, "node 1 is master")
        return world

    def announce(self, node_id: int, through: int = 0) -> None:
        begun = self.world.nodes[through or node_id].driver.absences.begin("snapshot", 60.0, member=node_id)
        begun.addCallback(lambda receipt: self.receipts.update({node_id: receipt}))

    def receipt(self, node_id: int) -> ChangeReceipt:
        """Wait for the response to a node's announcement."""
        self.world.run_until(lambda: node_id in self.receipts, 10.0, "the response", every_s=0.0001)
        return self.receipts[node_id]

    def cross_handoff(self) -> None:
        """Announce an absence of node 1, and one of node 2 when the handover to it can no longer be cancelled."""
        core = self.world.nodes[1].driver.replica.mastership.core
        self.announce(1)
        self.world.run_until(lambda: core.role == "handing_over", 1.0, "the handover", every_s=0.0001)
        self.announce(2)

    def assert_commits(self, node_id: int) -> None:
        outcome = self.world.submit(node_id, b"on node %d" % node_id)
        self.world.run_until(lambda: outcome.answer is not None, 10.0, "a result")
        self.assertEqual(outcome.kind, "committed")


class InactiveMasterTests(AbsentMasterCase):
    def test_successor_that_has_just_become_inactive_hands_over_again(self) -> None:
        world = self.start()
        self.cross_handoff()
        self.assertTrue(self.receipt(1).confirmed)
        world.freeze(1)
        self.assert_commits(3)
        self.assertEqual(world.master(), 3)

    def test_inactive_successor_without_a_successor_reports_its_absence_as_unsafe(self) -> None:
        self.start(nodes=2)
        self.cross_handoff()
        self.assertIn("there is no other voter", self.receipt(2).unsafe)

    def test_master_whose_change_begins_while_it_is_returning_hands_over(self) -> None:
        world = self.start()
        world.nodes[1].driver.was_paused(0.1, "its clock has jumped")
        self.announce(1)
        self.assertTrue(self.receipt(1).confirmed)
        self.assert_commits(3)

    def test_inactive_master_hands_over_once_a_member_can_take_over(self) -> None:
        world = self.start(nodes=2)
        self.announce(2)
        change_id = self.receipt(2).change_id
        self.announce(1)
        self.assertNotEqual(self.receipt(1).unsafe, "")
        world.run(3.0)
        world.nodes[2].driver.absences.end(change_id)
        world.run_until(lambda: world.master() == 2, 5.0, "node 2 is master")
        self.assert_commits(2)
