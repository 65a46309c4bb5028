"""A hypervisor reports a revert to the members, in time, late, repeatedly or falsely."""

from itertools import product

from tests.sim.test_reverts import RevertCase
from txvbcast.core.base.membership_table import NAMES_KEPT
from txvbcast.core.disks import disk_identity


class ReportTests(RevertCase):
    def report(self, member, *receivers):
        """Report a revert. The simulator accepts distrust only for disks that it knows as reverted."""
        world = self.world
        for node_id in receivers:
            replica = world.nodes[node_id].driver.replica
            known = {
                replica.disks.identity_of(each).disk_id for each in {member} & {node_id, *replica.disks.identities}
            }
            world.reverted_disks.update({world.disks[member].disk_id, replica.journal.table[member].disk_id, *known})
            world.nodes[node_id].driver.report_revert(member, "a test")

    def test_write_survives_a_revert_while_its_only_other_copy_is_down(self):
        for memory in (False, True):
            world = self.start()
            world.crash(3)
            self.assertEqual(self.write(1, b"k=kept").kind, "committed")
            world.crash(2, keep=1.0)
            world.freeze(1)
            world.restart(3)
            world.run(0.5)
            self.report(1, 3)
            self.revert(1, memory)
            world.run(1.0)
            self.assertNotEqual(self.write(3).kind, "committed")
            world.restart(2)
            self.assert_readmitted(1)
            for node in world.nodes.values():
                self.assertIn(b"k=kept", [payload for _, payload in node.recorder.applied])

    def test_false_report_costs_a_readmission(self):
        for member, receiver in product((1, 3), (1, 2, 3)):
            self.start()
            self.report(member, receiver)
            self.assert_readmitted(member)

    def test_report_at_any_moment_of_the_readmission_costs_another(self):
        for member, delay_s in product((1, 3), (0.0, 0.002, 0.01, 0.05, 0.2, 1.0)):
            world = self.start()
            self.report(member, 2)
            world.run(delay_s)
            self.report(member, 2, 4 - member)
            world.run(1.0)
            self.assert_readmitted(member)

    def test_cluster_recovers_from_reports_about_every_member(self):
        world = self.start()
        for member in (1, 2, 3):
            self.report(member, *{1, 2, 3} - {member})
        for member in (1, 2, 3):
            self.assert_readmitted(member)
        self.assertTrue(world.master())

    def test_member_is_readmitted_after_more_reports_than_a_node_remembers(self):
        self.patch(disk_identity, "UNTRUSTED_MAX", 4)
        world = self.start()
        world.crash(2)
        for _ in range(NAMES_KEPT + 2):
            self.report(3, 1)
            world.run(0.3)
        self.assertEqual(len(world.nodes[1].driver.replica.disks.untrusted), 4)
        world.restart(2)
        self.assert_readmitted(3)

    def test_member_that_is_down_learns_of_the_report_when_it_starts(self):
        world = self.start()
        world.crash(3)
        self.report(3, 2)
        world.restart(3)
        self.assert_readmitted(3)

    def test_unknown_member_is_rejected(self):
        driver = self.start().nodes[1].driver
        self.assertIn("node 9 is not a member", str(self.assertRaises(ValueError, driver.report_revert, 9, "a test")))
