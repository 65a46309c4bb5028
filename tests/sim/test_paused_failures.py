"""A pause may be a revert to a VM snapshot, so a transaction that a node has held across one never fails definitely."""

from twisted.trial import unittest

from tests.sim.mutants import MUTANTS
from tests.sim.test_reverts import RevertCase, announce
from tests.simulation.checks.reverts import RepeatedOutcomes
from tests.simulation.world import World
from txvbcast.core.base.effects import ReplyAborted, ReplyOverloaded, SubmissionSlice
from txvbcast.core.base.inputs import Submitted
from txvbcast.core.node_states.liveness import LONG_STOP_S
from txvbcast.errors import Vetoed
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.messages import Mode
from txvbcast.wire.problems import FailureCode


class RevertedNodeTests(RevertCase):
    def resume_image(self, mode, sent_s, pause_s, timeout_s, veto=""):
        """Let a transaction commit, and revert its node to a time when it was pending. Return its second outcome."""

        def submit(world):
            world.submit(3, b"k=once", mode, timeout_s)
            if sent_s:
                world.run(sent_s)

        world = self.start(before_snapshot=submit)
        world.run(0.1)
        self.assertEqual(world.outcomes[0].kind, "committed")
        twin = self.replay()
        world.revert(3, twin.nodes[3], 0.01)
        world.run(pause_s)
        world.refuse = lambda node_id, tx: veto
        world.thaw(3)
        return twin.outcomes[0]

    def assert_unknown(self, outcome):
        self.world.run_until(lambda: outcome.answer is not None, 0.5, "a response")
        self.assertEqual(outcome.kind, "OutcomeUnknown")
        self.assertIn("this node was paused", outcome.answer.reason)

    def test_committed_transaction_whose_vote_times_out_is_unknown(self):
        for mode in Mode.TWO_PHASE, Mode.THREE_PHASE:
            self.assert_unknown(self.resume_image(mode, 0.00005, 2.0, 1.0))

    def test_committed_transaction_that_times_out_in_the_queue_is_unknown(self):
        for mode in Mode:
            self.assert_unknown(self.resume_image(mode, 0.0, 6.0, 1.0))

    def test_committed_transaction_that_is_vetoed_after_the_revert_is_unknown(self):
        outcome = self.resume_image(Mode.TWO_PHASE, 0.0, 0.2, 5.0, veto="the seat is taken")
        self.assert_unknown(outcome)
        self.assertIn("the seat is taken", outcome.answer.reason)


class CheckTests(RevertCase):
    def revert_during_vote(self, clock_stood):
        def propose(world):
            world.submit(3, b"k=once", Mode.TWO_PHASE, 1.0)
            world.run(0.00005)

        world, twin, check = self.start(before_snapshot=propose), self.replay(), RepeatedOutcomes()
        world.observers.add(check)
        check.on_world(world)
        world.run(2.0)
        check.note_image(twin.nodes[3], twin.outcomes)
        world.revert(3, twin.nodes[3], 0.01)
        world.network.part([3], [1, 2])
        world.thaw(3, clock_stood)
        world.run(2.0)
        self.assertEqual(twin.outcomes[0].kind, "Aborted")
        return check

    def test_false_failure_is_excused_only_if_the_clock_stood_still(self):
        self.revert_during_vote(clock_stood=True).on_end()
        self.assertEqual(self.world.checks_skipped["failure after a revert"], 1)
        with MUTANTS["failure_after_pause_is_definite"].patch():
            check = self.revert_during_vote(clock_stood=False)
        self.assertEqual(self.assertRaises(Violation, check.on_end).invariant, 4)


class Tickets(SimObserver):
    """Records the ticket of the latest submission."""

    latest = 0

    def on_step(self, node, event, effects):
        if type(event) is Submitted:
            self.latest = event.ticket


class PausedNodeTests(unittest.SynchronousTestCase):
    def setUp(self):
        self.tickets = Tickets()
        self.world = world = World(1, 3, observers=[self.tickets])
        world.run_until(lambda: world.settled() and world.master() == 1, 20, "the start", 0.05)
        self.pause_s = 0.75 * world.config.heartbeat.timeout_s

    def pause(self, node_id, before_timers=lambda: None):
        self.world.freeze(node_id)
        self.world.run(self.pause_s)
        result = before_timers()
        self.world.thaw(node_id)
        return result

    def wait(self, outcome):
        self.world.run_until(lambda: outcome.answer is not None, 10, "a response", 0.01)
        return outcome.kind

    def isolate(self):
        self.world.network.part([3], [1, 2])
        self.world.run(1.5 * self.world.config.heartbeat.timeout_s)

    def hold_veto(self, node_id):
        """Make a node's manager veto, but only when the returned function is called."""
        recorder = self.world.nodes[node_id].recorder
        recorder.holding, self.world.refuse = True, lambda voter, tx: "no" if voter == node_id else ""
        return recorder.answer

    def test_only_the_transaction_from_before_the_pause_loses_its_definite_failure(self):
        self.isolate()
        before = self.world.submit(3, b"k=before", Mode.TWO_PHASE, 2.0)
        after = self.pause(3, lambda: self.world.submit(3, b"k=after", Mode.TWO_PHASE, 2.0))
        self.assertEqual([self.wait(before), self.wait(after)], ["OutcomeUnknown", "Aborted"])

    def test_pause_that_only_an_adapter_sees_counts(self):
        self.isolate()
        outcome = self.world.submit(3, b"k=1", timeout_s=1.0)
        self.world.nodes[3].sink.paused(1.0, "this machine was suspended")
        self.assertEqual(self.wait(outcome), "OutcomeUnknown")

    def test_refusal_at_shutdown_is_unknown(self):
        self.isolate()
        self.pause_s = LONG_STOP_S + 1  # the node then proposes nothing
        before = self.world.submit(3, b"k=before", timeout_s=30.0)
        after = self.pause(3, lambda: self.world.submit(3, b"k=after"))
        self.world.nodes[3].driver.stop()
        self.assertEqual([self.wait(before), self.wait(after)], ["OutcomeUnknown", "NoQuorum"])

    def test_transaction_still_commits_after_a_pause(self):
        outcome = self.world.submit(3, b"k=1", Mode.TWO_PHASE)
        self.pause(3)
        self.assertEqual(self.wait(outcome), "committed")

    def test_abort_that_waits_for_reports_is_unknown(self):
        world = self.world
        world.refuse = lambda voter, tx: "no" if voter == 3 else ""
        outcome = world.submit(3, b"k=1", Mode.TWO_PHASE, request_id="chosen")
        world.run_until(lambda: world.nodes[3].driver.replica.coordinator.aborts.count, 1, "the veto", 0.00001)
        self.pause(3)
        self.assertEqual(self.wait(outcome), "OutcomeUnknown")
        self.assertIn("this node was paused", outcome.answer.reason)

    def forward_and_pause(self, node_id):
        """Pause a node while the master coordinates a transaction of node 3, and then veto that transaction."""
        announce(self.world)
        veto = self.hold_veto(2)
        outcome = self.world.submit(3, b"k=1", Mode.TWO_PHASE)
        self.world.run(0.01)
        self.pause(node_id)
        self.world.run(0.01)
        veto()
        self.wait(outcome)
        return outcome

    def test_forwarded_transaction_of_a_paused_node_is_unknown(self):
        self.assertEqual(self.forward_and_pause(3).kind, "OutcomeUnknown")

    def test_peer_whose_link_has_outlasted_the_pause_receives_the_veto(self):
        self.assertIsInstance(self.forward_and_pause(1).answer, Vetoed)

    def test_pause_of_a_voter_changes_nothing(self):
        self.assertIsInstance(self.forward_and_pause(2).answer, Vetoed)

    def reply_after_pause(self, make_effect):
        self.isolate()
        outcome = self.world.submit(3, b"k=1")
        self.pause(3)
        self.world.run(0.01)
        effect = make_effect((SubmissionSlice(self.tickets.latest, 0, 1),))
        self.world.nodes[3].driver.submissions.effect_handlers()[type(effect)](effect)
        return outcome.kind

    def test_overload_of_the_member_that_received_the_forward_is_unknown(self):
        self.assertEqual(self.reply_after_pause(lambda slices: ReplyOverloaded(slices, "full")), "OutcomeUnknown")

    def test_settled_request_stays_aborted(self):
        kind = self.reply_after_pause(lambda slices: ReplyAborted(slices, "settled", code=FailureCode.SETTLED))
        self.assertEqual(kind, "Aborted")

    def test_request_whose_session_was_forgotten_is_unknown_and_not_submitted_again(self):
        code = FailureCode.SESSION_FORGOTTEN
        self.assertEqual(
            self.reply_after_pause(lambda slices: ReplyAborted(slices, "old", code=code)), "OutcomeUnknown"
        )
