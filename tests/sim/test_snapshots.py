"""Simulation tests of log compaction and snapshot transfer."""

from collections import Counter

from twisted.trial import unittest

from tests.simulation.world import World
from txvbcast.config import Address, MemberConfig, ProtocolConfig, QueueConfig
from txvbcast.core.base.membership_table import next_disk_id
from txvbcast.core.queue.catchup import SERVED_S
from txvbcast.core.replication.compaction import ENTRY_BYTES
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Entries, Message, SnapshotChunk

#: The amount of log between two snapshots, which is a few dozen entries.
SNAPSHOT_BYTES = 100_000


def small(**parts: object) -> ProtocolConfig:
    """Return a configuration that takes snapshots often."""
    members = (MemberConfig(1, "node1", Address("127.0.0.1", 8401)),)
    return ProtocolConfig(1, members, state_bytes=SNAPSHOT_BYTES, **parts)


class SnapshotCase(unittest.TestCase):
    """Base class for tests with a cluster that compacts its log often."""

    def world(self, **parts: object) -> World:
        """Return a settled cluster."""
        world = World(config=small(**parts))
        world.run_until(world.quiet, 10, "the cluster has a master")
        return world

    def write(self, world: World, count: int, node_id: int = 1, size: int = 1000) -> None:
        """Commit ``count`` transactions, one after the other."""
        for number in range(count):
            key = b"%d" % (number % 7)
            outcome = world.submit(node_id, key + b"=" + b"%d-%d " % (len(world.outcomes), number) + bytes(size))
            world.run_until(lambda outcome=outcome: outcome.answer is not None, 10, "it is committed")

    def begins(self, world: World) -> list[int]:
        """Return the seq up to which each node's log is compacted."""
        return [disk.begin for disk in world.disks.values()]


class CompactionTests(SnapshotCase):
    def test_replicated_log_is_compacted_and_restart_restores_everything(self) -> None:
        world = self.world()
        self.write(world, 200)
        world.run(1)
        self.assertGreater(min(self.begins(world)), 50)
        world.crash(2)
        world.run(1)
        world.restart(2)
        world.run_until(world.quiet, 10, "the node is back")
        applied = world.nodes[2].recorder.applied
        self.assertEqual(applied, world.nodes[1].recorder.applied)
        self.assertEqual(len(applied), 200)
        world.check()

    def test_log_stays_between_one_and_two_snapshot_intervals(self) -> None:
        world, between = self.world(), SNAPSHOT_BYTES // (1000 + ENTRY_BYTES)
        self.write(world, between)
        lengths = []
        for _ in range(40):
            self.write(world, 3)
            world.run(0.5)
            journal = world.nodes[1].driver.replica.journal
            lengths.append(journal.tail - journal.begin)
        self.assertGreaterEqual(min(lengths), between)
        self.assertLessEqual(max(lengths), 2 * between + 2)

    def test_log_is_retained_for_an_absent_member(self) -> None:
        world = self.world()
        self.write(world, 20)
        world.crash(3)
        self.write(world, 200)
        world.run(1)
        self.assertEqual(self.begins(world), [0, 0, 0])
        world.restart(3)
        world.run_until(world.quiet, 10, "the node is back")
        self.write(world, 1)
        world.run(1)
        self.assertGreater(min(self.begins(world)), 50)
        world.check()


class SnapshotTransferTests(SnapshotCase):
    def test_member_behind_the_retained_log_receives_a_snapshot(self) -> None:
        world = self.world(queue=QueueConfig(max_bytes=50_000))
        self.write(world, 20)
        world.crash(3)
        self.write(world, 300)
        world.run(1)
        self.assertGreater(world.disks[1].begin, 50)
        world.restart(3)
        world.run_until(world.quiet, 20, "the node is back")
        self.assertEqual(world.nodes[3].recorder.applied, world.nodes[1].recorder.applied)
        self.write(world, 100, node_id=3)
        world.run(1)
        world.crash(3)
        world.restart(3)
        world.run_until(world.quiet, 20, "the node is back")
        self.assertEqual(len(world.nodes[3].recorder.applied), 420)
        world.check()


class WitnessTests(SnapshotCase):
    def test_member_far_behind_becomes_master_with_the_snapshot_of_the_witness(self) -> None:
        self.serve_from_the_witness().check()

    def test_witness_deletes_a_replaced_snapshot_once_it_no_longer_serves_it(self) -> None:
        world = self.serve_from_the_witness()
        disk, served = world.disks[3], world.disks[3].state
        while disk.state == served:
            self.write(world, 30)
        self.assertEqual(len(disk.files), 2)
        world.run_until(lambda: list(disk.files) == [disk.state], 2 * SERVED_S, "the file is deleted", every_s=1)
        world.crash(3)
        world.restart(3)
        world.run_until(world.quiet, 20, "the witness is back")
        world.check()

    def serve_from_the_witness(self) -> World:
        world = World(config=small(queue=QueueConfig(max_bytes=50_000)), witnesses=frozenset({3}))
        world.run_until(world.quiet, 10, "the cluster has a master")
        self.write(world, 5)
        world.crash(2)
        while world.disks[3].begin <= len(world.disks[2].entries):
            self.write(world, 30)
            world.run(1)
        world.crash(1)
        world.restart(2)
        world.run_until(lambda: world.nodes[2].driver.replica.has_quorum, 10, "node 2 is master")
        self.write(world, 1, node_id=2)
        self.assertEqual(len(world.nodes[2].recorder.applied), len(world.outcomes))
        world.restart(1)
        world.run_until(world.quiet, 20, "node 1 is back")
        return world


class CatchUpSourceTests(SnapshotCase):
    def test_member_far_behind_fetches_from_a_follower(self) -> None:
        sent: Counter[int] = Counter()

        class Served(SimObserver):
            def on_delivery(self, sender: int, to: int, sent_s: float, message: Message, by_link: bool) -> None:
                sent[sender] += isinstance(message, (Entries, SnapshotChunk))

        world = self.world()
        world.observers.add(Served())
        world.crash(3)
        self.write(world, 300)
        world.restart(3)
        world.run_until(world.quiet, 20, "the node is back")
        self.assertGreater(sent[2], 4)
        self.assertLessEqual(sent[1], 1)
        world.check()


class CorruptSnapshotTests(SnapshotCase):
    """Node 3 needs a snapshot, but too few entries to prefer another source to the master."""

    def corrupt(self, *node_ids: int) -> World:
        world = self.world(queue=QueueConfig(max_bytes=50_000))
        self.saved = {node_id: world.disks[node_id].backup() for node_id in (2, 3)}
        world.crash(3)
        self.write(world, 150)
        world.run(1)
        for disk in (world.disks[node_id] for node_id in node_ids):
            name = disk.state.split()[0]
            disk.files[name] = disk.files[name][:100] + b"corrupt" + disk.files[name][107:]
        return world

    def assert_recovers(self, world: World, corrupt: list[int]) -> None:
        world.restart(3)
        world.run_until(world.quiet, 5, "node 3 is back")
        world.run(1)
        self.assertEqual([event["node_id"] for *_, event in world.events if event["kind"] == "disk_corrupt"], corrupt)
        for node_id in (1, 2):
            world.crash(node_id)
            world.restart(node_id)
            world.run_until(world.quiet, 20, "the node has started from its snapshot")
        self.assertEqual([len(node.recorder.applied) for node in world.nodes.values()], [150] * 3)
        world.check()

    def test_master_replaces_its_snapshot(self) -> None:
        self.assert_recovers(self.corrupt(1), [1])

    def test_every_source_replaces_its_snapshot(self) -> None:
        self.assert_recovers(self.corrupt(1, 2), [1, 2])

    def test_snapshot_is_replaced_while_a_bootstrap_waits_for_it(self) -> None:
        world = self.corrupt(1)
        world.crash(2)
        world.run(3)
        for node_id, disk in self.saved.items():
            world.revert(node_id, disk.copy(next_disk_id(disk.disk_id, "restored")))
        world.restart(2)
        self.assert_recovers(world, [1])
