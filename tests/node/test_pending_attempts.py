"""With group commit, a transaction is a pending attempt wherever it waits, and ends only with its own outcome."""

from tests.node.group_commit_case import ClusterCase
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.errors import Committed, OutcomeUnknown
from txvbcast.wire.messages import Mode
from txvbcast.wire.problems import FailureCode

#: The delay of a slow link. A vote over the other links ends sooner, and the heartbeat timeout is longer.
DELAY_S = 0.1
REQUEST_ID = "order-7"


class PendingAttemptTests(ClusterCase):
    def coordinator(self):
        return self.drivers[2].replica.coordinator

    def send_to_own_queue(self):
        """Return a payload that waits in the rival queue of node 2, whose previous flight lacks a vote."""
        self.start(grouped=(2,))
        self.world.network.slow_s[3, 2] = DELAY_S
        self.send(2, b"z")
        self.until(lambda: self.coordinator().in_progress)
        payload = self.send(2, b"a", request_id=REQUEST_ID)
        self.world.run(DELAY_S / 5)
        self.assertEqual(self.coordinator().queues.count, 1)
        return payload

    def send_towards_master(self, request_id=None):
        """Return a payload that node 2 has forwarded, and that the master has not received yet."""
        self.start(grouped=(1, 2))
        self.contend()
        self.world.network.slow_s[2, 1] = DELAY_S
        payload = self.send(2, b"a", request_id=request_id)
        self.until(lambda: self.forwards)
        self.databases[3].release()
        self.world.run(DELAY_S / 5)
        self.assertEqual((self.coordinator().queue_forwarding.count, self.drivers[1].view.pending), (1, 0))
        return payload

    def assert_vetoed_duplicate_commits(self, node, payload):
        self.tables[3].vetoes_late, outcomes = True, []
        self.drivers[node].submit("table", payload, Mode.TWO_PHASE, 5.0, REQUEST_ID).addBoth(outcomes.append)
        first = self.outcome(payload)
        self.until(lambda: outcomes)
        self.assertIsInstance(first, Committed)
        self.assertIsInstance(outcomes[0], Committed)
        self.assertEqual((outcomes[0].seq, self.tables[3].vetoes_late), (first.seq, False))

    def test_vetoed_duplicate_is_not_aborted_while_the_first_attempt_is_in_a_rival_queue(self):
        self.assert_vetoed_duplicate_commits(1, self.send_to_own_queue())

    def test_vetoed_duplicate_is_not_aborted_while_the_first_attempt_is_being_forwarded(self):
        self.assert_vetoed_duplicate_commits(3, self.send_towards_master(REQUEST_ID))

    def test_forward_commits_after_its_link_is_lost(self):
        payload = self.send_towards_master()
        self.world.network.break_link(1, 2, "reset")
        self.assertIsInstance(self.outcome(payload), Committed)
        self.assert_reached(2, CoverageProbe.RIVAL_FORWARD_RECALLED)

    def test_forward_does_not_take_the_result_of_another_payload_with_its_request_id(self):
        self.start()
        self.contend()
        self.patch(self.drivers[1].submissions, "_send", lambda peer, message: None)  # only node 2's log can answer
        applied, other = (self.send(2, key, 0.5, request_id=REQUEST_ID) for key in (b"a", b"b"))
        self.until(lambda: self.forwards)
        self.databases[3].release()
        self.assertIsInstance(self.outcome(applied), Committed)
        self.assertNotIsInstance(self.outcome(other), Committed)
        self.assertEqual((self.outcomes[other].code, other in self.databases[2].rows), (FailureCode.ID_REUSED, False))

    def test_waiting_transaction_has_a_pending_ticket_and_is_in_doubt_after_a_revert(self):
        for send in self.send_to_own_queue, self.send_towards_master:
            payload, coordinator = send(), self.coordinator()
            tickets = coordinator.pending_tickets()
            self.assertEqual((len(tickets), coordinator.pending_tickets(tickets)), (coordinator.pending, tickets))
            coordinator.on_rolled_back()
            self.assertEqual((coordinator.pending, coordinator.pending_tickets()), (0, frozenset()))
            self.assertIsInstance(self.outcome(payload), OutcomeUnknown)
