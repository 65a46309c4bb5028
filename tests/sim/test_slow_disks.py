"""Tests that a node outlasts a hung disk within its limits, and that catch-up ends although all disks are slow."""

from twisted.trial import unittest

from tests.simulation.world import World
from txvbcast.core.base import journal
from txvbcast.store import base

#: The slowdown of a disk whose next write takes 20 s.
HUNG = 20_000.0


class DiskCase(unittest.SynchronousTestCase):
    def start(self):
        world = self.world = World(1, 3, disk_s=(0.0009, 0.0011))
        world.run_until(lambda: world.quiet() and world.master() == 1, 30.0, "node 1 is master")
        return world

    def view(self, node_id):
        return self.world.nodes[node_id].driver.view

    def write(self, node_id, count, size=0, every_s=0.01):
        outcomes = []
        for _ in range(count):
            outcomes.append(self.world.submit(node_id, (b"%d" % len(self.world.outcomes)).ljust(size), timeout_s=10.0))
            self.world.run(every_s)
        return outcomes

    def assert_committed(self, outcomes):
        self.world.run_until(lambda: all(each.answer is not None for each in outcomes), 10.0, "the results", 0.1)
        self.assertEqual({each.kind for each in outcomes}, {"committed"})

    def recover(self):
        self.world.disk_factor.update(dict.fromkeys(self.world.nodes, 1.0))
        self.world.run_until(self.world.quiet, 90.0, "all nodes have caught up", 0.1)
        self.world.check()


class HungDiskTests(DiskCase):
    def setUp(self):
        self.patch(base, "OPERATIONS_MAX", 32)
        self.patch(journal, "WRITES_MAX", 16)
        self.patch(journal, "UNWRITTEN_BYTES_MAX", 50_000)

    def test_cluster_commits_and_the_node_catches_up_later(self):
        for hung in (1, 3):
            for size, entries_max in ((0, 16), (10_000, 5)):
                self.start().disk_factor[hung] = HUNG
                tail = self.view(hung).tail
                self.assert_committed(self.write(2, 50, size))
                self.assertEqual(self.view(hung).tail - tail, entries_max)
                self.recover()

    def test_absent_node_still_forwards_writes_but_serves_no_linearizable_read(self):
        for hung in (1, 3):
            world = self.start()
            world.disk_factor[hung] = HUNG
            absences = world.nodes[hung].driver.absences
            announced = absences.begin("storage", 300.0, holdable=False)
            world.run(2.0)
            self.assert_committed(self.write(2, 50) + self.write(hung, 5))
            read = world.read(hung, b"key", 1.0)
            world.run(2.0)
            self.assertTrue(read.failed)
            absences.end(self.successResultOf(announced).change_id)
            self.recover()

    def test_master_whose_disk_is_only_slow_holds_back_writes_and_stays_master(self):
        self.start().disk_factor[1] = 200.0
        epoch = self.view(2).promised
        self.assert_committed(self.write(2, 300))
        self.assertEqual(self.view(2).promised, epoch)
        self.recover()


class SlowCatchUpTests(DiskCase):
    def test_member_catches_up_under_load_while_every_write_takes_a_second(self):
        for size in (0, 40_000):
            world = self.start()
            world.crash(3)
            self.write(1, 40, size)
            world.disk_factor.update(dict.fromkeys(world.nodes, 1000.0))
            world.restart(3)
            for _ in range(200):
                self.write(1, 1, size, every_s=0.5)
                if self.view(3).tail == self.view(1).tail:
                    break
            self.assertEqual(self.view(3).tail, self.view(1).tail)
