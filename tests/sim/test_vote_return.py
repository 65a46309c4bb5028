"""Tests of whole clusters in which a vote returns while its member is still absent."""

from twisted.trial import unittest

from tests.simulation.world import World
from tests.tiers import extended
from txvbcast.config import ProtocolConfig, QuorumConfig
from txvbcast.core.base.notice import Notice
from txvbcast.node.absence import policy

OPERATOR = Notice("snapshot", {}, "operator", holdable=False, expected_s=300.0, policy=policy.OPERATOR)


class VoteReturnTests(unittest.SynchronousTestCase):
    def start(self, nodes, *absent, **settings):
        """Start a cluster in which these members have announced absences, in this order."""
        config = ProtocolConfig(1, (), quorum=QuorumConfig(planned_floor=1), **settings)
        world = self.world = World(1, nodes, config=config)
        world.run_until(lambda: world.quiet() and world.master() == 1, 30.0, "node 1 is master", 0.05)
        self.absences = {}
        for node_id in absent:
            self.announce(node_id)
        return world

    def announce(self, node_id):
        self.absences[node_id] = self.world.nodes[node_id].driver.absences.hold(OPERATOR)
        self.world.run(0.2)

    def cancel(self, node_id):
        self.absences[node_id].end("cancelled")
        self.world.run(0.5)

    def voters(self):
        return self.world.nodes[self.world.master()].driver.view.table.voters

    def returns(self):
        return [entry for entry in self.world.applied if entry.members and "regained" in entry.members.reason]

    def test_running_majority_commits_after_an_overlap_has_ended(self):
        world = self.start(3, 2, 3)
        self.assertEqual(self.voters(), (1,))
        self.cancel(3)
        self.assertEqual(self.voters(), (1, 2, 3))
        world.freeze(3)
        world.submit(1, b"k=v")
        world.run(2.0)
        self.assertTrue(any(entry.flight for entry in world.applied))

    def test_no_vote_returns_between_the_steps_of_a_departure(self):
        for absent, voters in (((2, 3), (1,)), ((3, 1), (2,))):
            self.start(3, *absent).run(0.5)
            self.assertEqual((self.voters(), self.returns()), (voters, []))

    @extended
    def test_no_vote_returns_while_an_announcement_waits_to_take_another(self):
        world = self.start(5, 5, 4, 3, 2)
        self.cancel(2)
        self.assertEqual(self.voters(), (1, 2, 3))
        self.absences[4].end("done")
        view = world.nodes[1].driver.view
        world.run_until(lambda: 4 in view.table.voters, 1.0, "node 4 votes", 0.00001)
        world.freeze(4)  # it does not respond to the roll call for node 2
        before = self.returns()
        self.announce(2)
        self.assertEqual((self.voters(), self.returns()), ((1, 2, 3, 4), before))

    @extended
    def test_votes_of_paused_members_return_although_the_majority_grows(self):
        world = self.start(5, 5, 4, 3)
        self.assertEqual(self.voters(), (1, 2, 3))
        world.freeze(4)
        world.freeze(5)
        self.cancel(3)
        self.assertEqual((self.voters(), len(self.returns())), ((1, 2, 3, 4, 5), 2))

    @extended
    def test_master_that_knows_the_absence_only_from_its_snapshot_returns_the_vote(self):
        world = self.start(3, 2, 3, state_bytes=1)
        world.freeze(2)
        world.submit(1, b"k=v")
        world.run(1.0)
        self.assertTrue(world.disks[1].state)
        world.crash(1)
        world.restart(1)
        world.run(2.0)
        self.cancel(3)
        self.assertEqual(self.voters(), (1, 2, 3))
