"""Bootstraps of nodes whose disks were saved before members joined or left."""

from itertools import product

from twisted.trial import unittest

from tests.simulation.faults.reverts import Generations
from tests.simulation.world import World
from tests.tiers import extended
from txvbcast.cli.diagnostics.cluster_checks import _no_master
from txvbcast.core.base import epochs
from txvbcast.core.base.membership_table import next_disk_id
from txvbcast.core.disks.newer_logs import ALONE_S
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import ChangeMember, Claim, ClaimWhy, MemberChange, Role


class BootstrapCase(unittest.SynchronousTestCase):
    def start(self, nodes, seed=1, **options):
        """Start a cluster, and save its disks."""
        self.world, self.saved = World(seed, nodes, lossy=True, **options), {}
        self.settle()
        self.save(*self.world.nodes)
        return self.world

    def settle(self):
        self.world.run(0.1)
        self.world.run_until(self.world.settled, 15, "a settled cluster", 0.05)

    def save(self, *node_ids):
        self.saved |= {node_id: self.world.disks[node_id].backup() for node_id in node_ids}

    def change(self, *fields):
        self.world.change_member(self.world.master(), ChangeMember(*fields))

    def add(self, node_id, role):
        self.change(MemberChange.ADD, node_id, f"node{node_id}", f"127.0.0.1:{8400 + node_id}", role)
        self.settle()

    def remove(self, node_id):
        self.change(MemberChange.REMOVE, node_id)
        self.settle()

    def write(self):
        outcome = self.world.submit(self.world.master(), b"k=acknowledged")
        self.world.run(0.2)
        self.assertEqual(outcome.kind, "committed")

    def restore(self, *node_ids):
        """Start nodes from their saved disks, with new disk IDs."""
        for node_id in node_ids:
            disk = self.saved[node_id]
            self.world.revert(node_id, disk.copy(next_disk_id(disk.disk_id, "restored")))
        for node_id in node_ids:
            self.world.restart(node_id)

    def replica(self, node_id=1):
        return self.world.nodes[node_id].driver.replica

    def read(self, node_id=1):
        self.world.run_until(lambda: self.replica(node_id).has_quorum, 10, "a master", 0.05)
        read = self.world.read(node_id, b"k")
        self.world.run_until(lambda: read.ended_s, 6, "the read", 0.05)
        self.assertFalse(read.failed)
        return read.value

    def assert_kept(self, node_id=1):
        self.assertEqual(self.read(node_id), b"acknowledged")
        self.assertEqual(self.world.quarantined, [])

    def assert_blocked(self, reason, node_id=1, advice="vbcast members replace"):
        self.world.run(2 * ALONE_S)
        self.assertFalse(self.replica(node_id).has_quorum)
        finding = _no_master(self.world.nodes[node_id].driver.status())
        self.assertIn(reason, finding.detail)
        self.assertRegex(finding.advice, advice)


@extended
class LaterMemberTests(BootstrapCase):
    def grow(self, *roles, nodes=2):
        world = self.start(nodes)
        for node_id, role in enumerate(roles, nodes + 1):
            self.add(node_id, role)
        self.write()
        return world

    def test_write_that_only_a_later_member_has_is_kept_and_so_is_its_role(self):
        for nodes, role in product((1, 2), Role):
            self.grow(role, nodes=nodes)
            self.restore(*self.saved)
            self.assert_kept()
            self.assertIs(self.replica().journal.table[nodes + 1].role, role)

    def test_new_master_orders_a_waiting_write_of_a_member_whose_join_it_has_not_applied(self):
        world = self.grow(Role.LEARNER)
        self.restore(1, 2)
        world.disk_factor[2] = 50.0
        world.run_until(lambda: self.replica(3).master and self.replica().term, 5, "the bootstrap")
        outcome = world.submit(3, b"k=waiting")
        world.run_until(lambda: outcome.answer, 6, "a response", 0.05)
        self.assertEqual(outcome.kind, "committed")

    def test_later_member_counts_if_it_has_a_link_to_only_one_restored_node(self):
        self.grow(Role.WITNESS).network.part([1], [3])
        self.restore(1, 2)
        self.assert_kept()

    def test_restored_nodes_wait_for_a_later_members_first_dial_and_for_its_redial(self):
        world = self.grow(Role.WITNESS)
        self.restore(1, 2)
        for _ in range(2):
            world.network.isolate(3)
            world.run(1.0)
            world.network.heal()
            world.run(0.2)
        self.assert_kept()

    def test_later_member_that_was_restored_to_its_empty_disk_takes_part(self):
        for role in (Role.MEMBER, Role.LEARNER):
            self.grow(Role.WITNESS, role, nodes=1)
            self.saved[3] = Disk("new-3")
            self.restore(1, 3)
            self.assert_kept()
            self.assertIs(self.replica().journal.table[3].role, role)

    def test_majority_of_witnesses_does_not_prevent_the_bootstrap(self):
        for is_saved_later in (False, True):
            self.grow(Role.WITNESS, Role.WITNESS, nodes=1)
            self.save(*[1] * is_saved_later)
            self.restore(1)
            self.assert_kept()

    def test_witness_whose_disk_was_replaced_since_takes_part(self):
        world = self.start(3, witnesses=frozenset({3}))
        world.revert(3, Disk("new-other"))
        world.restart(3)
        self.settle()
        self.write()
        self.restore(1, 2)
        self.assert_kept()

    def test_later_member_with_an_emptied_disk_is_still_refused(self):
        world = self.grow(Role.WITNESS, Role.LEARNER)
        world.revert(4, Disk("new-other"))
        world.restart(4)
        self.restore(1, 2)
        self.assert_blocked("node 4 has a new disk")
        world.nodes[2].driver.replace_member(4)
        self.assert_kept()

    def freeze_the_witness(self):
        world = self.grow(Role.WITNESS)
        self.restore(1, 2)
        world.run(0.2)
        world.freeze(3)
        self.assert_blocked("node 3 has a newer log", advice="resume node 3 .* members replace ID")
        return world

    def test_frozen_witness_blocks_until_it_resumes(self):
        self.freeze_the_witness().thaw(3)
        self.assert_kept()

    def test_frozen_witness_can_be_declared_lost(self):
        self.freeze_the_witness().nodes[2].driver.replace_member(3)
        self.assertIsNone(self.read())
        self.assertEqual(self.replica().journal.table.given_up, ("new-3",))

    def test_witness_that_is_stopped_no_longer_blocks(self):
        world = self.grow(Role.WITNESS)
        self.restore(1, 2)
        world.run(0.2)
        world.crash(3)
        self.assertIsNone(self.read())

    def test_missing_member_of_the_newer_log_is_named_and_can_be_declared_lost(self):
        world = self.grow(Role.WITNESS, Role.MEMBER, nodes=3)
        self.remove(3)
        world.crash(5)
        self.restore(1, 2)
        self.assert_blocked("node 5 is not connected", 2)
        world.nodes[2].driver.replace_member(5)
        self.assert_kept()


class RemovedMemberTests(BootstrapCase):
    def test_removed_node_neither_blocks_nor_leads(self):
        for role, state in product((Role.WITNESS, Role.LEARNER), ("down", "running", "frozen")):
            world = self.start(3)
            self.add(4, role)
            self.remove(1)
            self.write()
            world.network.part([1], [4])  # neither has the other in its member list
            self.restore(2, 3, *[1] * (state != "down"))
            world.run(0.2)
            if state == "frozen":
                world.freeze(1)
            self.assert_kept(2)
            self.assertIs(self.replica(2).journal.table[4].role, role)

    def start_removed_node_first(self):
        world = self.start(2)
        self.add(3, Role.WITNESS)
        self.remove(1)
        self.write()
        world.crash(2)
        world.network.isolate(3)
        self.restore(1)
        world.run(2 * ALONE_S)
        self.restore(2)
        return world

    def link_the_witness(self):
        self.world.network.heal()
        self.world.network.part([1], [3])

    def test_removed_node_that_started_first_does_not_shorten_the_wait_for_dials(self):
        self.start_removed_node_first().run(1.0)
        self.link_the_witness()
        self.assert_kept(2)

    def test_removed_node_gets_no_vote_if_the_newer_log_appears_after_its_pre_vote(self):
        world = self.start_removed_node_first()
        self.link_the_witness()
        world.run_until(lambda: len(self.replica(2).context.links) == 2, 1, "the links")
        promised = self.replica(2).journal.promised
        world.network.send(1, 2, Claim(epochs.pair(99, 1), ClaimWhy.SILENCE, 0))
        world.run(0.05)
        self.assertEqual(self.replica(2).journal.promised, promised)

    def test_newest_log_of_a_removed_node_is_used_only_if_that_node_responds(self):
        for is_frozen in (False, True):
            world = self.start(2)
            self.add(3, Role.WITNESS)
            self.write()
            self.remove(3)
            self.restore(1, 2)
            world.restart(3)
            world.run(0.2)
            if is_frozen:
                world.freeze(3)
            self.assertEqual(self.read(), None if is_frozen else b"acknowledged")

    def test_disk_that_the_newer_log_has_given_up_does_not_block(self):
        world = self.start(3, witnesses=frozenset({3}))
        world.crash(1)
        self.restore(2)
        world.run(0.5)
        world.nodes[2].driver.replace_member(1)
        self.read(2)
        self.write()
        world.network.part([1], [3])
        self.saved[2] = self.saved[2].copy(next_disk_id("new-2", "again"))
        world.revert(2, self.saved[2])
        for node_id in (2, 1):
            world.restart(node_id)
            world.run(0.1)
        self.assertEqual(self.read(2), b"acknowledged")


class SoleVoterTests(BootstrapCase):
    def time_to_quorum_s(self):
        return self.world.run_until(lambda: self.replica().has_quorum, 5, "a master", 0.05)

    def test_only_an_unregistered_disk_waits(self):
        world = self.start(1)
        world.crash(1)
        world.restart(1)
        self.assertLess(self.time_to_quorum_s(), ALONE_S)
        self.restore(1)
        self.assertGreaterEqual(self.time_to_quorum_s(), ALONE_S)
        Generations.report(world.nodes[1])
        self.assertGreaterEqual(self.time_to_quorum_s(), ALONE_S)

    def test_wait_begins_when_the_peer_port_opens(self):
        world = self.start(1)
        self.restore(1)
        world.nodes[1].driver.peers.set_listening(False)
        world.run(2 * ALONE_S)
        world.nodes[1].driver.peers.set_listening(True)
        self.assertGreaterEqual(self.time_to_quorum_s(), ALONE_S)

    def test_restored_first_node_follows_the_master_of_the_later_members(self):
        world = self.start(1)
        for node_id in (2, 3):
            self.add(node_id, Role.MEMBER)
        self.write()
        world.network.isolate(1)
        self.restore(1)
        world.run(1.0)
        world.network.heal()
        self.assert_kept()


class LearnerTests(BootstrapCase):
    def test_learner_whose_pre_vote_is_in_progress_stays_a_learner(self):
        world = self.start(1)
        self.add(2, Role.LEARNER)
        self.write()
        self.save(1)
        world.crash(1)
        world.run_until(lambda: self.replica(2).mastership.is_candidate, 5, "a pre-vote")
        self.restore(1)
        self.assert_kept()
        self.assertEqual(self.replica().journal.table.voters, (1,))

    def test_missing_learner_blocks_until_it_is_declared_lost(self):
        world = self.start(1)
        self.add(2, Role.LEARNER)
        self.write()
        world.crash(2)
        Generations.report(world.nodes[1])
        self.assert_blocked("node 2 is not connected", advice=r"learner too \(node 2\).* members replace 2")
        world.nodes[1].driver.replace_member(2)
        self.assert_kept()


class RenamedDiskTests(unittest.SynchronousTestCase):
    def test_checks_count_what_a_disk_acknowledged_before_it_took_a_new_id(self):
        world = World(1, 2)
        world.run_until(world.settled, 10, "the start", 0.05)
        world.nodes[1].driver.move_master(2)
        world.run_until(lambda: world.master() == 2 and world.settled(), 10, "the handover", 0.05)
        Generations.report(world.nodes[1])
        world.run_until(world.settled, 10, "the re-admission", 0.05)
        world.check()
