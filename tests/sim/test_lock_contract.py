"""What a manager with locks relies on: retries of conflicts, aborts before other calls, and independent broadcasts."""

from tests.sim.seat_sales import SeatsCase
from txvbcast.errors import Aborted, Committed
from txvbcast.interfaces import Refused


class TemporaryRefusalTests(SeatsCase):
    def lock(self, *nodes):
        for node in nodes:
            self.cluster.manager(node).locked.add("7")

    def test_transaction_commits_once_the_lock_is_free(self):
        for mode, request_id in ("2pc", None), ("3pc", "order"):
            cluster = self.start()
            self.lock(3)
            ann, bob = self.buy(2, mode=mode, request_id=request_id), self.buy(2, b"8 bob", mode)
            cluster.advance(1)
            self.assertEqual((ann, [type(each) for each in bob]), ([], [Committed]))
            cluster.manager(3).locked.clear()
            self.assertIsInstance(self.result(ann), Committed)
            self.assertEqual(self.sales(), ["8 bob", "7 ann"])

    def test_refusal_is_reported_near_the_deadline_after_few_retries(self):
        for request_id in None, "order":
            cluster = self.start()
            self.lock(3)
            ann = self.buy(2, request_id=request_id)
            cluster.advance(4.5)
            self.assertEqual(ann, [])
            cluster.advance(0.5)
            self.assertEqual([(type(each), each.reason, each.who) for each in ann], [(Aborted, "locked", (3,))])
            self.assertLess(cluster.manager(3).calls.count("prepare"), 100)

    def test_retries_do_not_shorten_the_deadlines_of_later_transactions(self):
        cluster = self.start()
        self.lock(1, 2, 3)
        waiting = []
        for _ in range(20):
            waiting.append(self.buy(2, timeout=1.0))
            cluster.advance(0.1)
            self.assertFalse(any(waiting[-8:]))

    def test_retry_does_not_meet_the_reservation_of_its_pending_vote(self):
        cluster = self.start()
        self.lock(1)
        slow, ann = self.hold_vote(3), self.buy(2)
        self.until(lambda: slow.late and cluster.manager(1).calls)
        cluster.manager(1).locked.clear()
        cluster.advance(0.5)
        slow.answer()
        self.assertIsInstance(self.result(ann), Committed)

    def test_veto_outranks_a_temporary_refusal(self):
        cluster = self.start()
        self.lock(2)
        slow, ann = self.hold_vote(3), self.buy(2)
        self.buy(2, b"8 bob")
        self.until(lambda: slow.late)
        slow.late.pop(0).callback(Refused("never"))
        slow.answer()
        cluster.advance(0.1)
        self.assertEqual([each.reason for each in ann], ["never"])

    def test_retry_is_forwarded_while_its_node_is_inactive(self):
        cluster = self.start()
        self.lock(3)
        ann = self.buy(3)
        cluster.advance(0.5)
        self.announce(3)
        self.assertIsInstance(self.result(ann), Committed)

    def test_resubmission_is_not_aborted_while_the_first_attempt_waits_for_its_retry(self):
        cluster = self.start()
        self.lock(1, 2, 3)
        first = self.buy(2, request_id="order")
        self.assertNotIsInstance(self.result(self.buy(1, request_id="order", timeout=1.0)), Aborted)
        for node in 1, 2, 3:
            cluster.manager(node).locked.clear()
        self.assertIsInstance(self.result(first), Committed)


class SlowVoteTests(SeatsCase):
    def test_flights_that_wait_for_votes_do_not_hold_up_broadcasts(self):
        for is_forwarded in False, True:
            cluster = self.start()
            for node in self.world.nodes.values():
                node.observed.required_modes.clear()
            if is_forwarded:
                self.announce(2)
            self.hold_vote(3)
            for seat in range(12):
                self.buy(2, b"%d bob" % seat)
                cluster.advance(0.01)
            self.assertIsInstance(self.result(self.buy(2, b"20 ann", "broadcast", timeout=0.5)), Committed)


class AbortFirstTests(SeatsCase):
    def test_lost_withdrawal_is_aborted_before_the_commit_of_a_rival(self):
        cluster = self.start()
        slow, absent = self.hold_vote(2), cluster.manager(3)
        self.buy(1)
        self.until(lambda: absent.reserved and slow.late)
        cluster.partition(3)
        (vote,), slow.late, slow.reserved = slow.late, None, {}
        vote.callback(False)
        cluster.advance(0.05)
        self.result(self.buy(1, b"7 bob"))
        self.assertEqual(self.sales(), ["7 bob"])
        self.assertEqual(absent.calls, ["prepare", "abort", "commit"])
