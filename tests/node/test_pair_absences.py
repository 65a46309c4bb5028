"""Tests that no VM change waits for a turn in a simulated cluster that can never spare its member."""

from itertools import product

from tests.node.test_absences import AbsencesCase
from tests.simulation.world import World
from txvbcast.config import ProtocolConfig, QuorumConfig
from txvbcast.node.absence.deferrable_changes import WAIT_S, AbsenceState

HOLD_S = 900.0


class NoTurnTests(AbsencesCase):
    def setUp(self) -> None:
        self.clearances = {}

    def start(self, nodes: int = 2, **quorum: int) -> None:
        self.world = World(1, nodes, config=ProtocolConfig(node_id=1, members=(), quorum=QuorumConfig(**quorum)))
        self.until(self.world.quiet, "everything is settled")
        self.clearances.clear()

    def test_change_proceeds_as_soon_as_both_nodes_know_of_it(self) -> None:
        for through, member in product((1, 2), repeat=2):
            self.start()
            self.hold(through, HOLD_S, member=member)
            self.world.run(0.3)
            clearance = self.clearances[through]
            self.assertEqual((clearance.confirmed, clearance.is_indispensable), (False, True))
            self.assertIn("quorum.planned_floor", clearance.unsafe)
            self.assertEqual(self.standing(3 - member, of=member), "inactive")
            self.assertEqual(self.world.nodes[3 - member].driver.view.master, 3 - member)
            self.assertEqual([each["outcome"] for each in self.absences(through).documents()], [None])

    def test_simultaneous_changes_do_not_wait_for_each_other(self) -> None:
        self.start()
        both = [self.hold(k, HOLD_S) for k in (1, 2)]
        self.world.run(1.5)
        self.assertEqual([each.state for each in both], [AbsenceState.CLEARED] * 2)

    def test_single_node_and_pair_with_a_floor_of_two_do_not_wait(self) -> None:
        for nodes, quorum in ((1, {}), (2, {"planned_floor": 2})):
            self.start(nodes, **quorum)
            held = self.hold(1, HOLD_S)
            self.world.run(0.3)
            self.assertTrue(held.is_in_effect and self.clearances[1].is_indispensable and held.unsafe)

    def test_refusable_change_is_refused_at_once_without_an_announcement(self) -> None:
        self.start()
        self.assertTrue(self.hold(2, HOLD_S, refusable=True).over)
        self.assertIn("add a witness", self.clearances[2].unsafe)
        self.assertEqual(self.absences(2).documents(), [])

    def test_change_awaits_no_response_without_a_master(self) -> None:
        self.start()
        self.world.crash(1)
        self.until(lambda: not self.world.nodes[2].driver.view.master, "node 2 has no master")
        held = self.hold(2, HOLD_S)
        self.world.run(0.01)
        self.assertTrue(held.is_in_effect and self.clearances[2].is_indispensable)

    def test_wait_for_a_silent_master_is_short(self) -> None:
        self.start()
        self.world.freeze(1, True)
        self.hold(2, HOLD_S)
        self.world.run(WAIT_S + 0.01)
        self.assertTrue(self.clearances[2].is_indispensable)

    def test_pair_with_a_floor_of_one_takes_turns(self) -> None:
        self.start(planned_floor=1)
        both = [self.hold(k, HOLD_S) for k in (1, 2)]
        self.until(lambda: len(self.clearances) == 2, "both turns")
        self.assertEqual([each.confirmed for each in both], [True, True])

    def test_third_member_that_is_down_is_awaited(self) -> None:
        self.start(3)
        self.world.crash(3)
        self.until(lambda: self.standing(2, of=3) == "failed", "the failure")
        held = self.hold(2, HOLD_S)
        self.world.run(2 * WAIT_S)
        self.assertIs(held.state, AbsenceState.QUEUED)
        self.world.restart(3)
        self.until(lambda: held.confirmed, "the turn")
