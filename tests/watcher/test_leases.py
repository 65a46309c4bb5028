"""The effect of the watcher's announcements on leases, in a simulated cluster."""

from random import Random

from twisted.trial import unittest

from tests.watcher.simulated_hosts import HttpNetwork, SimulatedHost
from txvbcast.testing import KeyValueCluster

TTL_S = 4


class MigrationTests(unittest.SynchronousTestCase):
    def test_copy_suspends_no_lease_but_its_pause_does(self):
        cluster = KeyValueCluster()
        network = HttpNetwork(cluster.simulation, Random(0))
        source, destination = SimulatedHost(network, "a", 1, "running"), SimulatedHost(network, "", 1, "gone")
        own, bystander, reader = cluster.client(1), cluster.client(2), cluster.client(3)
        for key, client in [("own", own), ("bystander", bystander)]:
            lock = cluster.wait(client.lock(key, TTL_S).__aenter__())
            cluster.wait(client.put(key, "", lease=lock.lease))

        def keys():
            return [key for key in ("own", "bystander") if cluster.wait(reader.get(key)) is not None]

        destination.change("paused", "migrate_in")
        source.change("running", "migrate_out")
        cluster.advance(1)
        cluster.kill(bystander)
        cluster.advance(TTL_S + 1)
        self.assertEqual(keys(), ["own"])

        cluster.pause(1)
        cluster.advance(3 * TTL_S)
        destination.change("running")  # libvirt reports this before the guest has sent anything
        source.change("gone")
        cluster.advance(1)
        cluster.resume(1)
        cluster.advance(2 * TTL_S)
        self.assertEqual(keys(), ["own"])
