"""The simulated operator follows the manual's steps for lost disks, and no fault destroys an entry's last copy."""

from random import Random

from twisted.trial import unittest

from tests.simulation.faults.injection import FaultInjector
from tests.simulation.machines.slices import SlicedRecorder
from tests.simulation.world import World
from txvbcast.store.memory import Disk


class LostDiskTests(unittest.SynchronousTestCase):
    def wipe(self, node_id):
        self.world.crash(node_id)
        self.world.change_disk(node_id, Disk(self.injector.new_disk_id()))
        self.world.restart(node_id)

    def test_disk_that_only_a_witness_knows_to_be_replaced_is_given_up_next(self):
        world = self.world = World(1, 3, witnesses=frozenset({3}))
        self.injector = FaultInjector(world, Random(1))
        world.run_until(lambda: world.quiet() and world.master() == 1, 30.0, "the start")
        world.submit(1, b"k=precious")
        world.run(0.1)
        world.network.cut_off([(1, 2), (2, 1)])  # node 2 keeps the Hello in which the witness has an empty log
        self.wipe(3)
        world.run_until(lambda: len(world.disks[3].entries) > len(world.disks[2].entries), 5.0, "the re-admission")
        self.wipe(1)
        world.network.heal()
        for given_up in {1}, {1, 3}:
            world.run(3.0)
            self.assertFalse(world.master())
            self.injector.operate()
            self.assertEqual(world.given_up, given_up)
        world.run_until(world.quiet, 30.0, "the bootstrap")
        self.assertEqual(world.nodes[1].recorder.registers[b"k"], b"precious")
        world.check()

    def test_last_disk_with_a_committed_entry_is_not_expendable_while_no_manager_has_applied_it(self):
        world = self.world = World(1, 3)
        self.injector = FaultInjector(world, Random(1))
        world.make_recorder = lambda: SlicedRecorder(lambda: 10_000)
        for node_id in (1, 2, 3):
            world.crash(node_id)
            world.restart(node_id)
        world.run_until(lambda: world.quiet() and world.master() == 1, 30.0, "the start")
        slow_seq = len(world.applied) + 1
        world.submit(1, b"k=slow")
        world.run_until(lambda: len(world.disks[3].entries) == slow_seq, 1.0, "node 3 has the first entry")
        world.crash(3)
        world.submit(1, b"k=waiting")
        journal = world.nodes[1].driver.replica.journal
        world.run_until(lambda: journal.dispatched > slow_seq, 1.0, "the second entry is committed")
        self.assertEqual(len(world.applied), slow_seq)
        self.assertTrue(self.injector.is_expendable(2))
        self.wipe(2)
        self.assertFalse(self.injector.is_expendable(1))
