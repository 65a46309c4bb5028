"""A normal node answers the transactions that it has passed to the master's rival queue from its own log."""

from tests.node.group_commit_case import POLICY, ClusterCase
from txvbcast.config import ProtocolConfig
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.base.notice import Notice
from txvbcast.core.node_states.liveness import TICKS_PER_HEARTBEAT
from txvbcast.core.replica import Replica
from txvbcast.errors import Aborted, Committed, OutcomeUnknown
from txvbcast.wire.messages import Mode
from txvbcast.wire.problems import FailureCode

VOTED = Mode.TWO_PHASE, Mode.THREE_PHASE


class ResultTests(ClusterCase):
    def forwarded(self, **options):
        """Return the outcome of a transaction that node 2 forwards."""
        self.contend()
        before, payload = len(self.forwards), self.send(2, b"a", **options)
        self.world.run(0.02)
        self.databases[3].release()
        self.assertEqual(len(self.forwards), before + 1)
        outcome = self.outcome(payload)
        self.world.run(0.1)
        return outcome

    def test_node_reports_its_own_result_even_if_it_is_empty(self):
        self.start()
        for mode in VOTED:
            for result in b"node 2", b"":
                self.tables[2].result = result
                self.assertEqual(self.forwarded(mode=mode).result, result)

    def test_result_does_not_wait_for_the_masters_database(self):
        for mode in VOTED:
            payload = self.forward_with_held_commit(1, mode=mode)
            self.world.run(0.3)
            self.assertEqual((self.outcomes[payload].result, self.drivers[2].view.pending), (b"node 2", 0))

    def test_node_that_is_behind_the_masters_response_reports_its_own_result(self):
        for result in b"node 2", b"":
            payload = self.forward_with_held_commit(2)
            self.tables[2].result = result
            self.until(lambda: not self.drivers[2].view.pending)
            self.assertIsNone(self.outcomes[payload])
            self.databases[2].release()
            self.assertEqual(self.outcome(payload).result, result)

    def test_result_of_a_partly_refused_flight_has_its_position_in_the_entry(self):
        self.start()
        self.contend()
        payloads = [self.send(2, key) for key in (b"!", b"a", b"b")]
        self.world.run(0.02)
        self.databases[3].release()
        vetoed, *others = map(self.outcome, payloads)
        self.assertIsInstance(vetoed, Aborted)
        self.assertEqual([(each.index, each.result) for each in others], [(0, b"node 2"), (1, b"node 2")])

    def test_resubmission_gets_the_masters_result_only_if_its_node_has_none(self):
        for masters, own, expected in (b"", b"own", b"own"), (b"other", b"own", b"own"), (b"other", b"", b"other"):
            self.start()
            self.tables[1].result, self.tables[2].result = masters, own
            first = self.outcome(self.send(3, b"", request_id="chosen", payload=b"a 7"))
            again = self.forwarded(request_id="chosen", payload=b"a 7")
            self.assertEqual(again, Committed(first.seq, first.index, expected))

    def test_reused_request_id_is_refused_by_the_master(self):
        self.start()
        self.outcome(self.send(3, b"b", request_id="chosen"))
        self.assertEqual(self.forwarded(request_id="chosen").code, FailureCode.ID_REUSED)

    def test_node_that_was_absent_at_the_entry_reports_the_masters_result(self):
        self.start()
        self.contend()
        payload = self.send(2, b"a")
        self.world.run(0.05)
        self.drivers[2].absences.hold(Notice("migrate_out", {}, "test", holdable=False, expected_s=30.0, policy=POLICY))
        self.world.run(0.2)
        self.databases[3].release()
        self.assertEqual(self.outcome(payload).result, b"node 1")

    def test_3pc_waits_until_every_member_has_stored_the_entry(self):
        self.start()
        self.databases[1].held.add("prepare")
        self.send(1, b"z")
        self.world.run(0.02)
        payload = self.send(2, b"a", mode=Mode.THREE_PHASE)
        self.databases[1].release()
        self.world.run_until(lambda: frozenset(b"a") in self.tables[1].reserved.values(), 1, "the vote", 1e-4)
        self.databases[1].held.add("prepare")
        self.world.run(0.05)
        self.world.freeze(3)
        self.databases[1].release()
        self.world.run(0.1)
        self.assertEqual((payload in self.databases[2].rows, self.outcomes[payload]), (True, None))
        self.world.thaw(3)
        self.assertEqual(self.outcome(payload).result, b"node 2")


class PauseTests(ClusterCase):
    def pause_master(self, holdable=True):
        """Freeze the master as soon as the log of node 2 shows its absence and another master."""
        notice = Notice("migrate_out", {}, "test", holdable=holdable, expected_s=30.0, policy=POLICY)
        self.drivers[1].absences.hold(notice)
        view = self.drivers[2].view
        self.world.run_until(lambda: 1 not in view.dispatched_table.normal, 5, "the absence", 1e-4)
        self.absent_s = self.world.clock.seconds()
        self.world.run_until(lambda: view.master > 1, 5, "another master", 1e-4)
        self.world.freeze(1)

    def assert_ends_soon(self, payload):
        self.world.run(self.world.config.heartbeat.timeout_s / 4)
        self.assertIsNotNone(self.outcomes[payload])
        return self.outcomes[payload]

    def test_applied_transaction_is_neither_held_up_nor_submitted_again(self):
        for mode in VOTED:
            self.start()
            self.contend()
            payload = self.send(2, b"a", mode=mode)
            self.world.run(0.05)
            self.databases[3].release()
            self.world.run_until(lambda: frozenset(b"a") in self.tables[3].reserved.values(), 1, "the vote", 1e-4)
            for database in self.databases.values():
                database.held.add("commit")
            self.pause_master()
            dispatched = self.drivers[2].view.dispatched
            self.databases[2].release()
            self.databases[3].release()
            self.assertEqual(self.assert_ends_soon(payload).result, b"node 2")
            self.assertEqual(self.drivers[2].view.dispatched, dispatched)

    def lose_forward(self, key, **options):
        """Let the master be paused without responding to a forward of node 2."""
        self.start()
        self.contend()
        self.patch(self.drivers[1].submissions, "_send", lambda peer, message: None)  # its responses are in transit
        self.tables[1].is_delegating = True
        payload = self.send(2, key, **options)
        self.world.run(0.02)
        self.databases[3].release()
        self.pause_master()
        return payload

    def test_unanswered_forward_is_submitted_again_under_its_label(self):
        for mode in VOTED:
            payload = self.lose_forward(b"a", mode=mode)
            committed = self.assert_ends_soon(payload)
            self.assertEqual(self.entries[committed.seq].flight.labels, self.forwards[0].labels)
            self.assert_reached(2, CoverageProbe.RIVAL_FORWARD_RECALLED)

    def test_veto_of_a_resubmitted_forward_is_no_abort(self):
        for request_id in None, "chosen":
            self.assertIsInstance(self.assert_ends_soon(self.lose_forward(b"!", request_id=request_id)), OutcomeUnknown)

    def hold_refusal(self, age_s):
        """Keep the master's refusal of a forward in transit. Return the payload, and a function that delivers it."""
        self.start()
        self.contend()
        held, send = [], self.drivers[1].submissions._send
        self.patch(self.drivers[1].submissions, "_send", lambda peer, message: held.append(message))
        payload = self.send(2, b"!")
        self.world.run(0.02)
        self.databases[3].release()
        self.world.run(age_s)
        return payload, lambda: [send(2, message) for message in held]

    def test_refusal_that_arrives_within_an_interval_after_the_absence_is_an_abort(self):
        heartbeat = ProtocolConfig(1, ()).heartbeat
        for age_s in 0.02, 2 * heartbeat.interval_s, 2 * heartbeat.timeout_s:
            payload, deliver = self.hold_refusal(age_s)
            self.pause_master()
            self.world.run(0.7 * heartbeat.interval_s)
            deliver()
            self.assertIsInstance(self.assert_ends_soon(payload), Aborted, f"{age_s} s")

    def test_old_forward_is_not_recalled_by_a_handover_whose_absence_is_not_applied_yet(self):
        payload, deliver = self.hold_refusal(2 * ProtocolConfig(1, ()).heartbeat.timeout_s)
        view, dispatch = self.drivers[2].view, Replica._dispatch
        self.patch(Replica, "_dispatch", lambda replica: replica.context.me == 2 or dispatch(replica))
        self.drivers[1].absences.hold(Notice("migrate_out", {}, "test", holdable=False, expected_s=30.0, policy=POLICY))
        self.until(lambda: view.master > 1)
        self.world.run(2 * self.world.config.heartbeat.interval_s)
        self.assertIn(1, view.dispatched_table.normal)
        deliver()
        self.assertIsInstance(self.assert_ends_soon(payload), Aborted)

    def test_forward_is_recalled_an_interval_and_at_most_a_tick_after_the_absence(self):
        heartbeat = ProtocolConfig(1, ()).heartbeat
        for age_s in 0.02, 2 * heartbeat.timeout_s:
            self.hold_refusal(age_s)
            self.pause_master()
            reached = self.drivers[2].replica.context.reached
            self.world.run_until(lambda r=reached: CoverageProbe.RIVAL_FORWARD_RECALLED in r, 1, "the recall", 1e-4)
            intervals = (self.world.clock.seconds() - self.absent_s) / heartbeat.interval_s
            self.assertTrue(0.99 <= intervals <= 1.01 + 1 / TICKS_PER_HEARTBEAT, (age_s, intervals))

    def test_duplicate_without_a_result_is_submitted_again_if_the_master_has_left_meanwhile(self):
        self.start()
        self.tables[2].result = b""
        first = self.outcome(self.send(3, b"", request_id="chosen", payload=b"a 7"))
        self.contend()
        payload = self.send(2, b"", request_id="chosen", payload=b"a 7")
        self.send(2, b"b")
        self.world.run(0.02)
        self.databases[3].release()
        self.world.run_until(lambda: frozenset(b"b") in self.tables[3].reserved.values(), 1, "the vote", 1e-4)
        for database in self.databases.values():
            database.held.add("commit")
        self.pause_master()
        self.databases[2].release()
        self.databases[3].release()
        self.assertEqual(self.assert_ends_soon(payload).seq, first.seq)
        self.assert_reached(2, CoverageProbe.FORWARD_LACKS_OWN_RESULT)
