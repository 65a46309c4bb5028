"""A resubmission is not aborted while an earlier attempt can commit."""

from tests.sim.seat_sales import SeatsCase
from txvbcast.core.transactions import pending_aborts
from txvbcast.core.transactions.pending_aborts import WAITING_FOR_ATTEMPTS_MAX
from txvbcast.errors import Aborted, Committed, OutcomeUnknown, Vetoed
from txvbcast.wire.messages import AskAttempts, Forward, Withdraw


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

    def test_reservation_of_an_attempt_in_the_same_flight_is_no_veto(self):
        self.start().manager(3).vetoes = True
        self.attempt(2)
        self.assertIsInstance(self.result(self.attempt(2)), OutcomeUnknown)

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
        self.until(lambda: not self.replica(1).attempts.ended)

    def await_retry(self, *others):
        """Let node 3's attempt wait for its retry, after a flight that also has the ``others``."""
        locker, coordinator = self.start().manager(2), self.replica(3).coordinator
        locker.locked = {"7"}
        first = self.attempt(3, timeout=20)
        for payload in others:
            self.buy(3, payload, timeout=20)
        self.until(lambda: coordinator.queues.postponed, 0.00001)
        for each in coordinator.queues.postponed.values():
            each.until_s += 0.1
        self.cluster.advance(0.05)
        locker.locked, locker.vetoes = set(), True
        return first

    def test_attempt_that_waits_for_its_retry_is_reported(self):
        first, second = self.await_retry(), self.attempt(1)
        self.cluster.advance(0.02)
        self.cluster.manager(2).vetoes = False
        self.assertEqual(self.result(second), self.result(first))
        self.assertIsInstance(first[0], Committed)

    def check_retry_of_paused_node(self, *others):
        first = self.await_retry(*others)
        self.cluster.pause(3)
        self.assertIsInstance(self.result(self.attempt(1)), OutcomeUnknown)
        self.cluster.manager(2).vetoes = False
        self.cluster.resume(3)
        self.assertIsInstance(self.result(first), Committed)
        self.until(lambda: not self.replica(1).attempts.ended)

    def test_withdrawn_attempt_counts_while_its_paused_coordinator_may_retry_it(self):
        self.check_retry_of_paused_node()

    def test_attempt_counts_after_the_rest_of_its_flight_has_committed(self):
        self.check_retry_of_paused_node(b"8 bob")

    def test_attempt_counts_after_a_member_has_missed_its_withdrawal_and_asked_for_it(self):
        self.start()
        self.hold_vote(2)
        self.attempt(3, timeout=20)
        self.until(lambda: self.cluster.manager(1).reserved)
        participant = self.replica(1).participant
        [fid] = participant.voted_ids.values()
        participant.on_withdraw(Withdraw(fid, self.replica(3).journal.dispatched))
        self.assertEqual(list(participant.attempts.ended), [fid])

    def test_final_veto_in_a_flight_that_commits_leaves_no_doubt_if_its_coordinator_is_then_paused(self):
        cluster = self.start()
        self.result(self.buy(1, b"7 bob"))
        first, other = self.attempt(3), self.buy(3, b"8 bob")
        self.assertEqual((type(self.result(first)), type(self.result(other))), (Vetoed, Committed))
        cluster.pause(3)
        self.assertIsInstance(self.result(self.attempt(1)), Aborted)

    def test_attempt_counts_while_its_coordinator_has_not_learned_of_the_fence(self):
        cluster = self.start()
        self.world.network.part([1], [3])
        first = self.attempt(3, timeout=20)
        self.until(lambda: self.replica(2).attempts.ended)
        cluster.advance(2)
        cluster.manager(2).vetoes = True
        self.assertIsInstance(self.result(self.attempt(1, timeout=2)), OutcomeUnknown)
        cluster.manager(2).vetoes = False
        cluster.heal()
        self.assertIsInstance(self.result(first), Committed)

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

    def test_attempt_that_moves_to_a_member_after_its_report_is_found(self):
        cluster = self.start()
        slow = self.hold_vote(2)
        self.attempt(3, timeout=20)
        cluster.advance(0.05)
        self.announce(3)
        self.until(lambda: 3 not in self.replica(1).journal.dispatched_table.normal, 0.00001)
        cluster.pause(3)
        second = self.vetoed_attempt(2, slow)
        self.hold_vote(2)
        cluster.resume(3)
        self.until(lambda: slow.late)
        cluster.crash(3)
        cluster.restart(3)
        cluster.advance(1)
        slow.answer()
        self.assertIsInstance(self.result(second), Committed)

    def vetoed_attempt(self, node, slow):
        self.cluster.advance(0.01)
        slow.answer()
        slow.vetoes, results = True, self.attempt(node, timeout=20)
        self.cluster.advance(0.02)
        slow.vetoes = False
        return results

    def test_attempt_whose_forward_the_coordinator_refuses_is_found(self):
        cluster = self.start()
        slow, first = self.hold_vote(2), self.attempt(3, timeout=20)
        cluster.advance(0.05)
        send, forwards = self.world.network.send, []

        def delay_first_forward(sender, to, message):
            if isinstance(message, Forward) and not forwards:
                forwards.append(message)
                self.world.network.clog(1, 3, self.world.clock.seconds() + 0.2)
            send(sender, to, message)

        self.patch(self.world.network, "send", delay_first_forward)
        self.announce(3)
        self.until(lambda: forwards)
        second = self.vetoed_attempt(1, slow)
        self.announce(1)
        self.assertEqual(self.result(second), self.result(first))

    def test_outcome_is_unknown_at_once_if_too_many_aborts_wait_for_an_attempt(self):
        cluster = self.start()
        self.hold_vote(3)
        waiting = []
        for _ in range(WAITING_FOR_ATTEMPTS_MAX + 2):
            waiting.append(self.attempt(2))
            cluster.advance(0.01)
        self.assertEqual([type(each[0]) for each in waiting if each], [OutcomeUnknown])

    def test_outcome_is_unknown_at_once_if_too_many_aborts_wait_for_a_report(self):
        self.patch(pending_aborts, "INQUIRIES_MAX", 2)
        cluster = self.start()
        cluster.pause(3)
        cluster.manager(2).vetoes, waiting = True, []
        for number in range(3):
            waiting.append(self.buy(2, request_id=f"order-{number}"))
            cluster.advance(0.01)
        self.assertEqual([type(self.result(each)) for each in waiting], [Vetoed, Vetoed, OutcomeUnknown])

    def test_refusal_for_an_unanswered_vote_does_not_affect_the_rest_of_the_flight(self):
        self.start()
        slow = self.hold_vote(3)
        self.result(self.attempt(2))
        slow.late = None
        second, other = self.attempt(2), self.buy(2, b"8 bob")
        self.assertEqual((type(self.result(other)), second), (Committed, []))
        self.assertIn("timed out", self.result(second).reason)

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
        self.assertEqual([(type(each), each.who) for each in ann], [(Vetoed, (1,))])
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

    def test_first_attempt_commits_although_sessions_are_forgotten_while_it_waits(self):
        for is_forwarded in False, True:
            cluster = self.start()
            for node in self.world.nodes.values():
                node.observed.required_modes.clear()
            if is_forwarded:
                self.announce(3)
                cluster.advance(0.1)
            slow, ann = self.hold_vote(2), self.buy(3, request_id="order#1")
            self.until(lambda slow=slow: slow.late)
            for batch in range(3):
                others = [self.buy(1, b"0", "broadcast", request_id=f"{batch}.{each}") for each in range(7000)]
                self.result(others[-1])
            slow.answer()
            self.assertIsInstance(self.result(ann), Committed)
            self.assertEqual(slow.calls.count("prepare"), 2)

    def test_aborted_request_can_be_submitted_again(self):
        cluster = self.start()
        cluster.manager(1).vetoes = True
        self.assertIsInstance(self.result(self.buy(2, request_id="order")), Aborted)
        cluster.manager(1).vetoes = False
        self.assertIsInstance(self.result(self.buy(2, request_id="order")), Committed)
