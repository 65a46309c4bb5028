"""The check of invariant 11 counts only the announcements that a node must honour."""

from twisted.trial import unittest

from tests.simulation.world import World
from txvbcast.core.node_states.standing import Peer
from txvbcast.sim.base.violations import Violation
from txvbcast.wire.messages import ChangeMember, Inactive, MemberChange, Standing


class ProxyAnnouncementTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.world = World(1, 4)
        self.world.run_until(lambda: self.world.settled() and self.world.master() == 1, 20, "the start", 0.05)
        self.master = self.world.nodes[1].driver

    def announce_and_freeze(self):
        """Let the master receive an announcement from node 4 for node 2, and run until node 2 is marked failed."""
        member = self.world.nodes[2]
        incarnation = member.driver.replica.context.incarnation
        self.master.peers.received(4, Inactive(2, incarnation, 1, 0, "custom", 60_000, 0, 0, "node 4: operator"))
        member.freeze()
        self.world.run_until(lambda: self.master.view.table[2].standing is Standing.FAILED, 10, "the failure", 0.05)

    def test_late_announcement_from_a_removed_member_protects_nobody(self):
        self.world.change_member(1, ChangeMember(MemberChange.REMOVE, 4))
        self.world.run_until(lambda: 4 not in self.master.replica.context.links, 10, "the removal", 0.05)
        self.announce_and_freeze()
        self.assertEqual(self.master.view.table[2].standing, Standing.FAILED)

    def test_ignored_announcement_from_a_member_is_a_violation(self):
        self.patch(Peer, "on_announcement", lambda peer, message, deadline_s: None)
        self.assertEqual(self.assertRaises(Violation, self.announce_and_freeze).invariant, 11)
        self.flushLoggedErrors(Violation)
