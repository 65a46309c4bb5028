"""Count the consecutive syncs of a handover, on disks whose syncs all take the same time."""

from twisted.trial import unittest

from tests.simulation.world import World
from tests.store.samples import absence
from txvbcast.core.absences.restarts import BEGUN
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Handoff, Mode, Start

#: HANDOFF arrives before the followers start an election only with the first of these.
FAST_S, SLOW_S = 0.02, 0.15


class FirstMessages(SimObserver):
    def __init__(self):
        self.sent_s = {}

    def on_delivery(self, sender, to, sent_s, message, by_link):
        self.sent_s.setdefault((sender, type(message)), sent_s)


class HandoverSyncTests(unittest.SynchronousTestCase):
    def start(self, sync_s=FAST_S, nodes=3):
        self.messages, self.sync_s = FirstMessages(), sync_s
        self.world = world = World(1, nodes, disk_s=(0.001, 0.001), observers=[self.messages])
        world.run_until(lambda: world.settled() and world.master() == 1, 20, "the start", 0.05)
        world.run(0.2)
        world.disk_factor.update(dict.fromkeys(world.nodes, sync_s / 0.001))
        self.began_s = world.clock.seconds()

    def announce(self, node_id=1):
        self.world.nodes[node_id].sink.begin("snapshot", {"expected_s": 900}, "job", True)

    def put(self, node_id):
        return self.world.submit(node_id, b"k=%d" % len(self.world.outcomes), Mode.BROADCAST)

    def syncs_until(self, sender, kind):
        sent_s = self.messages.sent_s
        self.world.run_until(lambda: (sender, kind) in sent_s, 5, kind.__name__, 0.001)
        return int((sent_s[sender, kind] - self.began_s) / self.sync_s)

    def outcomes_on_disk(self, node_id):
        return [record.outcome for record in self.world.disks[node_id].absences]

    def test_handoff_waits_only_for_the_standing_entry_and_the_promise(self):
        self.start()
        self.world.nodes[2].store.remember(absence(1))
        self.announce()
        self.assertEqual(self.syncs_until(1, Handoff), 1 + 2)
        self.assertEqual(self.outcomes_on_disk(1), [BEGUN])
        self.syncs_until(2, Start)
        self.assertEqual(list(self.world.disks[2].absences), [absence(1)])

    def test_follower_saves_its_absence_with_the_standing_entry(self):
        for nodes in (2, 3):
            self.start(nodes=nodes)
            self.announce(nodes)
            self.world.run(0.3)
            self.assertEqual(self.outcomes_on_disk(nodes), [BEGUN])

    def test_standing_entry_shares_a_sync_with_the_last_flight_of_the_master(self):
        self.start()
        for _ in range(2):
            last = self.put(1)
            self.world.run(FAST_S / 4)
        self.announce()
        self.assertEqual((self.syncs_until(1, Handoff), last.kind), (2 + 2, "committed"))

    def test_flights_of_the_master_commit_before_handoff_although_the_successor_is_quickest(self):
        self.start(nodes=5)
        self.world.disk_factor.update({1: 1, 2: 1})
        last = self.put(1)
        self.world.run(0.001)
        self.announce()
        self.syncs_until(1, Handoff)
        self.assertEqual(last.kind, "committed")

    def test_successor_stores_its_promise_and_adoption_together(self):
        self.start()
        self.world.nodes[1].driver.move_master(2)
        self.assertEqual((self.syncs_until(1, Handoff), self.syncs_until(2, Start)), (2, 2 + 2))

    def test_successor_whose_disk_hangs_sends_no_start_and_is_replaced(self):
        self.start()
        self.world.disk_factor[2] = 1e6
        self.world.nodes[1].driver.move_master(2).addErrback(lambda failure: None)
        self.syncs_until(1, Handoff)
        waiting = self.put(3)
        self.world.run_until(lambda: waiting.kind == "committed", 2, "the put", 0.05)
        self.assertNotIn((2, Start), self.messages.sent_s)

    def test_writes_resume_six_syncs_after_the_standing_entry(self):
        for sync_s in (FAST_S, SLOW_S):
            self.start(sync_s)
            self.announce()
            self.world.run(sync_s / 2)
            waiting = self.put(2), self.put(3)
            self.world.run(12 * sync_s)
            waited = [(each.kind, int((each.ended_s - self.began_s) / sync_s)) for each in waiting]
            self.assertEqual(waited, [("committed", 1 + 6)] * 2, sync_s)
