"""Machines that are reverted to a VM snapshot, with or without their memory and a new VM generation."""

from itertools import product

from twisted.trial import unittest

from tests.simulation.checks.reverts import IntactDisks, RevertEvidence
from tests.simulation.faults.reverts import Generations
from tests.simulation.world import World
from txvbcast.core.base.effects import Persist, Send
from txvbcast.core.base.inputs import TimerFired
from txvbcast.errors import OutcomeUnknown
from txvbcast.sim.base.violations import Violation
from txvbcast.wire.kv_operations import GrantLease, encode_command
from txvbcast.wire.messages import ChangeMember, Entries, MemberChange, Mode, Role


def announce(world, node_id=3):
    world.nodes[node_id].sink.begin("snapshot", {"expected_s": 300.0}, "backup", False)
    world.run(0.2)


class RevertCase(unittest.SynchronousTestCase):
    def start(self, nodes=3, before_snapshot=lambda world: None):
        """Run a cluster up to the moment of the VM snapshots."""

        def replay():
            world = World(1, nodes, lossy=True, observers=[IntactDisks()])
            world.run_until(lambda: world.settled() and world.master() == 1, 20, "the start", 0.05)
            before_snapshot(world)
            return world

        self.replay, self.world = replay, replay()
        return self.world

    def revert(self, node_id, memory=True, generation=False, stale_links_s=0.01):
        world, image = self.world, self.replay().nodes[node_id]
        world.revert(node_id, image if memory else image.disk.backup(), stale_links_s)
        if memory:
            world.thaw(node_id, clock_stood=True)
        else:
            world.restart(node_id)
        if generation:
            Generations.report(world.nodes[node_id])

    def write(self, node_id, payload=None, mode=Mode.BROADCAST):
        outcome = self.world.submit(node_id, payload or b"k=%d" % len(self.world.outcomes), mode, 3.0)
        self.world.run_until(lambda: outcome.answer is not None, 5, "a response", 0.01)
        self.world.run(0.1)
        return outcome

    def erase_evidence(self):
        """Stop node 3 and restart the others, so that nobody remembers its acknowledgements."""
        for node_id in (1, 2, 3):
            self.world.crash(node_id, keep=1.0)
        for node_id in (1, 2):
            self.world.restart(node_id)
        self.world.run_until(self.world.master, 10, "a master", 0.01)

    def assert_readmitted(self, node_id):
        """Wait until the node votes with a new disk ID, write through it, and return that ID."""
        world = self.world

        def votes():
            view = world.nodes[node_id].driver.view
            member = view.dispatched_table[node_id]
            return member.voter and member.disk_id == view.disk_id != f"new-{node_id}"

        world.run_until(votes, 10, "the re-admission", 0.01)
        self.assertEqual([self.write(node_id, mode=mode).kind for mode in Mode], ["committed"] * 3)
        self.assertEqual(world.quarantined, [])
        return world.disks[node_id].disk_id


class DetectionTests(RevertCase):
    def test_peers_notice_a_reverted_follower_or_master(self):
        for node_id, memory in product((1, 3), (False, True)):
            self.start()
            self.write(2)
            self.revert(node_id, memory)
            self.assert_readmitted(node_id)

    def test_former_master_notices_a_revert_in_a_later_term(self):
        world = self.start()
        self.write(1)
        world.crash(3)
        world.nodes[1].driver.move_master(2)
        world.run_until(lambda: world.master() == 2, 5, "the handover")
        self.revert(3, memory=False)
        self.assert_readmitted(3)

    def test_node_notices_its_forgotten_flight_in_the_log(self):
        self.start()
        self.write(3)
        self.erase_evidence()
        self.revert(3)
        self.assert_readmitted(3)

    def test_node_notices_its_forgotten_incarnation_in_the_log(self):
        world = self.start()
        for _ in range(2):
            world.crash(3)
            world.restart(3)
            world.run_until(world.settled, 10, "the restart", 0.05)
        self.erase_evidence()
        self.revert(3, memory=False)
        self.assert_readmitted(3)

    def test_reverted_master_drops_what_it_has_ordered_before_it_noticed(self):
        for nodes, count in product((2, 3), (1, 3)):
            world = self.start(nodes)
            self.write(1, b"k=before")
            self.revert(1, stale_links_s=1.0)
            outcomes = []
            for number in range(count):
                outcomes.append(world.submit(1, b"k=after %d" % number))
                world.run(0.01)
            self.assert_readmitted(1)
            self.assertEqual({outcome.kind for outcome in outcomes}, {"OutcomeUnknown"})
            self.assertEqual(world.nodes[1].recorder.applied, world.nodes[2].recorder.applied)

    def test_reverted_master_notices_its_fork_after_the_others_have_taken_snapshots(self):
        world = self.start()
        self.write(1, b"k=before")
        world.crash(1)
        for _ in range(3):
            self.write(2)
            for node_id in (2, 3):
                world.nodes[node_id].driver.replica.journal.mark()
        self.revert(1)
        self.assertEqual(self.write(1, b"k=after").kind, "OutcomeUnknown")
        self.assert_readmitted(1)


class FetchFromUnawareMasterTests(RevertCase):
    def test_only_an_entry_that_was_ordered_since_the_revert_counts_as_an_action(self):
        world, evidence = self.start(), RevertEvidence()
        evidence.on_world(world)
        self.write(1)
        master = world.nodes[1]
        older, ordered = world.disks[1].entries[-2:]
        evidence.on_revert(1)
        event = TimerFired("turn")
        evidence.on_step(master, event, [Persist(0, entries=(ordered,))])
        for entry, has_acted in (older, False), (ordered, True):
            evidence.on_step(master, event, [Send(3, Entries(entry.epoch, entry.epoch, (entry,)))])
            self.assertEqual(evidence.has_acted_unaware, has_acted, entry.seq)


class FalseAbortTests(RevertCase):
    def setUp(self):
        """Revert a coordinator to the middle of a vote, and let its clock jump past the deadline."""

        def propose(world):
            world.submit(3, b"k=once", Mode.TWO_PHASE)
            world.run(0.00005)

        world, self.evidence = self.start(before_snapshot=propose), RevertEvidence()
        world.observers.add(self.evidence)
        self.evidence.on_world(world)
        world.run(3.0)
        world.revert(3, self.replay().nodes[3], 0.01)
        world.run(2.5)
        world.thaw(3)

    def test_only_the_aborted_flight_is_excused(self):
        self.assert_readmitted(3)
        self.assertEqual(self.world.nodes[3].recorder.aborted, [b"k=once"])
        self.assertEqual(len(self.world.falsely_aborted), 1)
        self.assertFalse(self.evidence.has_acted_unaware)

    def test_excuse_for_another_flight_does_not_apply(self):
        self.world.falsely_aborted = {"3.1.99"}
        with self.assertRaisesRegex(Violation, "already aborted"):
            self.world.run(5.0)


class IdentityTests(RevertCase):
    def test_equal_request_does_not_receive_the_earlier_result(self):
        for is_forwarded, has_evidence, mode in product((False, True), (False, True), (Mode.BROADCAST, Mode.TWO_PHASE)):
            self.start(before_snapshot=lambda world, on=is_forwarded: on and announce(world))
            first = self.write(3, b"lock=A", mode)
            if not has_evidence:
                self.erase_evidence()
            self.revert(3)
            self.world.nodes[3].recorder.wrong = lambda what: self.assertIn("already aborted", what)  # an equal one
            again = self.write(3, b"lock=A", mode)
            if not isinstance(again.answer, OutcomeUnknown):
                self.assertGreater(again.answer.seq, first.answer.seq)

    def test_request_in_the_image_is_not_applied_again(self):
        world = self.start(before_snapshot=lambda world: world.submit(3, b"k=once"))
        self.write(1)
        self.revert(3, generation=True)
        self.assert_readmitted(3)
        self.assertEqual([payload for _, payload in world.nodes[1].recorder.applied].count(b"k=once"), 1)

    def test_two_reverts_to_one_snapshot_give_two_disk_ids_in_clusters_of_any_size(self):
        for nodes, victims in ((1, [1]), (2, [1]), (2, [2]), (3, [3]), (3, [2, 3]), (3, [1, 2, 3])):
            self.start(nodes)
            disk_ids = set()
            for _ in range(2):
                for node_id in victims:
                    self.revert(node_id, generation=True)
                if len(victims) == nodes:
                    self.world.forget_history(0.0)
                disk_ids.update(map(self.assert_readmitted, victims))
            self.assertEqual(len(disk_ids), 2 * len(victims))

    def test_reverted_master_does_not_pass_on_its_old_lease_deadlines(self):
        def grant(world):
            world.nodes[1].driver.submit("kv", encode_command(GrantLease(7, 5)))
            world.run(4.0)

        world = self.start(before_snapshot=grant)
        renewal = world.nodes[2].assembled.leases.keep(7)
        world.run(0.1)
        self.assertEqual(self.successResultOf(renewal).full_s, 5)
        self.revert(1, generation=True)
        world.run(4.8)
        self.assertIn(7, world.nodes[2].kv_managers[0].store.held)


class GenerationTests(RevertCase):
    def restore_while_the_master_is_paused(self):
        world = self.start()
        world.crash(2)
        self.assertEqual(self.write(1, b"x=acknowledged").kind, "committed")
        world.freeze(1, True)
        self.revert(3, generation=True)
        world.run(0.1)
        world.crash(3)
        for node_id in (2, 3):
            world.restart(node_id)
        self.assertNotEqual(self.write(2).kind, "committed")
        return world

    def test_restored_node_does_not_vote_even_after_a_restart(self):
        world = self.restore_while_the_master_is_paused()
        world.thaw(1)
        self.assert_readmitted(3)
        self.assertEqual(world.nodes[3].recorder.registers[b"x"], b"acknowledged")

    def test_candidate_repeats_a_fetch_that_was_lost_when_it_reset_its_links(self):
        world = self.start()
        self.write(1)
        self.revert(1, generation=True)
        for node_id in (2, 3):
            Generations.report(world.nodes[node_id])
        world.network.part([2], [3])  # only node 1 reaches all members
        core = world.nodes[1].driver.replica.mastership.core
        world.run_until(lambda: core.candidacy and core.candidacy.transfer, 5, "the fetch", 0.0001)
        epoch = core.candidacy.epoch
        world.nodes[1].reset_links("its new disk ID is durable")
        world.run_until(lambda: core.term, 5, "the bootstrap")
        self.assertEqual(core.term.epoch, epoch)

    def test_nodes_that_are_all_restored_do_not_wait_for_a_better_candidate(self):
        for node in self.start().nodes.values():
            Generations.report(node)
        self.world.run(2 * self.world.config.heartbeat.timeout_s)
        self.assertTrue(self.world.settled())

    def test_learner_stays_one_when_the_restored_voters_bootstrap(self):
        for voters in (1, 3):
            world, learner = self.start(voters), voters + 1
            world.change_member(1, ChangeMember(MemberChange.ADD, learner, "learner", "127.0.0.1:8499", Role.LEARNER))
            world.run_until(lambda world=world, k=learner: k in world.nodes and world.settled(), 10, "the join", 0.05)
            for node_id in range(1, learner):
                Generations.report(world.nodes[node_id])
            self.assert_readmitted(1)
            member = world.nodes[1].driver.view.table[learner]
            self.assertEqual((member.role, member.voter), (Role.LEARNER, False))

    def test_blocked_reason_names_a_member_whose_readmission_lacks_a_quorum(self):
        world = self.start()
        world.crash(2)
        world.run(1.0)
        Generations.report(world.nodes[3])
        world.run(2.0)
        for node_id in (1, 3):
            reason = world.nodes[node_id].driver.status()["quorum"]["hindrance"]
            self.assertIn("node 2 is not connected; node 3 has a copied or rolled-back disk", reason)

    def test_operator_can_give_up_the_missing_member(self):
        world = self.restore_while_the_master_is_paused()
        world.crash(1)
        world.run(0.1)
        self.assertIn("node 3 has a copied or rolled-back disk", world.nodes[2].driver.status()["quorum"]["hindrance"])
        self.assertEqual(world.nodes[2].driver.status()["quorum"]["rolled_back"], [3])
        world.nodes[2].driver.replace_member(1)
        self.assert_readmitted(3)

    def test_restore_is_reported_as_recorded_once_the_disk_has_its_new_id(self):
        world = self.start()
        recorded = world.nodes[3].sink.paused(0.0, "the VM generation has changed", loaded=True)
        recorded.addCallback(lambda _: world.disks[3].was)
        self.assertNoResult(recorded)
        world.run(0.1)
        self.assertEqual(self.successResultOf(recorded), "new-3")


class AbsenceTests(RevertCase):
    def test_node_whose_image_is_inactive_regains_its_vote_during_that_absence(self):
        world = self.start(before_snapshot=announce)
        self.write(1)
        world.disk_factor[3] = 100.0  # its announcement reaches the master before its acknowledgements do
        self.revert(3)
        self.assert_readmitted(3)
        self.assertTrue(any(entry.members and "regained" in entry.members.reason for entry in world.applied))
        world.crash(2)
        self.assertEqual(self.write(1).kind, "committed")

    def test_absence_that_an_unnoticed_revert_brings_back_is_announced_again(self):
        world = self.start(before_snapshot=announce)
        world.nodes[3].sink.end("backup", "done")
        world.run_until(world.settled, 5, "the return")
        self.erase_evidence()
        self.revert(3)
        self.assertEqual(self.write(1, mode=Mode.TWO_PHASE).kind, "committed")
