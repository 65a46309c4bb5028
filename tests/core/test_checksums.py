"""Whether the members' states are the same: who has another one than most others stops."""

from __future__ import annotations

from twisted.trial import unittest

from txvbcast.errors import StateDiffers
from txvbcast.sim.violations import Violation
from txvbcast.sim.world import World
from txvbcast.wire.messages import SnapshotChecksum


class SumsTests(unittest.TestCase):
    """Simulated clusters whose nodes are told what their states are."""

    def world(self, nodes: int) -> World:
        """One that has settled."""
        world = World(1, nodes)
        world.run_until(world.quiet, 10, "the cluster has a master")
        return world

    def kept(self, world: World, seq: int, *checksums: int) -> None:
        """Each node has put a state on disk, with what has changed since the one before."""
        for node, checksum in zip(world.nodes.values(), checksums, strict=False):
            node.driver.replica.sums.on_kept(SnapshotChecksum(seq - 10, seq, 5, checksum))

    def doubts(self, world: World) -> set[int]:
        """Up to where the nodes have said that nobody knows whose state is right."""
        return {node.driver.replica.sums.doubted for node in world.nodes.values()}

    def test_same(self) -> None:
        """Nobody minds."""
        world = self.world(3)
        for seq in range(10, 200, 10):
            self.kept(world, seq, seq, seq, seq)
            world.run(0.5)
        self.assertEqual(self.doubts(world), {0})
        self.assertLess(max(len(node.driver.replica.sums.heard) for node in world.nodes.values()), 10)

    def test_other_than_most(self) -> None:
        """The one who is wrong stops, be it the master, and though the others have gone on."""
        for wrong in (1, 2, 3):
            world = self.world(3)
            self.kept(world, 10, *(10 + (node_id == wrong) for node_id in world.nodes))
            error = self.assertRaises(Violation, world.run, 1)
            self.assertIn(f"node {wrong} stopped: StateDiffers('the state of this node as of seq 10", str(error))
            self.flushLoggedErrors(StateDiffers)

    def test_waits_for_most(self) -> None:
        """One that is early is no majority, and neither is one of two."""
        world = self.world(3)
        self.kept(world, 10, 1, 2)
        world.run(1)
        self.assertEqual(self.doubts(world), {0})

        world = self.world(2)
        self.kept(world, 10, 1, 2)
        world.run(1)
        self.assertEqual(self.doubts(world), {0, 10})
