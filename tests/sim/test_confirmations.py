"""Tests that an absence is confirmed only while a quorum of the remaining voters has its entry."""

from twisted.trial import unittest

from tests.node.test_database_cluster import DatabaseCase
from tests.simulation.world import World
from txvbcast.core.absences import proxy_announcements
from txvbcast.core.master.member_monitor import MemberMonitor
from txvbcast.wire.messages import Entries, Order

#: The slowdown of a disk whose next write takes 20 s.
HUNG = 20_000.0
#: The node that announces, and the member that leaves: itself or another one, and a follower or the master.
ANNOUNCEMENTS = (2, 2), (1, 1), (1, 2), (2, 1)


def announce(world, node, member):
    """Return a list that receives the response to an announcement."""
    responses = []
    absences = world.nodes[node].driver.absences
    absences.begin("snapshot", 60.0, wait_s=30.0, member=None if node == member else member).addCallback(
        responses.append
    )
    return responses


class RemainingVoterTests(unittest.SynchronousTestCase):
    """Node 3 is the voter that the quorum needs."""

    def start(self):
        world = World(1, 3, disk_s=(0.0009, 0.0011), strict=True)
        world.run_until(lambda: world.quiet() and world.master() == 1, 30.0, "node 1 is master")
        return world

    def test_confirmation_waits_for_a_voter_that_responds_but_receives_no_entries(self):
        for node, member in ANNOUNCEMENTS:
            world = self.start()
            behind, receive = world.nodes[3], world.nodes[3].on_message
            behind.on_message = lambda peer, each, receive=receive: (
                type(each) in (Order, Entries) or receive(peer, each)
            )
            responses = announce(world, node, member)
            world.run(20 * world.config.heartbeat.timeout_s)
            self.assertEqual(responses, [], (node, member))
            behind.on_message = receive
            world.run_until(lambda responses=responses: bool(responses), 5.0, "the response")
            self.assertTrue(responses[0].confirmed)

    def test_voter_that_only_has_a_slow_disk_counts(self):
        self.patch(proxy_announcements, "STORED_TIMEOUTS", 1)  # so that a proxy responds before the disk has stalled
        for node, member in ANNOUNCEMENTS:
            world = self.start()
            world.disk_factor[3], stored = HUNG, len(world.disks[3].entries)
            responses = announce(world, node, member)
            world.run_until(lambda responses=responses: bool(responses), 5.0, "the response")
            self.assertEqual((responses[0].confirmed, len(world.disks[3].entries)), (True, stored), (node, member))

    def test_check_counts_a_master_that_has_sent_no_heartbeat_since_it_stored_the_entry(self):
        # The check would count a CONFIRMED too, but none is sent if the absence was unsafe for a moment.
        self.patch(MemberMonitor, "answer", lambda *arguments: None)
        for delay_s in (0.0, 0.01, 0.02, 0.03, 0.04):  # throughout a heartbeat interval
            world = self.start()
            world.run(delay_s)
            responses = announce(world, 3, 2)
            master = world.nodes[1].driver.replica
            world.run_until(lambda each=master: each.journal.table[2].change_id > 0, 1.0, "the absence is ordered")
            world.run_until(lambda each=master: each.term.everywhere == each.journal.tail, 1.0, "it is stored")
            world.submit(1, b"k=1")  # its ORDER carries that watermark to the proxy
            world.run_until(lambda responses=responses: bool(responses), 5.0, "the response")
            self.assertTrue(responses[0].confirmed)


class DatabaseTests(DatabaseCase):
    def test_confirmation_waits_for_a_voter_whose_disk_and_database_both_lag(self):
        self.databases[3].held.add("commit")
        self.write(1)
        self.world.disk_factor[3] = HUNG
        responses = announce(self.world, 2, 2)
        self.world.run(1.0)
        self.assertEqual(responses, [])
        self.databases[3].release()
        self.until(lambda: responses, 1.0)
        self.assertTrue(responses[0].confirmed)

    def test_voter_that_only_has_a_slow_database_counts(self):
        self.databases[3].held.add("commit")
        self.write(1)
        responses = announce(self.world, 2, 2)
        self.until(lambda: responses, 1.0)
        self.assertTrue(responses[0].confirmed)
