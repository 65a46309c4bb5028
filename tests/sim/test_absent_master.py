"""Tests that an absent node does not become or stay master, and that absences which meet do not stop writes."""

from twisted.trial import unittest

from tests.simulation.world import World
from txvbcast.config import ProtocolConfig, QuorumConfig
from txvbcast.core.base.notice import Notice
from txvbcast.core.base.states import MastershipRole
from txvbcast.node.absence.deferrable_changes import Absence
from txvbcast.node.absence.policy import OPERATOR
from txvbcast.wire.messages import SELF, Inactive, Mode, ProbeReply


class AbsentMasterCase(unittest.SynchronousTestCase):
    def start(self, nodes: int = 3, **quorum: int) -> World:
        """Start a cluster, and wait until it has settled under node 1."""
        world = self.world = World(1, nodes, config=ProtocolConfig(1, (), quorum=QuorumConfig(**quorum)))
        self.receipts: dict[int, Absence] = {}
        world.run_until(lambda: world.quiet() and world.master() == 1, 30.0, "node 1 is master")
        return world

    def announce(self, node_id: int, through: int = 0) -> None:
        begun = self.world.nodes[through or node_id].driver.absences.begin("snapshot", 60.0, member=node_id)
        begun.addCallback(lambda receipt: self.receipts.update({node_id: receipt}))

    def receipt(self, node_id: int) -> Absence:
        """Wait for the response to a node's announcement."""
        self.world.run_until(lambda: node_id in self.receipts, 10.0, "the response", every_s=0.0001)
        return self.receipts[node_id]

    def cross_handoff(self) -> None:
        """Announce an absence of node 1, and one of node 2 when the handover to it can no longer be cancelled."""
        core = self.world.nodes[1].driver.replica.mastership.core
        self.announce(1)
        self.world.run_until(lambda: core.role is MastershipRole.HANDING_OVER, 1.0, "the handover", every_s=0.0001)
        self.announce(2)

    def assert_commits(self, node_id: int) -> None:
        outcome = self.world.submit(node_id, b"on node %d" % node_id)
        self.world.run_until(lambda: outcome.answer is not None, 10.0, "a result")
        self.assertEqual(outcome.kind, "committed")


class InactiveMasterTests(AbsentMasterCase):
    def test_successor_that_has_just_become_inactive_hands_over_again(self) -> None:
        world = self.start(planned_floor=1)
        self.cross_handoff()
        self.assertTrue(self.receipt(1).confirmed)
        world.freeze(1)
        self.assert_commits(3)
        self.assertEqual(world.master(), 3)

    def test_inactive_successor_without_a_successor_reports_its_absence_as_unsafe(self) -> None:
        self.start(nodes=2, planned_floor=1)
        self.cross_handoff()
        self.assertIn("there is no other voter", self.receipt(2).unsafe)

    def test_master_whose_change_begins_while_it_is_returning_hands_over(self) -> None:
        world = self.start()
        world.nodes[1].driver.was_paused(0.1, "its clock has jumped")
        self.announce(1)
        self.assertTrue(self.receipt(1).confirmed)
        self.assert_commits(3)

    def test_inactive_master_hands_over_once_a_member_can_take_over(self) -> None:
        world = self.start(nodes=2, planned_floor=1)
        self.announce(2)
        change_id = self.receipt(2).change_id
        self.announce(1)
        self.assertNotEqual(self.receipt(1).unsafe, "")
        world.run(3.0)
        world.nodes[2].driver.absences.end(change_id)
        world.run_until(lambda: world.master() == 2, 5.0, "node 2 is master")
        self.assert_commits(2)

    def test_inactive_master_without_a_successor_confirms_no_other_absence(self) -> None:
        self.start(nodes=2, planned_floor=1)
        self.cross_handoff()
        self.assertIn("the master, node 2, is absent too", self.receipt(1).unsafe)


class SuccessorTests(AbsentMasterCase):
    def masters(self) -> set[object]:
        return {event["node_id"] for *_, event in self.world.events if event["kind"] == "master_changed"}

    def test_successor_that_announces_before_it_has_the_log_is_replaced(self) -> None:
        self.start()
        self.announce(1)
        self.announce(2)
        self.assertTrue(self.receipt(1).confirmed)
        self.assertEqual(self.masters(), {1, 3})

    def test_claim_is_repeated_to_an_absent_master_that_has_refused_it(self) -> None:
        world = self.start(nodes=4)
        world.crash(4)
        for node_id in (2, 3):  # the master does not learn of its absence, and so does not hand over
            world.nodes[node_id].driver.peers.received(1, Inactive(1, 1, 1, 1, "snapshot", 60_000, 0, 0, SELF))
        mastership = world.nodes[2].driver.replica.mastership
        world.run_until(lambda: mastership.core.probing is not None, 1.0, "the pre-vote", every_s=0.0001)
        reply = ProbeReply(mastership.core.journal.promised, mastership.core.nonce, True)
        for peer in (3, 4):  # before the master's next heartbeat ends the pre-vote
            world.nodes[2].driver.peers.received(peer, reply)
        world.run_until(lambda: mastership.role is MastershipRole.CLAIMING, 1.0, "the claim", every_s=0.0001)
        world.run_until(lambda: mastership.role is not MastershipRole.CLAIMING, 1.0, "the end of the election")
        self.assertIsNotNone(mastership.term)


class ConfirmationTests(AbsentMasterCase):
    def test_proxy_confirms_the_masters_absence_only_after_the_handover(self) -> None:
        world = self.start()
        world.disk_factor[1] = 20.0
        self.announce(1, through=3)
        self.assertTrue(self.receipt(1).confirmed)
        self.assertEqual(world.nodes[3].driver.replica.master, 2)

    def test_confirmation_waits_for_transactions_that_were_queued_when_the_change_began(self) -> None:
        world = self.start()
        world.nodes[3].recorder.holding = True
        for at_s in 0.1, 0.2:  # the absence fences the flight, so there are two votes
            world.clock.post(at_s, world.nodes[3].recorder.answer)
        outcome = world.submit(2, b"queued", Mode.TWO_PHASE)
        self.announce(2)
        self.assertTrue(self.receipt(2).confirmed)
        self.assertEqual(outcome.kind, "committed")


class QueueTests(AbsentMasterCase):
    def take_turns(self, requests: dict[int, int]) -> list[int]:
        """Queue an absence of each member through the given node, and return the order of their confirmations."""
        world, order = self.world, []
        changes = [
            world.nodes[asked].driver.absences.hold(
                Notice("snapshot", {}, "test", True, 60.0, member, 60.0, policy=OPERATOR)
            )
            for member, asked in requests.items()
        ]
        while changes:
            world.run_until(lambda: any(change.confirmed for change in changes), 5.0, "a confirmation")
            (change,) = (change for change in changes if change.confirmed)
            change.end("done")
            changes.remove(change)
            order.append(change.member)
        return order

    def test_waiters_announce_one_after_the_other_and_the_master_last(self) -> None:
        world = self.start(nodes=4)
        self.announce(4)
        world.clock.post(1.0, world.nodes[4].driver.absences.end, self.receipt(4).change_id)
        world.run(0.1)
        self.assertEqual(self.take_turns({1: 1, 2: 2, 3: 3}), [2, 3, 1])
        self.assertEqual([len(node.driver.absences.documents()) for node in world.nodes.values()], [1] * 4)

    def test_both_nodes_of_two_get_their_turn_after_asking_at_the_same_moment(self) -> None:
        self.start(nodes=2, planned_floor=1)
        self.assertEqual(sorted(self.take_turns({1: 1, 2: 2})), [1, 2])

    def test_members_that_are_announced_for_each_other_at_the_same_moment_get_their_turn(self) -> None:
        self.start(nodes=2, planned_floor=1)
        self.assertEqual(sorted(self.take_turns({1: 2, 2: 1})), [1, 2])

    def test_member_learns_that_a_proxy_has_ended_its_absence_although_it_reset_its_links(self) -> None:
        world = self.start()
        self.announce(2, through=3)
        change_id = self.receipt(2).change_id
        world.freeze(2)
        world.run(2.0)
        world.thaw(2)
        world.nodes[3].driver.absences.end(change_id)
        world.run_until(world.quiet, 5.0, "node 2 is back")
        self.assertEqual(world.nodes[3].driver.absences.refusal(policy=OPERATOR), "")
