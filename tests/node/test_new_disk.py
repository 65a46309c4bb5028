"""Tests of when a node considers its own data usable, in simulated clusters."""

from twisted.trial import unittest

from tests.node.test_apply_backlog import Stalls
from tests.simulation.world import World
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import NEW_DISK


class NewDiskTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.stalls = Stalls()
        self.world = World(1, 3, observers=[self.stalls])
        self.settle()
        for number in range(3):
            self.world.submit(1, b"k=%d" % number)
            self.settle()

    @property
    def driver(self):
        return self.world.nodes[3].driver

    def settle(self):
        self.world.run_until(self.world.quiet, 60.0, "the cluster is idle", every_s=0.05)

    def wipe(self):
        self.world.crash(3)
        self.world.change_disk(3, Disk(f"{NEW_DISK}wiped"))
        self.world.restart(3)

    def restart_alone(self):
        for node_id in (1, 2, 3):
            self.world.crash(node_id)
        self.world.restart(3)

    def test_new_disk_serves_local_reads_only_after_it_has_applied_all_earlier_writes(self):
        committed = self.driver.applied
        self.stalls.is_on = True  # the core runs ahead of the resource managers
        self.wipe()
        self.world.run_until(lambda: self.driver.serves_local_reads, 30.0, "node 3 has caught up")
        self.assertGreater(self.driver.applied, committed)

    def test_restart_does_not_make_a_new_disk_usable(self):
        self.wipe()
        self.restart_alone()
        self.world.run(20.0)
        self.assertFalse(self.driver.serves_local_reads)

    def test_disk_that_has_caught_up_serves_local_reads_without_a_quorum(self):
        self.wipe()
        self.settle()
        self.restart_alone()
        self.assertTrue(self.driver.serves_local_reads)

    def test_untrusted_disk_still_serves_local_reads(self):
        self.restart_alone()
        self.driver.mark_disk_untrusted("the VM was restored")
        self.world.run(1.0)
        self.world.crash(3)
        self.world.restart(3)
        self.assertTrue(self.driver.serves_local_reads)

    def test_restarted_node_is_catching_up_until_it_is_normal_or_gives_up_waiting_for_a_master(self):
        self.assertFalse(self.driver.is_catching_up)
        self.restart_alone()
        self.assertTrue(self.driver.is_catching_up)
        self.world.run_until(lambda: self.driver.no_quorum_reason, 30.0, "node 3 gives up")
        self.assertFalse(self.driver.is_catching_up)

    def test_node_lacks_a_master_after_a_lost_quorum_and_a_start_but_not_in_a_handover(self):
        moved = self.world.nodes[1].driver.move_master(3)
        self.world.run_until(lambda: not self.driver.replica.master, 1.0, "the handover", every_s=0.00001)
        self.assertFalse(self.driver.lacks_master)
        self.world.run_until(lambda: moved.called, 1.0, "the end of the handover")
        self.world.freeze(1)
        self.world.freeze(2)
        self.world.run_until(lambda: self.driver.lacks_master, 3.0, "node 3 gives up")
        self.restart_alone()
        self.assertTrue(self.driver.lacks_master)
