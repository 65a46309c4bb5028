"""A resubmission is not aborted while an earlier attempt can commit."""

from tests.sim.seat_sales import SeatsCase
from txvbcast.errors import Aborted, Committed, OutcomeUnknown
from txvbcast.wire.messages import AskAttempts


class ResubmissionTests(SeatsCase):
    def attempt(self, node, **options):
        return self.buy(node, request_id="order", **options)

    def test_resubmission_that_meets_its_own_reservation_is_not_aborted(self):
        for mode, expected in ("2pc", Committed), ("3pc", OutcomeUnknown):
            for node in 1, 2, 3:
                cluster = self.start()
                slow, first = self.hold_vote(3), self.attempt(2, mode=mode)
                cluster.advance(0.05)
                second = self.attempt(node, mode=mode)
                cluster.advance(0.2)
                slow.answer()
                self.assertIsInstance(self.result(second), expected)
                self.assertEqual(self.result(self.attempt(node, mode=mode)), self.result(first))
                self.assertEqual(self.sales(), ["7 ann"])

    def test_two_attempts_in_one_flight_get_the_same_result(self):
        self.start()
        first, second = self.attempt(2), self.attempt(2)
        self.assertEqual(self.result(second), self.result(first))

    def test_veto_waits_for_an_attempt_that_only_other_members_hold(self):
        cluster = self.start()
        self.world.network.part([2], [3])
        first = self.attempt(2)
        cluster.advance(0.05)
        cluster.manager(3).vetoes = True
        second = self.attempt(3)
        cluster.advance(0.05)
        cluster.manager(3).vetoes = False
        cluster.heal()
        self.assertEqual(self.result(second), self.result(first))

    def test_isolated_node_does_not_know_the_outcome(self):
        for vetoes in False, True:
            cluster = self.start()
            cluster.partition(3)
            cluster.manager(3).vetoes = vetoes
            first = self.attempt(2)
            self.assertIsInstance(self.result(self.attempt(3, timeout=0.2)), OutcomeUnknown)
            self.assertIsInstance(self.result(first), Committed)

    def test_deposed_stand_in_does_not_abort_what_its_successor_has_committed(self):
        cluster = self.start()
        for k in 3, 2, 1:
            self.announce(k)
            cluster.advance(0.5)
        cluster.pause(1)
        cluster.partition(1)
        self.assertIsInstance(self.result(self.attempt(2)), Committed)
        cluster.manager(1).vetoes = True
        self.world.thaw(1, clock_stood=True)
        self.assertIsInstance(self.result(self.attempt(1)), OutcomeUnknown)

    def fence_attempt_of_paused_node(self):
        cluster = self.start()
        slow, first = self.hold_vote(2), self.attempt(3, timeout=20)
        cluster.advance(0.05)
        cluster.pause(3)
        slow.answer()
        self.until(lambda: not slow.reserved)
        slow.vetoes = True
        self.assertIsInstance(self.result(self.attempt(1)), OutcomeUnknown)
        return first

    def test_fenced_attempt_counts_while_its_coordinator_may_propose_it_again(self):
        first = self.fence_attempt_of_paused_node()
        self.cluster.manager(2).vetoes = False
        self.cluster.resume(3)
        self.assertIsInstance(self.result(first), Committed)

    def test_fenced_attempt_is_forgotten_once_its_coordinator_has_restarted(self):
        self.fence_attempt_of_paused_node()
        self.cluster.crash(3)
        self.cluster.recover()
        self.assertIsInstance(self.result(self.attempt(1)), Aborted)
        self.until(lambda: not self.replica(1).attempts.fenced)

    def test_reservation_of_an_attempt_that_then_fails_is_no_veto(self):
        cluster = self.start()
        self.hold_vote(3)
        self.attempt(2, timeout=0.5)
        cluster.advance(0.05)
        self.assertIsInstance(self.result(self.attempt(1)), OutcomeUnknown)

    def test_resubmission_waits_for_the_vote_on_a_withdrawn_attempt(self):
        cluster = self.start()
        slow = self.hold_vote(3)
        self.result(self.attempt(2, timeout=0.2))
        self.result(self.attempt(2, timeout=0.2))
        last = self.attempt(1)
        cluster.advance(0.2)
        slow.answer()
        self.assertIsInstance(self.result(last), Committed)

    def test_attempt_that_a_later_one_overtakes_in_the_manager_is_not_aborted(self):
        cluster = self.start()
        slow, first = self.hold_vote(3), self.attempt(2)
        self.until(lambda: slow.late)
        self.result(self.attempt(3, timeout=0.2))
        slow.late.pop().callback(False)
        cluster.advance(0.5)
        self.assertIsInstance(self.result(first), OutcomeUnknown)

    def test_applied_request_is_not_aborted_with_the_rest_of_its_flight(self):
        self.start()
        first = self.result(self.attempt(2))
        self.hold_vote(3)
        second, other = self.attempt(2), self.buy(2, b"8 bob")
        self.assertEqual((self.result(second), type(self.result(other))), (first, Aborted))

    def test_resubmission_that_expires_unsent_has_an_unknown_outcome(self):
        cluster = self.start()
        self.hold_vote(3)
        for seat in range(self.replica(2).context.config.limits.flights):
            self.buy(2, b"%d bob" % seat)
            cluster.advance(0.01)
        named, plain = self.attempt(2, timeout=0.2), self.buy(2, timeout=0.2)
        self.assertEqual((type(self.result(named)), type(self.result(plain))), (OutcomeUnknown, Aborted))


class SingleAttemptTests(SeatsCase):
    """A request with only one attempt still gets a definite result."""

    def test_veto_needs_no_query_and_does_not_wait_for_a_slow_vote(self):
        cluster, sent = self.start(), []
        send = self.world.network.send
        self.patch(self.world.network, "send", lambda *args: (sent.append(type(args[-1])), send(*args)))
        cluster.manager(1).vetoes = True
        self.hold_vote(3)
        ann = self.buy(2, request_id="order")
        cluster.advance(0.02)
        self.assertEqual([(type(each), each.who) for each in ann], [(Aborted, (1,))])
        self.assertTrue(sent)
        self.assertNotIn(AskAttempts, sent)

    def test_slow_vote_aborts_at_the_deadline(self):
        self.start()
        self.hold_vote(3)
        error = self.result(self.buy(2, request_id="order"))
        self.assertEqual((type(error), error.who), (Aborted, (3,)))

    def test_veto_is_reported_once_a_silent_member_is_marked_failed(self):
        cluster = self.start()
        cluster.pause(3)
        cluster.manager(1).vetoes = True
        self.assertIsInstance(self.result(self.buy(2, request_id="order")), Aborted)

    def test_veto_is_reported_through_every_node_however_many_are_inactive(self):
        cluster = self.start()
        cluster.manager(1).vetoes = True
        for absent in 3, 2, 1:
            self.announce(absent)
            for node in 3, 2, 1:
                self.assertIsInstance(self.result(self.buy(node, request_id=f"{absent}.{node}")), Aborted)

    def test_veto_of_a_fenced_and_forwarded_transaction_is_reported(self):
        cluster = self.start()
        self.hold_vote(3)
        ann = self.buy(3, request_id="order")
        cluster.advance(0.05)
        cluster.manager(2).vetoes = True
        self.announce(3)
        self.assertIsInstance(self.result(ann), Aborted)

    def test_aborted_request_can_be_submitted_again(self):
        cluster = self.start()
        cluster.manager(1).vetoes = True
        self.assertIsInstance(self.result(self.buy(2, request_id="order")), Aborted)
        cluster.manager(1).vetoes = False
        self.assertIsInstance(self.result(self.buy(2, request_id="order")), Committed)
