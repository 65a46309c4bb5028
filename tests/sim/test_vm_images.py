"""Nodes that start from a disk whose log ends within their absence for a VM snapshot."""

from itertools import product

import attrs
from twisted.trial import unittest

from tests.sim.revert_mutants import REVERT_PROFILES
from tests.sim.test_snapshots import small
from tests.simulation import campaign
from tests.simulation.checks.reverts import IntactDisks
from tests.simulation.faults.level_holds import set_hold
from tests.simulation.faults.reverts import Generations
from tests.simulation.options import Options
from tests.simulation.world import World
from tests.tiers import cpu_bound, extended
from txvbcast.config import QueueConfig
from txvbcast.core.base.membership_table import recorded_traits
from txvbcast.core.base.notice import Notice
from txvbcast.node.absence.policy import HOOK, OPERATOR
from txvbcast.wire.levels import SNAPSHOT_TRAIT_LEVEL
from txvbcast.wire.messages import AbsenceTraits, ChangeMember, MemberChange, Mode, Role


class ImageCase(unittest.SynchronousTestCase):
    def start(self, nodes=3, role=None, **options):
        """Start a cluster, and add a further member if it has a ``role``."""
        world = self.world = World(1, nodes, lossy=True, **options)
        world.run_until(lambda: world.settled() and world.master() == 1, 20, "the start", 0.05)
        if role is not None:
            world.change_member(1, ChangeMember(MemberChange.ADD, nodes + 1, "added", "127.0.0.1:8499", role))
            world.run_until(lambda: nodes + 1 in world.nodes and world.settled(), 10, "the join", 0.05)
        return world

    def announce(self, member, kind="snapshot", expected_s=60.0, through=None, policy=OPERATOR, run_s=0.5):
        notice = Notice(kind, {}, kind, False, 0.0, member, expected_s, policy=policy)
        absence = self.world.nodes[through or member].driver.absences.hold(notice)
        self.world.run(run_s)
        return absence

    def write(self, node_id, payload=b"k=v"):
        outcome = self.world.submit(node_id, payload, Mode.BROADCAST, 3.0)
        self.world.run_until(lambda: outcome.answer is not None, 5, "a response", 0.01)
        return outcome.kind

    def is_untrusted_after_restart(self, node_id):
        world, disk_id = self.world, self.world.disks[node_id].disk_id
        world.crash(node_id, keep=0.0)
        world.restart(node_id)
        world.run_until(lambda: world.nodes[node_id].is_listening, 5, "the restart")
        return world.nodes[node_id].driver.view.disk_id != disk_id

    def assert_recovers(self, *payloads):
        """Wait until all members are normal with their registered disks, and have applied the payloads."""
        world = self.world

        def is_whole():
            views = [node.driver.view for node in world.serving.values()]
            return world.settled() and not any(view.has_untrusted_disk or view.table.lacks_votes for view in views)

        world.run_until(is_whole, 15, "the recovery", 0.05)
        for node_id in world.present.keys() - world.witnesses:
            self.assertEqual(self.write(node_id), "committed")
            applied = {payload for _, payload in world.nodes[node_id].recorder.applied}
            self.assertLessEqual(set(payloads), applied)
        self.assertEqual(world.quarantined, [])


class EvidenceTests(ImageCase):
    def test_disk_is_untrusted_only_within_an_absence_for_a_vm_snapshot(self):
        for kind, member, through in product(("snapshot", "migrate_out", "reboot"), (1, 3), (None, 2)):
            self.start()
            self.announce(member, kind, through=through)
            self.assertEqual(self.is_untrusted_after_restart(member), kind == "snapshot", (kind, member, through))

    def test_kind_alone_is_evidence_under_a_hold_below_the_level_of_the_trait(self):
        world = self.start(config=small(hold_level=SNAPSHOT_TRAIT_LEVEL - 1), observers=[IntactDisks()])
        self.announce(3)
        self.assertFalse(world.nodes[3].driver.view.table[3].traits)
        self.assertTrue(self.is_untrusted_after_restart(3))
        for node_id in world.nodes:
            set_hold(world, node_id, None)
        self.assert_recovers()

    def test_disk_is_trusted_again_once_the_absence_has_ended(self):
        self.start()
        self.announce(3).end("done")
        self.world.run(0.5)
        self.assertFalse(self.is_untrusted_after_restart(3))

    def test_longer_change_does_not_hide_the_vm_snapshot(self):
        changes = [("snapshot", 20.0), ("migrate_out", 200.0)]
        for order, member, first, second in product((changes, changes[::-1]), (1, 3), (None, 2), (None, 2)):
            self.start()
            self.announce(member, *order[0], through=first)
            self.announce(member, *order[1], through=second)
            self.assertTrue(self.is_untrusted_after_restart(member), (order, member, first, second))

    def test_log_records_overlapping_proxy_announcements_of_a_paused_member(self):
        world = self.start()
        world.freeze(3, True)
        snapshot = self.announce(3, "snapshot", 20.0, through=1)
        self.announce(3, "migrate_out", 200.0, through=2)
        self.assertTrue(world.nodes[1].driver.view.table[3].is_in_vm_snapshot)
        snapshot.end("done")
        world.run(0.5)
        self.assertFalse(world.nodes[1].driver.view.table[3].is_in_vm_snapshot)

    def test_disk_is_trusted_again_while_only_the_longer_change_continues(self):
        self.start()
        self.announce(3, "reboot", 200.0)
        self.announce(3).end("done")
        self.world.run(0.5)
        self.assertFalse(self.is_untrusted_after_restart(3))

    def test_compaction_keeps_the_evidence(self):
        world = self.start(config=small(queue=QueueConfig(max_bytes=50_000)))
        self.announce(3, "migrate_out", 200.0)
        self.announce(3)
        for _ in range(200):
            self.write(1, b"k=" + b"v" * 1000)
        self.assertGreater(world.disks[3].begin, world.nodes[3].driver.view.table[3].since)
        self.assertTrue(self.is_untrusted_after_restart(3))

    def test_master_without_a_successor_records_its_vm_snapshot(self):
        for nodes, role in ((1, None), (1, Role.WITNESS), (2, None)):
            self.start(nodes, role)
            if nodes == 2:
                self.announce(2, "migrate_out")
            self.announce(1, run_s=3.0)
            self.assertTrue(self.is_untrusted_after_restart(1), (nodes, role))

    def test_trait_is_not_recorded_beside_older_nodes(self):
        traits, level = AbsenceTraits(keeps_votes=True, snapshot=True), SNAPSHOT_TRAIT_LEVEL
        self.assertEqual(recorded_traits(traits, level), traits)
        self.assertEqual(recorded_traits(traits, level - 1), AbsenceTraits(keeps_votes=True))

    def test_status_reports_the_vm_snapshot_as_pending_until_the_own_disk_has_the_entry(self):
        world = self.start()
        status = world.nodes[3].driver.status
        self.assertFalse(status()["vm_snapshot_pending"])
        self.announce(3, policy=HOOK).end("done")
        world.disk_factor[3] = 1000.0
        self.announce(3, policy=HOOK, run_s=0.05)
        self.assertTrue(status()["vm_snapshot_pending"])
        world.run_until(lambda: not status()["vm_snapshot_pending"], 30, "the write", 0.001)
        self.assertTrue(self.is_untrusted_after_restart(3))


class RecoveryTests(ImageCase):
    SHAPES = ((1, None), (2, None), (3, None), (5, None), (2, Role.WITNESS), (1, Role.LEARNER))

    def take_image(self, node_id):
        absence = self.announce(node_id, run_s=3.0)
        image = self.world.disks[node_id].backup()
        absence.end("done")
        self.world.run_until(self.world.settled, 5, "the return", 0.05)
        return image

    def start_one_by_one(self, node_ids):
        for node_id in node_ids:
            self.assertFalse(self.world.master())
            self.world.restart(node_id)
            self.world.run(3.0)

    def test_two_restored_nodes_wait_for_the_intact_one(self):
        world = self.start()
        images = {node_id: self.take_image(node_id) for node_id in (2, 3)}
        self.assertEqual(self.write(1, b"x=acknowledged"), "committed")
        world.crash(1)
        for node_id, image in images.items():
            world.revert(node_id, image)
        for node_id in images:
            world.restart(node_id)
        self.assertNotEqual(self.write(2), "committed")
        self.assertIn("once every member has started", world.nodes[2].driver.status()["quorum"]["hindrance"])
        world.restart(1)
        self.assert_recovers(b"x=acknowledged")

    def test_cluster_resumes_with_the_newest_image_after_all_are_restored(self):
        for (nodes, role), order in product(self.SHAPES, (list, reversed)):
            world, images = self.start(nodes, role), {}
            for node_id in world.present:
                self.write(1, b"%d=before" % node_id)
                images[node_id] = self.take_image(node_id)
            for node_id, image in images.items():
                world.revert(node_id, image)
            self.start_one_by_one(order(images))
            self.assert_recovers(*(b"%d=before" % node_id for node_id in images))

    def test_cluster_resumes_after_all_lose_power_during_one_backup(self):
        for (nodes, role), is_together in product(self.SHAPES, (False, True)):
            world = self.start(nodes, role)
            for node_id in world.present:
                self.announce(node_id, policy=HOOK, run_s=0.0 if is_together else 0.5)
            world.run(3.0)
            self.assertEqual(self.write(1, b"x=acknowledged"), "committed")
            for node_id in world.present:
                world.crash(node_id, keep=0.0)
            self.start_one_by_one(world.present)
            self.assert_recovers(b"x=acknowledged")

    def test_cluster_resumes_after_all_are_saved_and_start_with_a_new_generation(self):
        for (nodes, role), gap_s in product(self.SHAPES, (0.0, 0.01, 3.0)):
            world = self.start(nodes, role)
            self.assertEqual(self.write(1, b"x=acknowledged"), "committed")
            for node_id in world.present:
                world.freeze(node_id, True)
            world.run(10.0)
            for node_id in world.present:
                world.thaw(node_id, clock_stood=True)
                world.nodes[node_id].clock.callLater(0.5, Generations.report, world.nodes[node_id])
                world.run(gap_s)
            world.run(1.0)
            self.assert_recovers(b"x=acknowledged")


@extended
@cpu_bound
class RandomRunTests(unittest.SynchronousTestCase):
    timeout = 600

    def test_reverts_with_a_sign_lose_no_write_that_a_disk_still_has(self):
        for (name, options), nodes in product(REVERT_PROFILES.items(), (2, 3, 5)):
            result = campaign.run_seed(nodes, options=attrs.evolve(options, nodes=nodes))
            self.assertEqual(result.violation, "", (name, nodes))

    def test_ordinary_seeds_include_such_runs(self):
        self.assertTrue(any(Options.draw(seed).revert_signs for seed in range(200)))
