"""Tests of snapshot checksums: a node whose checksum differs from the majority's stops."""

from twisted.trial import unittest

from tests.simulation.world import World
from txvbcast.errors import StateDiffers
from txvbcast.sim.base.violations import Violation
from txvbcast.wire.messages import SnapshotChecksum


class SnapshotChecksumTests(unittest.TestCase):
    """Simulated clusters whose nodes are given their snapshot checksums."""

    def world(self, nodes: int) -> World:
        """Return a settled cluster."""
        world = World(1, nodes)
        world.run_until(world.quiet, 10, "the cluster has a master")
        return world

    def kept(self, world: World, seq: int, *checksums: int) -> None:
        """Record a snapshot at ``seq`` on each node in turn, with the given checksums."""
        for node, checksum in zip(world.nodes.values(), checksums, strict=False):
            node.driver.replica.checksums.on_retained(SnapshotChecksum(seq - 10, seq, 5, checksum))

    def undecided(self, world: World) -> set[int]:
        """Return the seqs for which the nodes have reported a mismatch without a majority."""
        return {node.driver.replica.checksums.undecided_seq for node in world.nodes.values()}

    def test_equal_checksums_report_nothing(self) -> None:
        world = self.world(3)
        for seq in range(10, 200, 10):
            self.kept(world, seq, seq, seq, seq)
            world.run(0.5)
        self.assertEqual(self.undecided(world), {0})
        self.assertLess(len(world.nodes[1].driver.replica.term.reports.snapshot_sums), 10)

    def test_outvoted_node_stops_even_if_it_is_the_master(self) -> None:
        for wrong in (1, 2, 3):
            world = self.world(3)
            self.kept(world, 10, *(10 + (node_id == wrong) for node_id in world.nodes))
            error = self.assertRaises(Violation, world.run, 1)
            self.assertIn(f'node {wrong} stopped: StateDiffers("snapshot checksum at seq 10 differs', str(error))
            self.flushLoggedErrors(StateDiffers)

    def test_no_node_stops_without_a_majority(self) -> None:
        world = self.world(3)
        self.kept(world, 10, 1, 2)
        world.run(1)
        self.assertEqual(self.undecided(world), {0})

        world = self.world(2)
        self.kept(world, 10, 1, 2)
        world.run(1)
        self.assertEqual(self.undecided(world), {0, 10})
