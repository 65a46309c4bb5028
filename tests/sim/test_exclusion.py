"""Two transactions that exclude each other never both commit, and fencing them costs their clients nothing."""

from itertools import product
from random import Random

import attrs

from tests.sim.seat_sales import SeatsCase
from txvbcast.config import QuorumConfig
from txvbcast.errors import Aborted, Committed


class RivalTests(SeatsCase):
    def test_no_seat_is_sold_twice_when_all_nodes_announce_during_the_votes(self):
        for nodes, quorum in product((2, 3), (QuorumConfig(), QuorumConfig(planned_floor=1))):
            cluster, random = self.start(nodes), Random(nodes)
            for node in self.world.nodes.values():
                node.driver.reconfigure(attrs.evolve(node.driver.config, quorum=quorum))
            for seat in range(10):
                rivals = [self.buy(k, b"%d buyer%d" % (seat, k)) for k in random.sample(range(1, nodes + 1), 2)]
                changes = []
                for k in random.sample(range(1, nodes + 1), nodes):
                    cluster.advance(random.uniform(0.00001, 0.0003))
                    changes.append(self.announce(k))
                results = [self.result(each) for each in rivals]
                self.assertEqual({each.reason for each in results if not isinstance(each, Committed)}, {"taken"})
                for change in changes:
                    change.end("done")
                cluster.recover()

    def evacuate(self):
        changes = []
        for k in sorted(self.world.nodes, reverse=True):
            changes.append(self.announce(k))
            self.cluster.advance(0.5)
        self.assertEqual(self.cluster.master, 1)
        return changes

    def test_vote_of_a_former_stand_in_does_not_count_under_its_successor(self):
        cluster = self.start()
        self.evacuate()
        slow, ann = self.hold_vote(1), self.buy(1, timeout=20)
        self.until(lambda: slow.late)
        cluster.partition(1)
        self.until(lambda: self.replica(2).master in (2, 3))
        slow.answer()
        self.assertIsInstance(self.result(self.buy(self.replica(2).master, b"7 bob")), Committed)
        cluster.heal()
        self.assertIsInstance(self.result(ann), Aborted)
        self.assertEqual(cluster.read(1).sales, ["7 bob"])

    def test_flight_of_a_former_stand_in_is_proposed_again(self):
        cluster = self.start()
        self.evacuate()
        cluster.partition(1)
        ann = self.buy(1, timeout=20)
        self.until(lambda: self.replica(2).master in (2, 3))
        cluster.heal()
        self.assertIsInstance(self.result(ann), Committed)
        self.assertEqual(cluster.read(3).sales, ["7 ann"])

    def test_restarted_stand_in_votes_only_once_the_log_has_its_incarnation(self):
        cluster = self.start(1)
        self.buy(1)
        self.until(lambda: self.replica(1).journal.writing, 0.00001)
        self.world.crash(1, keep=1.0)
        cluster.restart(1)
        self.announce(1)
        self.assertIsInstance(self.result(self.buy(1, b"7 bob")), Aborted)
        self.assertIsInstance(self.result(self.buy(1, b"8 bob")), Committed)
        self.assertEqual(cluster.read(1).sales, ["7 ann", "8 bob"])

    def test_one_node_of_two_commits_alone(self):
        for absent in 1, 2:
            self.start(2).pause(absent, announce=True)
            self.assertIsInstance(self.result(self.buy(3 - absent)), Committed)


class FencingTests(SeatsCase):
    def test_announcement_ends_the_wait_for_a_vote(self):
        for coordinator, absent in (1, 3), (2, 3), (2, 1), (3, 3), (1, 1):
            cluster = self.start()
            slow, ann = self.hold_vote(absent), self.buy(coordinator)
            cluster.advance(0.05)
            self.announce(absent)
            self.assertIsInstance(self.result(ann), Committed)
            self.assertEqual(cluster.read(2).calls, ["prepare", "abort", "prepare", "commit"])
            self.assertEqual(len(slow.late), 1)

    def test_second_prepare_waits_until_the_pending_first_one_is_aborted(self):
        cluster = self.start()
        slow, ann = self.hold_vote(2), self.buy(1)
        self.until(lambda: slow.late)
        cluster.pause(3, announce=True)
        cluster.advance(0.2)
        self.assertEqual(slow.calls, ["prepare"])
        slow.answer()
        self.assertIsInstance(self.result(ann), Committed)
        self.assertEqual(self.sales(), ["7 ann"])
        self.assertEqual(slow.calls, ["prepare", "abort", "prepare", "commit"])

    def test_vote_that_never_ends_only_delays_its_own_transaction(self):
        cluster = self.start()
        slow, ann = self.hold_vote(2), self.buy(1)
        self.until(lambda: slow.late)
        slow.late, slow.reserved = None, {}
        cluster.pause(3, announce=True)
        self.assertIsInstance(self.result(self.buy(2, b"8 bob")), Committed)
        self.assertEqual(ann, [])
        self.assertIsInstance(self.result(ann), Committed)
        self.assertEqual(self.result(self.buy(1)).reason, "taken")

    def test_refusal_does_not_count_while_the_first_vote_is_pending(self):
        cluster = self.start()
        slow, ann = self.hold_vote(2), self.buy(1)
        self.until(lambda: slow.late)
        cluster.pause(3, announce=True)
        cluster.advance(3)
        self.assertEqual((slow.calls[:2], ann), (["prepare", "prepare"], []))
        slow.answer()
        self.assertIsInstance(self.result(ann), Committed)
        self.assertEqual(self.sales(), ["7 ann"])

    def test_fenced_flights_keep_their_order(self):
        cluster = self.start()
        self.hold_vote(3)
        for seat in range(4):
            last = self.buy(2, b"%d ann" % seat)
            cluster.advance(0.01)
        self.announce(3)
        self.result(last)
        self.assertEqual(cluster.read(2).sales, ["0 ann", "1 ann", "2 ann", "3 ann"])
