"""Simulation tests of nodes whose disk no longer returns some log entries."""

from twisted.trial import unittest

from tests.simulation.world import World
from txvbcast.core.base.inputs import EntriesCorrupt
from txvbcast.core.base.membership_table import next_disk_id
from txvbcast.errors import CorruptStore
from txvbcast.sim.base.recorder import Recorder
from txvbcast.sim.base.violations import Violation
from txvbcast.store.memory import Disk
from txvbcast.wire.messages import ChangeMember, Entry, MemberChange, Role


class CorruptEntryTests(unittest.SynchronousTestCase):
    def start(self, nodes: int) -> World:
        world = self.world = World(1, nodes)
        world.run_until(world.quiet, 30.0, "everything is settled")
        return world

    def write_and_corrupt(self) -> None:
        """Submit a transaction on node 1, and make its entry unreadable on that node's disk."""
        world, read = self.world, Disk.read
        world.submit(1, b"k=precious")
        world.run(0.05)
        corrupt = self.corrupt = len(world.disks[1].entries)

        def read_up_to_corruption(disk: Disk, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
            is_hit = disk is world.disks[1] and first <= corrupt
            return read(disk, first, min(last, corrupt - 1) if is_hit else last, bytes_max)

        self.patch(Disk, "read", read_up_to_corruption)

    def reports(self) -> list[int]:
        return [node_id for _, node_id, event in self.world.events if event["kind"] == "disk_corrupt"]

    def assert_recovers(self) -> None:
        world = self.world
        world.run_until(lambda: world.disks[1].begin >= self.corrupt and world.quiet(), 5.0, "the entry is replaced")
        self.assertEqual([node.recorder.registers[b"k"] for node in world.nodes.values()], [b"precious"] * 2)
        self.assertEqual(self.reports(), [1])
        world.check()

    def test_single_node_sends_its_first_peer_a_snapshot(self) -> None:
        world = self.start(1)
        self.write_and_corrupt()
        world.change_member(1, ChangeMember(MemberChange.ADD, 2, "node2", "127.0.0.1:8402", Role.MEMBER))
        self.assert_recovers()

    def test_entry_that_is_not_applied_is_sent_from_memory_and_replaced_later(self) -> None:
        world = self.start(2)
        world.crash(2)
        self.write_and_corrupt()
        self.assertLess(world.nodes[1].driver.applied, self.corrupt)
        world.restart(2)
        self.assert_recovers()

    def test_entry_is_replaced_while_a_bootstrap_waits_for_it(self) -> None:
        world = self.start(2)
        saved = world.disks[2].backup()
        self.write_and_corrupt()
        world.revert(2, saved.copy(next_disk_id(saved.disk_id, "restored")))
        world.run(3.0)
        world.restart(2)
        self.assert_recovers()

    def test_snapshot_of_the_first_bootstrap_is_replaced_while_a_second_waits_for_it(self) -> None:
        world = self.world = World(1, 2)
        saved = world.disks[2].backup()
        world.run_until(lambda: world.nodes[1].driver.replica.journal.tail == 2, 30.0, "the bootstrap", 0.0001)
        world.crash(2)
        master = world.nodes[1]
        master.driver.replica.recovery.on_corrupt(EntriesCorrupt(0, 1))
        world.run_until(lambda: world.disks[1].begin == 1, 5.0, "a snapshot of the bootstrap entry")
        master.store.snapshots.fails_next_read = True
        world.revert(2, saved.copy(next_disk_id(saved.disk_id, "restored")))
        world.run(3.0)
        world.restart(2)
        world.run_until(world.quiet, 30.0, "the second bootstrap")
        self.assertEqual(self.reports(), [1])
        world.check()

    def test_older_snapshot_is_replaced_if_a_bootstrap_directly_follows_a_committed_one(self) -> None:
        world = self.start(2)
        saved, source = world.disks[2].backup(), world.nodes[1].driver.replica
        world.submit(1, b"k=first")
        world.run(0.2)
        source.recovery.on_corrupt(EntriesCorrupt(0, source.journal.tail))
        world.run_until(lambda: world.disks[1].begin > 0, 5.0, "a snapshot")
        world.submit(1, b"k=precious")
        world.run(0.2)
        bootstrap_seq = len(world.disks[1].entries) + 1
        world.revert(1, world.disks[1].backup().copy(next_disk_id(world.disks[1].disk_id, "restored")))
        world.restart(1)
        journal = world.nodes[1].driver.replica.journal
        world.run_until(lambda: journal.tail == bootstrap_seq, 30.0, "the first bootstrap entry", 0.00002)
        world.network.drop_flow(2, 1)  # heartbeats still report the commit, but the next entry is lost
        world.run(0.3)
        self.assertEqual((journal.dispatched, journal.tail), (bootstrap_seq, bootstrap_seq))
        world.crash(2)
        world.nodes[1].store.snapshots.fails_next_read = True
        world.revert(2, saved.copy(next_disk_id(saved.disk_id, "restored")))
        world.network.heal()
        world.run(3.0)
        world.restart(2)
        world.run_until(world.quiet, 30.0, "the second bootstrap")
        self.assertEqual([node.recorder.registers[b"k"] for node in world.nodes.values()], [b"precious"] * 2)
        self.assertEqual(self.reports(), [1])
        world.check()

    def test_node_without_snapshots_keeps_running_while_it_has_the_only_copy(self) -> None:
        self.patch(Recorder, "snapshot", lambda recorder: b"")
        world = self.start(2)
        world.nodes[2].driver.absences.begin("reboot", 60.0)
        world.run(0.1)
        world.crash(2)
        self.write_and_corrupt()
        world.restart(2)
        world.run(3.0)
        read = world.read(1, b"k")
        world.run(0.1)
        self.assertEqual((read.value, self.reports(), world.disks[1].begin), (b"precious", [1], 0))

    def test_node_without_snapshots_stops_for_a_repair_once_the_others_have_its_entries(self) -> None:
        self.patch(Recorder, "snapshot", lambda recorder: b"")
        world = self.start(3)
        world.crash(3)
        self.write_and_corrupt()
        world.restart(3)
        self.assertIsInstance(self.assertRaises(Violation, world.run, 5.0).__cause__, CorruptStore)
        self.assertEqual(world.nodes[3].recorder.registers[b"k"], b"precious")
