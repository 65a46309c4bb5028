"""Tests of the reinstatement of a master that an operator has chosen."""

import msgspec

from tests.sim.health_cases import SLOW_DISK, STARVED, HealthCase
from txvbcast.config import MasterConfig, ProtocolConfig
from txvbcast.core.base.inputs import Slowness
from txvbcast.errors import Unsafe
from txvbcast.wire.messages import ChangeMember, Handoff, MemberChange


class ChoiceCase(HealthCase):
    def choose(self, to=3, nodes=3, **master):
        self.start(nodes, config=ProtocolConfig(1, (), master=MasterConfig(**master)))
        self.move(to)

    def move(self, to, through=1, **options):
        moved = self.world.nodes[through].driver.move_master(to, **options)
        self.world.run(0.2)
        self.successResultOf(moved)

    def leave(self, node_id):
        self.announce(node_id)
        self.world.run(0.2)

    def come_back(self, node_id):
        self.world.nodes[node_id].sink.end("job", "done")
        self.world.run(0.2)

    def be_absent(self, node_id):
        self.leave(node_id)
        self.come_back(node_id)

    def interrupt(self, node_id, process):
        self.machines.change(node_id, process=process)
        self.world.run(1.5)
        self.machines.repair(node_id)

    def assert_settles(self, *handovers):
        """Check all handovers since the start, once there has been time for two more handbacks."""
        self.world.run(3)
        self.assertEqual((self.handovers(), self.world.master()), (list(handovers), handovers[-1]))

    def alter_handoffs(self, node_id, **changes):
        driver = self.world.nodes[node_id].driver

        def altered(peer, message, received=driver.peers.received):
            received(peer, msgspec.structs.replace(message, **changes) if isinstance(message, Handoff) else message)

        self.patch(driver.peers, "received", altered)


class ReinstatementTests(ChoiceCase):
    def test_chosen_master_returns_after_each_announced_freeze_and_restart(self):
        self.choose()
        for absences, process in enumerate(("frozen", "stopped", "crashed"), 1):
            self.leave(3)
            self.interrupt(3, process)
            self.come_back(3)
            self.assert_settles(3, *absences * (1, 3))
        self.assertEqual(self.reasons(3), {"handback": "chosen", "leave": "not_starved"})

    def test_return_waits_for_all_members_the_delay_and_good_health_and_is_explained(self):
        def assert_waits(reason):
            self.assertEqual(self.reasons(1), {"handback": reason, "leave": "not_starved"})
            detail = self.world.nodes[1].driver.status()["master_reasons"][0]["detail"]
            self.assertIn("due to return to node 3, which an operator chose", detail)

        self.choose()
        self.leave(3)
        assert_waits("member_absent 3")
        self.leave(2)
        self.measure(3, SLOW_DISK)
        self.come_back(3)
        assert_waits("member_absent 2")
        self.come_back(2)
        assert_waits("handback_delay 3")
        self.assert_settles(3, 1)
        assert_waits("slow_disk 3")
        self.measure(3, Slowness())
        self.assert_settles(3, 1, 3)

    def test_nothing_returns_without_handback(self):
        self.choose(handback=False)
        self.be_absent(3)
        self.assert_settles(3, 1)
        self.assertEqual(self.reasons(1)["handback"], "lowest_id")

    def test_choice_survives_an_absence_of_the_successor(self):
        self.choose()
        self.leave(3)
        self.be_absent(1)
        self.come_back(3)
        self.assert_settles(3, 1, 2, 3)

    def test_choice_survives_a_shutdown_of_the_successor(self):
        self.choose()
        self.leave(3)
        self.interrupt(1, "stopped")
        self.come_back(3)
        self.assert_settles(3, 1, 2, 3)

    def test_chosen_member_that_takes_over_for_an_absence_stays(self):
        self.choose(2)
        self.be_absent(2)
        self.be_absent(1)
        self.assert_settles(2, 1, 2)

    def test_move_that_fails_leaves_the_choice(self):
        self.choose()
        self.leave(3)
        self.machines.change(2, disk_hangs=True)
        self.world.submit(1, b"unstored")
        self.world.run(0.02)
        moved = self.world.nodes[1].driver.move_master(2)
        self.world.run(2)
        self.failureResultOf(moved, Unsafe)
        self.machines.repair(2)
        self.come_back(3)
        self.assert_settles(3, 1, 3)


class EndTests(ChoiceCase):
    def test_election_ends_the_choice(self):
        self.choose()
        self.leave(3)
        self.interrupt(1, "crashed")
        self.come_back(3)
        self.assert_settles(3, 1, 1)

    def test_failure_ends_the_choice(self):
        self.choose()
        self.be_absent(3)
        self.interrupt(3, "frozen")
        self.assert_settles(3, 1)

    def test_removal_ends_the_choice(self):
        self.choose(4, nodes=4)
        self.leave(4)
        self.be_absent(1)
        self.world.change_member(2, ChangeMember(MemberChange.REMOVE, 4))
        self.assert_settles(4, 1, 2, 1)

    def test_master_that_hands_over_for_its_removal_is_not_reinstated(self):
        self.choose(handback_delay_s=0.0)
        removed = self.world.change_member(2, ChangeMember(MemberChange.REMOVE, 3))
        self.assert_settles(3, 1)
        self.successResultOf(removed)

    def test_another_move_replaces_the_choice(self):
        self.choose()
        self.leave(3)
        self.move(2)
        self.come_back(3)
        self.be_absent(2)
        self.assert_settles(3, 1, 2, 1, 2)

    def test_move_to_the_current_master_replaces_the_choice_through_any_node(self):
        for through in (1, 2):
            self.choose()
            self.leave(3)
            self.be_absent(1)
            self.move(2, through)
            self.come_back(3)
            self.be_absent(2)
            self.assert_settles(3, 1, 2, 1, 2)

    def test_move_to_the_current_master_cancels_a_planned_handback(self):
        self.choose(handback_delay_s=0.4)
        self.be_absent(3)
        self.machines.change(3, disk_hangs=True)
        self.world.submit(1, b"unstored")
        self.world.run_until(lambda: self.world.nodes[1].driver.replica.election.plan, 1, "the plan", 0.01)
        self.move(1, through=2)
        self.machines.repair(3)
        self.assert_settles(3, 1)

    def test_reinstated_master_leaves_if_it_is_starved_and_does_not_return(self):
        self.choose()
        self.be_absent(3)
        self.assert_settles(3, 1, 3)
        self.measure(3, STARVED)
        self.measure(3, Slowness())
        self.be_absent(1)
        self.assert_settles(3, 1, 3, 1, 2, 1)

    def test_successor_of_a_starved_master_is_not_reinstated(self):
        self.start()
        self.measure(1, STARVED)
        self.measure(1, Slowness())
        self.be_absent(2)
        self.assert_settles(2, 1)

    def test_move_to_the_lowest_id_leaves_no_choice(self):
        self.choose()
        self.move(1)
        self.leave(1)
        self.assertEqual(self.world.nodes[2].driver.replica.term.mandate.chosen, 0)

    def test_move_that_is_not_lasting_holds_for_one_term_and_ends_the_choice(self):
        self.choose()
        self.move(2, through=3, lasting=False)
        self.assert_settles(3, 2)
        self.be_absent(2)
        self.assert_settles(3, 2, 1)

    def test_mastership_settles_on_the_lowest_id_if_a_master_ignores_the_field(self):
        for older, handovers in ((1, (3, 1)), (3, (3, 1, 3, 1))):
            self.choose()
            self.alter_handoffs(older, chosen=msgspec.UNSET)
            self.be_absent(3)
            self.assert_settles(*handovers)

    def test_choice_of_a_node_that_is_no_member_is_ignored(self):
        self.start()
        self.alter_handoffs(2, chosen=9)
        self.be_absent(1)
        self.assert_settles(2, 1)


class LateHandoffTests(ChoiceCase):
    """Node 1 has begun the epoch of the chosen master's HANDOFF before that arrives."""

    def setUp(self):
        self.choose()
        driver, held = self.world.nodes[1].driver, []
        received = driver.peers.received
        self.patch(
            driver.peers, "received", lambda k, each: held.append(each) if type(each) is Handoff else received(k, each)
        )
        self.leave(3)
        self.world.run_until(lambda: self.world.master() == 1, 5, "the election", 0.05)
        (handoff,) = held
        self.assertEqual(driver.view.promised, handoff.epoch)
        self.deliver = lambda: received(3, handoff)

    def test_choice_counts(self):
        self.deliver()
        self.come_back(3)
        self.assert_settles(3, 1, 3)

    def test_choice_does_not_undo_a_later_move(self):
        self.move(1)
        self.deliver()
        self.come_back(3)
        self.assert_settles(3, 1)

    def test_choice_does_not_count_after_a_failure(self):
        self.come_back(3)
        self.interrupt(3, "frozen")
        self.world.run(1)
        self.deliver()
        self.assert_settles(3, 1)
