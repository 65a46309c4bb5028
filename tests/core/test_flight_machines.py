"""Tests of the effects of each input to a flight's coordinator and participant state machines."""

from typing import Any

from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import context, effects, entry, examples, flight, journal, only, standing, to_self
from tests.properties import given
from tests.simulation.reports.state_tables import STATE_TABLES, Decision
from txvbcast.config import LimitsConfig
from txvbcast.core.base.context import TURN
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.base.effects import (
    ForgetResults,
    Prepare,
    Release,
    ReplyAborted,
    ReplyCommitted,
    ReplyUnknown,
    Send,
    SetTimer,
    SubmissionSlice,
)
from txvbcast.core.base.inputs import Submitted
from txvbcast.core.disks.disk_identity import DiskRegistry
from txvbcast.core.terms.mastership import Mastership
from txvbcast.core.transactions.attempts import KnownAttempts
from txvbcast.core.transactions.coordinator import Coordinator
from txvbcast.core.transactions.flight_machines import CoordinatedFlight, CoordinatorCore, HeldFlight
from txvbcast.core.transactions.participant import Participant
from txvbcast.core.transactions.queued_submission import ITEM_OVERHEAD_BYTES, LABEL_OVERHEAD_BYTES
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.labels import Request, requests
from txvbcast.wire.messages import Decide, Flight, Label, Mode, Propose, Refusal, Standing, Vote, Withdraw

BROADCAST, TWO_PHASE, THREE_PHASE = Mode.BROADCAST, Mode.TWO_PHASE, Mode.THREE_PHASE
VOTED = (TWO_PHASE, THREE_PHASE)
ALL = frozenset({1, 2, 3})


#: The test flight's slices: two transactions from the middle of one submission, and all of another.
ALL_SLICES = (SubmissionSlice(101, 5, 2), SubmissionSlice(102, 0, 1))


def place(number: int) -> SubmissionSlice:
    """Return the slice for the single transaction at offset ``number`` of the flight."""
    return SubmissionSlice(101, 5 + number, 1) if number < 2 else ALL_SLICES[1]


class CoordinatorCase(unittest.TestCase):
    """Node 1 coordinates a flight for the clients of submissions 101 and 102; node 2 is master."""

    def make(self, mode: Mode, items: int = 3) -> None:
        """Create a flight without proposing it."""
        self.context = context()
        self.flight = flight(7, items=tuple(b"item %d" % place for place in range(items)), mode=mode)
        self.core = CoordinatorCore(
            self.context,
            self.flight,
            unanswered=[(0, SubmissionSlice(101, 5, items - 1)), (items - 1, SubmissionSlice(102, 0, 1))],
            timeout_s=5.0,
            deadline_s=10.0,
            proposed_s=0.0,
            master=2,
        )

    def send(self, waited: frozenset[int] = frozenset()) -> None:
        """Propose the flight, requiring the votes of ``waited``."""
        self.machine = CoordinatedFlight.propose(self.core, waited).machine

    def propose(self, mode: Mode, waited: frozenset[int] = ALL, items: int = 3) -> None:
        """Create and propose a flight, and discard the effects."""
        self.make(mode, items)
        self.send(waited if mode.voted else frozenset())
        self.led_to()

    def decide(self, mode: Mode = TWO_PHASE) -> None:
        """Create a flight that is decided with all transactions accepted."""
        self.propose(mode, frozenset({3}))
        if mode.voted:
            self.vote(3)
        self.led_to()
        self.assert_phase("decided")

    def led_to(self) -> list[Any]:
        """Return the effects since the last call, followed by the node's messages to itself."""
        return [*effects(self.context), *to_self(self.context)]

    def vote(self, peer: int, *refused: int) -> None:
        """Cast the vote of ``peer``, rejecting the transactions at the given offsets."""
        self.machine.voted(peer, tuple(Refusal(place, f"no {place} at {peer}") for place in refused))

    def assert_phase(self, phase: str) -> None:
        self.assertEqual((self.core.phase.value, self.core.done), (phase, phase == "done"))

    def assert_silent(self, phase: str) -> None:
        """Assert that there were no effects and that the flight is in ``phase``."""
        self.assertEqual(self.led_to(), [])
        self.assert_phase(phase)


class ProposalTests(CoordinatorCase):
    def test_broadcast_is_sent_to_all_and_decided_at_once(self) -> None:
        self.make(BROADCAST)
        self.send()
        propose = Propose(self.flight)
        self.assertEqual(self.led_to(), [Send(2, propose), Send(3, propose), propose])
        self.assert_phase("decided")

    def test_masters_own_broadcast_is_sent_only_to_itself(self) -> None:
        self.make(BROADCAST)
        self.core.master = 1
        self.send()
        self.assertEqual(self.led_to(), [Propose(self.flight)])
        self.assert_phase("decided")

    def test_masters_own_voted_flight_is_sent_to_all(self) -> None:
        for mode in VOTED:
            self.make(mode)
            self.core.master = 1
            self.send(ALL)
            propose = Propose(self.flight)
            self.assertEqual(self.led_to(), [Send(2, propose), Send(3, propose), propose])

    def test_voted_flight_is_sent_to_all_but_waits_only_for_the_given_members(self) -> None:
        for mode in VOTED:
            self.make(mode)
            self.send(frozenset({1, 3}))
            propose = Propose(self.flight)
            self.assertEqual(self.led_to(), [Send(2, propose), Send(3, propose), propose])
            self.assert_phase("voting")
            self.assertEqual(self.core.waiting, {1, 3})

    def test_voted_flight_with_no_required_votes_is_decided_at_once(self) -> None:
        self.make(TWO_PHASE)
        self.send()
        propose = Propose(self.flight)
        sent = [Send(2, propose), Send(3, propose), Send(2, Decide(self.flight.id))]
        self.assertEqual(self.led_to(), [*sent, propose])
        self.assert_phase("decided")


class VotingTests(CoordinatorCase):
    def test_last_required_vote_decides_the_flight(self) -> None:
        for mode in VOTED:
            self.propose(mode)
            self.vote(3)
            self.vote(1)
            self.assert_silent("voting")
            self.vote(2)
            self.assertEqual(self.led_to(), [Send(2, Decide(self.flight.id))])
            self.assert_phase("decided")

    def test_timely_rejection_counts_even_if_the_vote_was_not_required(self) -> None:
        """Found by simulation: the rejection of a member that had just returned was ignored."""
        self.propose(TWO_PHASE, frozenset({1, 3}))
        self.vote(3)
        self.vote(2, 0)
        self.vote(2)
        self.assert_silent("voting")
        self.vote(1)
        self.assertEqual(
            self.led_to(), [ReplyAborted((place(0),), "no 0 at 2", (2,)), Send(2, Decide(self.flight.id, (1, 2)))]
        )

    def test_rejected_transactions_are_aborted_and_the_rest_decided_after_the_last_vote(self) -> None:
        self.propose(TWO_PHASE)
        self.vote(3, 1)
        self.vote(2, 1)
        self.assert_silent("voting")
        self.vote(1)
        refused = ReplyAborted((place(1),), "no 1 at 3", (3,))
        self.assertEqual(self.led_to(), [refused, Send(2, Decide(self.flight.id, (0, 2)))])
        self.assert_phase("decided")
        self.assertEqual(self.core.unanswered, [(0, place(0)), (2, place(2))])

    def test_flight_is_withdrawn_as_soon_as_all_transactions_are_rejected(self) -> None:
        self.propose(TWO_PHASE)
        self.vote(3, 2, 0)
        self.vote(2, 1)
        withdraw = Withdraw(self.flight.id, 0)
        self.assertEqual(
            self.led_to(),
            [
                ReplyAborted((place(0),), "no 0 at 3", (3,)),
                ReplyAborted((place(1),), "no 1 at 2", (2,)),
                ReplyAborted((place(2),), "no 2 at 3", (3,)),
                Send(2, withdraw),
                Send(3, withdraw),
                withdraw,
            ],
        )
        self.assert_phase("done")

    def test_rejection_of_an_offset_out_of_range_is_ignored(self) -> None:
        self.propose(TWO_PHASE, frozenset({3}))
        self.vote(3, 3, 99)
        self.assertEqual(self.led_to(), [Send(2, Decide(self.flight.id))])

    def test_excused_member_is_not_waited_for_but_its_rejections_stand(self) -> None:
        self.propose(TWO_PHASE)
        self.vote(3, 0)
        self.machine.excused(3)
        self.machine.excused(1)
        self.machine.excused(1)
        self.assert_silent("voting")
        self.machine.excused(2)
        self.assertEqual(
            self.led_to(), [ReplyAborted((place(0),), "no 0 at 3", (3,)), Send(2, Decide(self.flight.id, (1, 2)))]
        )
        self.assert_phase("decided")

    def test_excused_member_can_still_reject(self) -> None:
        self.propose(TWO_PHASE)
        self.machine.excused(3)
        self.vote(3, 0, 1)
        self.assert_silent("voting")
        self.assertEqual(sorted(self.core.refusals), [0, 1])

    def test_timeout_aborts_the_flight_and_names_the_missing_voters(self) -> None:
        self.propose(TWO_PHASE)
        self.vote(1, 0)
        self.machine.expired("no answer in time")
        withdraw = Withdraw(self.flight.id, 0)
        self.assertEqual(
            self.led_to(),
            [
                ReplyAborted(ALL_SLICES, "no answer in time", (2, 3)),
                Send(2, withdraw),
                Send(3, withdraw),
                withdraw,
            ],
        )
        self.assert_phase("done")

    def test_resend_during_voting_sends_only_the_proposal(self) -> None:
        self.propose(TWO_PHASE)
        self.machine.sent_again(2)
        self.machine.sent_again(3)
        self.assertEqual(self.led_to(), [Send(2, Propose(self.flight)), Send(3, Propose(self.flight))])
        self.assert_phase("voting")

    def test_fencing_aborts_rejected_transactions_and_returns_the_rest(self) -> None:
        self.propose(TWO_PHASE)
        self.vote(3, 2)
        self.machine.fenced()
        self.assertEqual(self.led_to(), [ReplyAborted((place(2),), "no 2 at 3", (3,))])
        self.assert_phase("done")
        self.assertEqual((self.core.returned, self.core.unanswered), (True, [(0, ALL_SLICES[0])]))

    def test_full_replication_is_ignored_during_voting(self) -> None:
        self.propose(THREE_PHASE)
        self.machine.everywhere()
        self.assert_silent("voting")


class DecidedTests(CoordinatorCase):
    def test_decision_without_a_master_goes_to_the_next_master_with_the_proposal(self) -> None:
        self.propose(TWO_PHASE, frozenset({3}))
        self.core.master = 0
        self.vote(3, 1)
        self.assertEqual(self.led_to(), [ReplyAborted((place(1),), "no 1 at 3", (3,))])
        self.core.master = 3
        self.machine.sent_again(3)
        self.assertEqual(self.led_to(), [Send(3, Propose(self.flight)), Send(3, Decide(self.flight.id, (0, 2)))])

    def test_resend_to_a_follower_or_of_a_broadcast_has_no_decision(self) -> None:
        self.decide()
        self.machine.sent_again(3)
        self.assertEqual(self.led_to(), [Send(3, Propose(self.flight))])
        self.decide(BROADCAST)
        self.machine.sent_again(2)
        self.assertEqual(self.led_to(), [Send(2, Propose(self.flight))])

    def test_former_masters_own_broadcast_is_proposed_to_all(self) -> None:
        self.make(BROADCAST)
        self.core.master = 1
        self.send()
        self.led_to()
        propose = Propose(self.flight)
        self.machine.sent_again(1)
        self.assertEqual(self.led_to(), [propose])
        self.core.master = 3
        self.machine.sent_again(3)
        self.assertEqual(self.led_to(), [Send(2, propose), Send(3, propose), propose])
        self.machine.sent_again(3)
        self.assertEqual(self.led_to(), [Send(3, propose)])

    def test_masters_own_decision_stays_on_the_node(self) -> None:
        self.propose(TWO_PHASE, frozenset({3}))
        self.core.master = 1
        self.vote(3)
        self.assertEqual(self.led_to(), [Decide(self.flight.id)])

    def test_late_votes_and_excuses_are_ignored(self) -> None:
        for mode in (BROADCAST, *VOTED):
            self.decide(mode)
            self.vote(2, 0, 1, 2)
            self.machine.excused(2)
            self.machine.everywhere()
            self.assert_silent("decided")

    def test_timeout_reports_an_unknown_outcome_once(self) -> None:
        self.decide()
        self.machine.expired("no answer in time")
        self.assertEqual(self.led_to(), [ReplyUnknown(ALL_SLICES, "no answer in time")])
        self.machine.expired("no answer in time")
        self.assert_silent("decided")
        self.machine.dispatched(12)
        self.assertEqual(self.led_to(), [ForgetResults(self.flight.id)])

    def test_fencing_returns_only_transactions_without_a_result(self) -> None:
        self.decide()
        self.machine.fenced()
        self.assert_silent("done")
        self.assertEqual((self.core.returned, self.core.take_slices()), (True, ALL_SLICES))
        self.decide()
        self.machine.expired("no answer in time")
        self.machine.fenced()
        self.assertEqual((self.core.returned, self.core.unanswered), (True, []))

    def test_applying_reports_success_at_once_except_in_3pc(self) -> None:
        for mode in (BROADCAST, TWO_PHASE):
            self.decide(mode)
            self.machine.dispatched(12)
            self.assertEqual(self.led_to(), [ReplyCommitted(ALL_SLICES, (0, 2), self.flight.id, 12)])
            self.assert_phase("done")
            self.assertFalse(self.core.returned)

    def test_partly_accepted_flight_reports_offsets_in_the_entry(self) -> None:
        self.propose(TWO_PHASE, frozenset({3}))
        self.vote(3, 0)
        self.led_to()
        self.machine.dispatched(12)
        self.assertEqual(self.led_to(), [ReplyCommitted((place(1), place(2)), (0, 1), self.flight.id, 12)])

    def test_rejection_inside_a_slice_splits_its_result(self) -> None:
        self.propose(TWO_PHASE, frozenset({3}), items=5)
        self.vote(3, 1)
        self.led_to()
        self.machine.dispatched(12)
        rest = (SubmissionSlice(101, 5, 1), SubmissionSlice(101, 7, 2), SubmissionSlice(102, 0, 1))
        self.assertEqual(self.led_to(), [ReplyCommitted(rest, (0, 1, 3), self.flight.id, 12)])


class ThirdPhaseTests(CoordinatorCase):
    def setUp(self) -> None:
        self.decide(THREE_PHASE)
        self.machine.dispatched_here(12)
        self.assert_silent("applied")
        self.assertEqual(self.core.seq, 12)

    def test_full_replication_reports_success(self) -> None:
        self.machine.everywhere()
        self.assertEqual(self.led_to(), [ReplyCommitted(ALL_SLICES, (0, 2), self.flight.id, 12)])
        self.assert_phase("done")

    def test_late_votes_excuses_and_resends_are_ignored(self) -> None:
        self.vote(2, 0)
        self.machine.excused(2)
        self.machine.sent_again(2)
        self.assert_silent("applied")

    def test_timeout_reports_an_unknown_outcome_once(self) -> None:
        self.machine.expired("no answer in time")
        self.assertEqual(self.led_to(), [ReplyUnknown(ALL_SLICES, "no answer in time")])
        self.machine.expired("no answer in time")
        self.assert_silent("applied")
        self.machine.everywhere()
        self.assertEqual(self.led_to(), [ForgetResults(self.flight.id)])
        self.assert_phase("done")


def chart_of(name: str) -> dict[tuple[str, str], Decision]:
    """Return the named machine's decision for each (state, input) pair."""
    (table,) = (table for table in STATE_TABLES if table.name == name)
    return {(cell.state, cell.input): cell.decision for cell in table.cells}


votes = st.tuples(st.just("voted"), st.integers(1, 4), st.sets(st.integers(0, 3)))
others = st.tuples(
    st.sampled_from(["excused", "expired", "sent_again", "dispatched", "dispatched_here", "everywhere", "fenced"]),
    st.integers(1, 4),
    st.just(set[int]()),
)


class CoordinatorPropertyTests(CoordinatorCase):
    table = chart_of("CoordinatorMachine")

    @examples(300)
    @given(st.sampled_from(list(Mode)), st.lists(st.one_of(votes, others), max_size=10))
    def test_each_transaction_gets_one_result_and_the_decision_never_changes(
        self, mode: Mode, steps: list[tuple[str, int, set[int]]]
    ) -> None:
        self.propose(mode)
        everything: list[Any] = []
        for name, number, offsets in steps:
            if self.table[self.core.phase.value, name] is Decision.FORBIDDEN:
                continue
            before = self.core.phase.value
            if name == "voted":
                self.vote(number, *sorted(offsets))
            else:
                arguments = {"expired": ("late",), "everywhere": (), "fenced": ()}.get(name, (number,))
                getattr(self.machine, name)(*arguments)
            led_to = self.led_to()
            if name == "expired" and before != "voting":
                self.assertEqual(only(ReplyAborted, led_to), [], "it may be in the log")
            everything += led_to
        self.assert_answers(everything)

    def assert_answers(self, everything: list[Any]) -> None:
        """Assert that ``everything`` answers each transaction at most once and contains one decision at most."""
        answers: list[Any] = [
            *only(ReplyCommitted, everything),
            *only(ReplyAborted, everything),
            *only(ReplyUnknown, everything),
        ]
        tx_slices = [tx_slice for answer in answers for tx_slice in answer.tx_slices]
        answered = [
            (tx_slice.ticket, tx_slice.offset + more) for tx_slice in tx_slices for more in range(tx_slice.count)
        ]
        self.assertEqual(len(answered), len(set(answered)))
        if self.core.done and not self.core.returned:
            self.assertEqual(sorted(answered), [(101, 5), (101, 6), (102, 0)])
        decisions = only(Decide, [*everything, *(each.message for each in only(Send, everything))])
        self.assertLessEqual(len({each.accepted for each in decisions}), 1, "one decision, however often it is sent")
        for each in decisions:
            self.assertEqual(each.accepted, self.core.accepted)


class ParticipantTests(unittest.TestCase):
    """Node 1 holds a proposal of node 3."""

    table = chart_of("ParticipantMachine")

    def setUp(self) -> None:
        self.context = context()
        self.context.now_s = 20.0
        self.held = HeldFlight.make(self.context, flight(4, origin=3, mode=TWO_PHASE))
        self.machine = self.held.machine
        self.name = self.held.id

    def reach(self, phase: str) -> None:
        """Create a new flight in ``phase``, and discard the effects."""
        self.setUp()
        if phase != "held":
            self.machine.asked()
        if phase == "voted":
            self.machine.prepared((Refusal(0, "no"),))
        effects(self.context)
        self.assertEqual(self.held.core.phase.value, phase)

    def test_proposal_is_prepared_and_the_vote_goes_to_the_coordinator(self) -> None:
        self.machine.asked()
        self.assertEqual(effects(self.context), [Prepare(self.held.core.flight)])
        self.assertEqual((self.held.core.phase.value, self.held.core.since_s), ("preparing", 20.0))
        refused = (Refusal(0, "no stock"),)
        self.machine.prepared(refused)
        self.assertEqual(effects(self.context), [Send(3, Vote(self.name, refused))])
        self.assertEqual(self.held.core.phase.value, "voted")

    def test_duplicate_proposal_repeats_the_vote_but_not_the_prepare(self) -> None:
        self.reach("preparing")
        self.machine.asked()
        self.assertEqual(effects(self.context), [])
        self.reach("voted")
        self.machine.asked()
        self.assertEqual(effects(self.context), [Send(3, Vote(self.name, (Refusal(0, "no"),)))])

    def test_coordinator_sends_its_own_vote_to_itself(self) -> None:
        self.held = HeldFlight.make(self.context, flight(4, origin=1, mode=TWO_PHASE))
        self.held.machine.asked()
        self.held.machine.prepared(())
        self.assertEqual(effects(self.context), [Prepare(self.held.core.flight)])
        self.assertEqual(to_self(self.context), [Vote(self.held.id)])

    def test_applying_ends_the_flight_without_effects(self) -> None:
        for phase in ("held", "preparing", "voted"):
            self.reach(phase)
            self.machine.dispatched()
            self.assertEqual((effects(self.context), self.held.core.phase.value), ([], "over"))
            self.assertEqual(CoverageProbe.APPLIED_WHILE_PREPARING in self.context.reached, phase == "preparing")

    def test_release_reaches_the_managers_only_if_they_were_asked(self) -> None:
        for phase, expected in (
            ("held", []),
            ("preparing", [Release(self.name, "withdrawn")]),
            ("voted", [Release(self.name, "withdrawn")]),
        ):
            self.reach(phase)
            self.machine.released("withdrawn")
            self.assertEqual((effects(self.context), self.held.core.phase.value), (expected, "over"))

    def test_vote_after_the_release_is_not_sent(self) -> None:
        self.reach("preparing")
        self.machine.released("withdrawn")
        effects(self.context)
        self.machine.prepared(())
        self.assertEqual((effects(self.context), self.held.core.phase.value), ([], "over"))

    @examples()
    @given(st.lists(st.sampled_from(["asked", "prepared", "dispatched", "released"]), max_size=8))
    def test_flight_is_prepared_at_most_once_and_released_only_if_prepared(self, names: list[str]) -> None:
        self.setUp()
        for name in names:
            if self.table[self.held.core.phase.value, name] is not Decision.FORBIDDEN:
                getattr(self.machine, name)(*{"prepared": ((),), "released": ("withdrawn",)}.get(name, ()))
        done = effects(self.context)
        self.assertLessEqual(len(only(Prepare, done)), 1)
        self.assertLessEqual(len(only(Release, done)), len(only(Prepare, done)))


class WithdrawTests(unittest.SynchronousTestCase):
    def test_withdraw_beyond_the_applied_log_does_not_release(self) -> None:
        """Found by simulation: a lagging participant released a flight that it had to apply a moment later."""
        shared = context(2)
        log = journal(shared)
        attempts = KnownAttempts(shared, log, Coordinator(shared, log))
        connection = Participant(shared, log, Mastership.make(shared, log, DiskRegistry(shared, log)), attempts)
        proposed = flight(1, mode=Mode.TWO_PHASE)
        connection.on_propose(proposed, voting=True)
        connection.on_prepared(proposed.id, ())
        effects(shared)
        connection.on_withdraw(Withdraw(proposed.id, 1))
        self.assertEqual(effects(shared), [])
        connection.on_withdraw(Withdraw(proposed.id, 0))
        self.assertEqual([type(effect) for effect in effects(shared)], [Release])


class CoordinatorQueueTests(unittest.SynchronousTestCase):
    def test_queued_transactions_are_sent_in_the_turn_in_which_a_master_appears(self) -> None:
        shared = context(2)
        connection = Coordinator(shared, journal(shared))
        connection.submit(Submitted(1, BROADCAST, (b"x",), 5.0))
        shared.turn_armed = False
        connection.dispatch()
        effects(shared)
        connection.on_master(1)
        self.assertEqual(effects(shared), [SetTimer(TURN, 0.0)])

    def proposals(self, connection: Coordinator) -> list[Flight]:
        """Return the flights that this node has proposed to node 1 since the last call."""
        sent = [each.message for each in only(Send, effects(connection.context)) if each.to == 1]
        return [message.flight for message in sent if isinstance(message, Propose)]

    def test_request_ids_survive_splitting_and_reproposing(self) -> None:
        flight_bytes = 3 * (10 + ITEM_OVERHEAD_BYTES) + 2 * (LABEL_OVERHEAD_BYTES + 3)
        shared = context(2, limits=LimitsConfig(flight_bytes=flight_bytes))
        connection = Coordinator(shared, journal(shared))
        connection.on_master(1)
        items = tuple(b"%010d" % number for number in range(5))
        connection.submit(Submitted(1, TWO_PHASE, items[:1], 5.0, (Label(1, "kv", "x"),)))
        connection.submit(Submitted(2, TWO_PHASE, items[1:], 5.0, (Label(4, "kv", "a", first=7, done=6),)))
        connection.dispatch()
        first, second = self.proposals(connection)
        self.assertEqual((first.items, second.items), (items[:3], items[3:]))
        self.assertEqual(first.labels, (Label(1, "kv", "x"), Label(2, "kv", "a", first=7, done=6)))
        self.assertEqual(second.labels, (Label(2, "kv", "a", first=9, done=6),))

        connection.on_vote(3, Vote(first.id, (Refusal(1, "no"),)))
        connection.journal.append((entry(1, standing(2, Standing.NORMAL)),))
        connection.journal.commit(1)
        list(connection.journal.take_committed())
        connection.requeue_fenced()
        effects(shared)
        connection.dispatch()
        reproposed = self.proposals(connection)
        self.assertEqual([flight.id.number for flight in reproposed], [3, 4])
        names = {}
        for each in reproposed:
            names |= dict(zip(each.items, requests(each.labels), strict=True))
        expected = [Request("x"), Request("a", 8), Request("a", 9), Request("a", 10)]
        self.assertEqual(names, dict(zip((items[0], *items[2:]), expected, strict=True)))

    def test_long_labels_count_towards_the_flight_size(self) -> None:
        shared = context(2, limits=LimitsConfig(flight_bytes=1000))
        connection = Coordinator(shared, journal(shared))
        connection.on_master(1)
        labels = tuple(Label(1, "kv", f"{number}" + "\N{LATIN SMALL LETTER E WITH ACUTE}" * 100) for number in range(9))
        connection.submit(Submitted(1, BROADCAST, (b"",) * 9, 5.0, labels))
        connection.dispatch()
        flights = self.proposals(connection)
        self.assertEqual([len(flight.items) for flight in flights], [3, 3, 3])
        self.assertEqual(tuple(label for flight in flights for label in flight.labels), labels)
        for each in flights:
            self.assertLess(len(encode_frame(Propose(each))), 1200)
