"""A simulated node receives no datagram until it has started, because a real one binds its peer port only then."""

from random import Random

from twisted.trial import unittest

from tests.simulation.machines.databases import Ledger, SimDatabase
from tests.simulation.world import World
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Standing


class Ledgers(SimObserver):
    """An observer that gives each node a database, without a workload or random faults."""

    def on_world(self, world):
        super().on_world(world)
        self.databases = {}
        world.further_managers = lambda: [Ledger()]

    def on_life(self, node):
        database = self.databases.setdefault(node.node_id, SimDatabase(node.disk))
        node.managers[0].attach(node, database, Random(0), 0.001)


class AnnouncementTests(unittest.SynchronousTestCase):
    """Node 1 restarts and waits for its database. Node 3 is down, so the log cannot record node 2's absence."""

    def setUp(self):
        self.ledgers = Ledgers()
        self.world = world = World(1, 3, observers=[self.ledgers])
        world.run_until(world.settled, 10.0, "settled")
        world.crash(1)
        world.crash(3)
        self.ledgers.databases[1].fault = "hang"
        world.restart(1)
        world.network.without_tcp.add(2)

    def finish_start(self):
        self.assertFalse(self.world.nodes[1].is_listening)
        self.ledgers.databases[1].fault = ""
        self.world.run_until(lambda: self.world.nodes[1].is_listening, 10.0, "node 1 has started")

    def announce_and_pause(self):
        self.world.nodes[2].driver.absences.begin("migrate_out", 120.0)
        self.world.run(0.1)
        self.world.freeze(2)

    def logged_standing(self):
        """Let node 1 become master, and return the standing that it records for node 2."""
        world = self.world
        world.restart(3)
        world.run_until(lambda: world.master() == 1, 10.0, "node 1 is master")
        world.run(3 * world.config.heartbeat.timeout_s)
        return world.nodes[1].driver.replica.journal.committed_table[2].standing

    def test_announcement_during_the_start_is_lost_and_the_member_returns_after_failing(self):
        self.announce_and_pause()
        self.finish_start()
        self.assertIs(self.logged_standing(), Standing.FAILED)
        self.world.network.without_tcp.clear()
        self.world.crash(2)
        self.world.restart(2)
        self.world.run_until(self.world.quiet, 30.0, "node 2 is back")

    def test_announcement_after_the_start_is_recorded(self):
        self.finish_start()
        self.announce_and_pause()
        self.assertIs(self.logged_standing(), Standing.INACTIVE)
