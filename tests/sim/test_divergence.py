"""The ways in which two histories arise, each in the smallest simulated cluster that shows it."""

import attrs
from twisted.trial import unittest

from tests.simulation.world import World
from txvbcast.config import ProtocolConfig, QuorumConfig
from txvbcast.store.memory import Disk


class DivergenceCase(unittest.SynchronousTestCase):
    def start(self, nodes, **quorum):
        self.world = World(1, nodes, lossy=True, config=ProtocolConfig(1, (), quorum=QuorumConfig(**quorum)))
        self.world.run_until(self.world.quiet, 10, "the cluster has a master")
        self.write(1, "common")
        return self.world

    def write(self, node_id, name, count=3):
        """Commit some transactions on a node, and return their payloads."""
        world, payloads = self.world, [f"{name}={number}".encode() for number in range(count)]
        world.run_until(lambda: world.nodes[node_id].driver.replica.has_quorum, 20, f"node {node_id} has a quorum")
        for payload in payloads:
            outcome = world.submit(node_id, payload)
            world.run_until(lambda outcome=outcome: outcome.answer is not None, 10, "an answer")
            self.assertEqual(outcome.kind, "committed")
        world.run(0.5)
        return payloads

    def run_alone_then_heal(self, node_id):
        """Let a stopped node commit in isolation, with restarts until its epoch is above the cluster's."""
        world = self.world
        world.network.isolate(node_id)
        for number in range(5):
            if world.nodes[node_id].running:
                world.crash(node_id)
            world.restart(node_id)
            self.write(node_id, f"doomed-{number}")
        world.network.heal()

    def applied(self, node_id):
        return [payload for _, payload in self.world.nodes[node_id].recorder.applied]

    def reporters(self):
        return {node_id for _, node_id, event in self.world.events if event["kind"] == "log_diverged"}

    def assert_stops(self, node_id, reason):
        self.world.run_until(lambda: bool(self.world.quarantined), 10, "a node stops")
        self.world.run(3)
        ((stopped, message),) = self.world.quarantined
        self.assertEqual(stopped, node_id)
        self.assertIn(reason, message)


class RollbackTests(DivergenceCase):
    """The disks of nodes 1 and 2 go back in time, and node 3 has the lost entries."""

    def setUp(self):
        world = self.start(3)
        past = {node_id: world.disks[node_id].backup() for node_id in (1, 2)}
        self.write(3, "lost")
        for node_id in (1, 2, 3):
            world.crash(node_id)
        for node_id, disk in past.items():
            world.change_disk(node_id, disk)
            world.restart(node_id)
        self.kept = self.write(1, "new")

    def test_node_with_the_other_history_stops_and_rejoins_with_an_empty_disk(self):
        disk = self.world.disks[3]
        before = list(disk.entries)
        self.world.restart(3)
        self.assert_stops(3, "have diverged")
        self.assertEqual(disk.entries, before)
        self.assertNotEqual(self.reporters() & {1, 2}, set())
        self.world.restart(3)
        self.world.run_until(self.world.quiet, 20, "node 3 is back")
        self.assertEqual(self.applied(3)[-3:], self.kept)

    def test_nobody_stops_or_is_elected_without_a_quorum(self):
        world = self.world
        world.crash(2)
        world.run(2)
        world.restart(3)
        world.run(10)
        self.assertEqual((world.quarantined, self.reporters()), ([], {1, 3}))
        self.assertEqual([world.nodes[node_id].driver.replica.master for node_id in (1, 3)], [0, 0])
        world.restart(2)
        self.assert_stops(3, "have diverged")


class GivenUpDiskTests(DivergenceCase):
    def replace(self, asked, *members):
        for member in members:
            self.world.nodes[asked].driver.replace_member(member)

    def test_sole_voter_that_was_given_up_stops_when_it_returns(self):
        world = self.start(2, planned_floor=1)
        absent = []
        world.nodes[2].driver.absences.begin("snapshot", 60.0).addCallback(absent.append)
        world.run_until(lambda: bool(absent), 5, "the absence is confirmed")
        world.crash(2)
        self.write(1, "alone")
        world.crash(1)
        world.restart(2)
        world.run(1)
        self.replace(2, 1)
        kept = self.write(2, "new")
        self.run_alone_then_heal(1)
        self.assert_stops(1, "the disk of node 1 was given up")
        self.assertEqual(self.applied(2)[-3:], kept)

    def test_disk_that_is_given_up_while_it_is_linked_stops(self):
        world = self.start(4)
        world.crash(1)
        world.crash(2)
        world.run(2)
        self.replace(4, 1, 2, 3)
        self.assert_stops(3, "the disk of node 3 was given up")

    def test_replace_makes_the_small_jump_unless_one_of_the_requests_chose_the_large_one(self):
        for choice, expected in ((None, True), (True, True), (False, False)):
            world = self.start(3)
            world.crash(1)
            world.crash(3)
            world.run(2)
            world.nodes[2].driver.replace_member(1, choice)
            self.replace(2, 3)
            self.write(2, "new")
            (jump,) = [e.members for e in world.disks[2].entries if e.members and e.members.min_revision]
            self.assertEqual(bool(jump.small_jump), expected)

    def test_replace_asks_for_a_revision_jump_to_the_present_time(self):
        world = self.start(2)
        world.crash(1)
        world.run(2)
        asked_s = world.clock.seconds()
        self.replace(2, 1)
        self.write(2, "new")
        (jump,) = [e.members.min_revision for e in world.disks[2].entries if e.members and e.members.min_revision]
        self.assertTrue(asked_s <= jump / 1e6 <= world.clock.seconds())


class SecondBootstrapTests(DivergenceCase):
    def test_wiped_node_that_bootstraps_alone_stops_at_first_contact(self):
        world = self.start(3)
        world.crash(1)
        world.run(2)
        kept = self.write(2, "new")
        world.config = attrs.evolve(world.config, members=world.config.members[:1])
        world.change_disk(1, Disk("new-wiped"))
        self.run_alone_then_heal(1)
        self.assert_stops(1, "have diverged")
        self.assertEqual(self.applied(3)[-3:], kept)
