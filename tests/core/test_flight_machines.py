"""A flight at its coordinator and at a participant: what each input leads to, effect by effect."""

from __future__ import annotations

from typing import Any

from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import context, effects, examples, flight, journal, only, to_self
from tests.properties import given
from txvbcast.config import LimitsConfig
from txvbcast.core.context import TURN
from txvbcast.core.coordinator import ITEM_OVERHEAD_BYTES, LABEL_OVERHEAD_BYTES, Coordinator
from txvbcast.core.effects import (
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
from txvbcast.core.flight_machines import CoordinatedFlight, CoordinatorCore, HeldFlight
from txvbcast.core.inputs import Submitted
from txvbcast.core.participant import Participant
from txvbcast.sim.state_tables import STATE_TABLES, Decision
from txvbcast.wire.codec import encode_frame
from txvbcast.wire.labels import Request, requests
from txvbcast.wire.messages import Decide, Flight, Label, Mode, Propose, Refusal, Vote, Withdraw

BROADCAST, TWO_PHASE, THREE_PHASE = Mode.BROADCAST, Mode.TWO_PHASE, Mode.THREE_PHASE
VOTED = (TWO_PHASE, THREE_PHASE)
ALL = frozenset({1, 2, 3})


#: The flight of these tests: two transactions from the middle of one submission, and all of another one.
EVERYBODY = (SubmissionSlice(101, 5, 2), SubmissionSlice(102, 0, 1))


def place(number: int) -> SubmissionSlice:
    """The one transaction in that place of the flight."""
    return SubmissionSlice(101, 5 + number, 1) if number < 2 else EVERYBODY[1]


class CoordinatorCase(unittest.TestCase):
    """Node 1 coordinates a flight for the clients of submissions 101 and 102; node 2 is master."""

    def make(self, mode: Mode, items: int = 3) -> None:
        """A flight that is not sent yet."""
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
        """Send it; the votes of ``waited`` are needed."""
        self.machine = CoordinatedFlight.propose(self.core, waited).machine

    def propose(self, mode: Mode, waited: frozenset[int] = ALL, items: int = 3) -> None:
        """It is sent, and what that led to is forgotten."""
        self.make(mode, items)
        self.send(waited if mode.voted else frozenset())
        self.led_to()

    def decide(self, mode: Mode = TWO_PHASE) -> None:
        """Everybody has accepted everything."""
        self.propose(mode, frozenset({3}))
        if mode.voted:
            self.vote(3)
        self.led_to()
        self.assert_phase("decided")

    def led_to(self) -> list[Any]:
        """Effects since the last look; messages to this node itself come last."""
        return [*effects(self.context), *to_self(self.context)]

    def vote(self, peer: int, *refused: int) -> None:
        """A member refuses these places."""
        self.machine.voted(peer, tuple(Refusal(place, f"no {place} at {peer}") for place in refused))

    def assert_phase(self, phase: str) -> None:
        """What the other parts see."""
        self.assertEqual((self.core.phase, self.core.done), (phase, phase == "done"))

    def assert_silent(self, phase: str) -> None:
        """Nothing came of it."""
        self.assertEqual(self.led_to(), [])
        self.assert_phase(phase)


class Proposing(CoordinatorCase):
    """How it begins."""

    def test_broadcast(self) -> None:
        """Nobody votes, and the proposal itself asks the master to order it."""
        self.make(BROADCAST)
        self.send()
        propose = Propose(self.flight)
        self.assertEqual(self.led_to(), [Send(2, propose), Send(3, propose), propose])
        self.assert_phase("decided")

    def test_broadcast_by_the_master(self) -> None:
        """What it orders itself is not sent before that: the order carries it."""
        self.make(BROADCAST)
        self.core.master = 1
        self.send()
        self.assertEqual(self.led_to(), [Propose(self.flight)])
        self.assert_phase("decided")

    def test_voted_on_by_the_master(self) -> None:
        """Every member has to see it before it is ordered."""
        for mode in VOTED:
            self.make(mode)
            self.core.master = 1
            self.send(ALL)
            propose = Propose(self.flight)
            self.assertEqual(self.led_to(), [Send(2, propose), Send(3, propose), propose])

    def test_voted(self) -> None:
        """Every member gets it; only some are waited for."""
        for mode in VOTED:
            self.make(mode)
            self.send(frozenset({1, 3}))
            propose = Propose(self.flight)
            self.assertEqual(self.led_to(), [Send(2, propose), Send(3, propose), propose])
            self.assert_phase("voting")
            self.assertEqual(self.core.waiting, {1, 3})

    def test_voted_with_nobody_to_ask(self) -> None:
        """Nobody can refuse: it is proposed and decided at once."""
        self.make(TWO_PHASE)
        self.send()
        propose = Propose(self.flight)
        sent = [Send(2, propose), Send(3, propose), Send(2, Decide(self.flight.id))]
        self.assertEqual(self.led_to(), [*sent, propose])
        self.assert_phase("decided")


class Voting(CoordinatorCase):
    """The first phase of the voted modes."""

    def test_all_yes(self) -> None:
        """With the last vote that is waited for, the master is asked to order everything."""
        for mode in VOTED:
            self.propose(mode)
            self.vote(3)
            self.vote(1)
            self.assert_silent("voting")
            self.vote(2)
            self.assertEqual(self.led_to(), [Send(2, Decide(self.flight.id))])
            self.assert_phase("decided")

    def test_refusal_that_is_not_waited_for(self) -> None:
        """It is heeded if it is in time, and nobody is waited for because of it.

        Found by a check of random runs: a member that had just come back refused in vain.
        """
        self.propose(TWO_PHASE, frozenset({1, 3}))
        self.vote(3)
        self.vote(2, 0)
        self.vote(2)
        self.assert_silent("voting")
        self.vote(1)
        self.assertEqual(
            self.led_to(), [ReplyAborted((place(0),), "no 0 at 2", (2,)), Send(2, Decide(self.flight.id, (1, 2)))]
        )

    def test_some_refused(self) -> None:
        """Whose transaction is refused hears it when the votes are complete; the rest is ordered."""
        self.propose(TWO_PHASE)
        self.vote(3, 1)
        self.vote(2, 1)
        self.assert_silent("voting")
        self.vote(1)
        refused = ReplyAborted((place(1),), "no 1 at 3", (3,))
        self.assertEqual(self.led_to(), [refused, Send(2, Decide(self.flight.id, (0, 2)))])
        self.assert_phase("decided")
        self.assertEqual(self.core.unanswered, [(0, place(0)), (2, place(2))])

    def test_all_refused(self) -> None:
        """By several together: nothing is left to wait for, and what was prepared is released."""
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

    def test_refusal_of_a_place_that_is_not_there(self) -> None:
        """Nothing of the flight is refused by it."""
        self.propose(TWO_PHASE, frozenset({3}))
        self.vote(3, 3, 99)
        self.assertEqual(self.led_to(), [Send(2, Decide(self.flight.id))])

    def test_excused(self) -> None:
        """A member that goes away is not waited for; what it refused before stays refused."""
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

    def test_excused_and_voted(self) -> None:
        """A member that comes back in time has its say."""
        self.propose(TWO_PHASE)
        self.machine.excused(3)
        self.vote(3, 0, 1)
        self.assert_silent("voting")
        self.assertEqual(sorted(self.core.refusals), [0, 1])

    def test_expired(self) -> None:
        """Nobody was told to order it, so it did not and will not happen; the clients hear who did not vote."""
        self.propose(TWO_PHASE)
        self.vote(1, 0)
        self.machine.expired("no answer in time")
        withdraw = Withdraw(self.flight.id, 0)
        self.assertEqual(
            self.led_to(),
            [
                ReplyAborted(EVERYBODY, "no answer in time", (2, 3)),
                Send(2, withdraw),
                Send(3, withdraw),
                withdraw,
            ],
        )
        self.assert_phase("done")

    def test_sent_again(self) -> None:
        """The proposal only: there is no decision yet."""
        self.propose(TWO_PHASE)
        self.machine.sent_again(2)
        self.machine.sent_again(3)
        self.assertEqual(self.led_to(), [Send(2, Propose(self.flight)), Send(3, Propose(self.flight))])
        self.assert_phase("voting")

    def test_died(self) -> None:
        """What is refused is refused for good; the rest waits to be proposed anew."""
        self.propose(TWO_PHASE)
        self.vote(3, 2)
        self.machine.died()
        self.assertEqual(self.led_to(), [ReplyAborted((place(2),), "no 2 at 3", (3,))])
        self.assert_phase("done")
        self.assertEqual((self.core.returned, self.core.unanswered), (True, [(0, EVERYBODY[0])]))

    def test_everywhere_says_nothing_about_it(self) -> None:
        """It has no place in the log yet."""
        self.propose(THREE_PHASE)
        self.machine.everywhere()
        self.assert_silent("voting")


class Decided(CoordinatorCase):
    """It is in the master's hands."""

    def test_no_master_to_tell(self) -> None:
        """The decision goes to the next one, with the proposal."""
        self.propose(TWO_PHASE, frozenset({3}))
        self.core.master = 0
        self.vote(3, 1)
        self.assertEqual(self.led_to(), [ReplyAborted((place(1),), "no 1 at 3", (3,))])
        self.core.master = 3
        self.machine.sent_again(3)
        self.assertEqual(self.led_to(), [Send(3, Propose(self.flight)), Send(3, Decide(self.flight.id, (0, 2)))])

    def test_sent_again(self) -> None:
        """A new link to a follower needs the payload only; a proposal in mode broadcast is its own decision."""
        self.decide()
        self.machine.sent_again(3)
        self.assertEqual(self.led_to(), [Send(3, Propose(self.flight))])
        self.decide(BROADCAST)
        self.machine.sent_again(2)
        self.assertEqual(self.led_to(), [Send(2, Propose(self.flight))])

    def test_master_no_more(self) -> None:
        """What was to travel in an order, and nobody else has, is proposed to every member when another one orders."""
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

    def test_this_node_is_master(self) -> None:
        """What it tells itself does not leave the node."""
        self.propose(TWO_PHASE, frozenset({3}))
        self.core.master = 1
        self.vote(3)
        self.assertEqual(self.led_to(), [Decide(self.flight.id)])

    def test_what_comes_late(self) -> None:
        """Votes and absences are past."""
        for mode in (BROADCAST, *VOTED):
            self.decide(mode)
            self.vote(2, 0, 1, 2)
            self.machine.excused(2)
            self.machine.everywhere()
            self.assert_silent("decided")

    def test_expired(self) -> None:
        """It may happen yet, so the clients hear that nobody knows; and once."""
        self.decide()
        self.machine.expired("no answer in time")
        self.assertEqual(self.led_to(), [ReplyUnknown(EVERYBODY, "no answer in time")])
        self.machine.expired("no answer in time")
        self.assert_silent("decided")
        self.machine.applied(12)
        self.assertEqual(self.led_to(), [ForgetResults(self.flight.id)])

    def test_died(self) -> None:
        """Its transactions wait to be proposed anew, but not for clients that have an answer already."""
        self.decide()
        self.machine.died()
        self.assert_silent("done")
        self.assertEqual((self.core.returned, self.core.take_shares()), (True, EVERYBODY))
        self.decide()
        self.machine.expired("no answer in time")
        self.machine.died()
        self.assertEqual((self.core.returned, self.core.unanswered), (True, []))

    def test_applied(self) -> None:
        """In all modes but 3pc the clients hear committed at once."""
        for mode in (BROADCAST, TWO_PHASE):
            self.decide(mode)
            self.machine.applied(12)
            self.assertEqual(self.led_to(), [ReplyCommitted(EVERYBODY, (0, 2), self.flight.id, 12)])
            self.assert_phase("done")
            self.assertFalse(self.core.returned)

    def test_applied_in_part(self) -> None:
        """The results are those of what was accepted, in the order of the entry's items."""
        self.propose(TWO_PHASE, frozenset({3}))
        self.vote(3, 0)
        self.led_to()
        self.machine.applied(12)
        self.assertEqual(self.led_to(), [ReplyCommitted((place(1), place(2)), (0, 1), self.flight.id, 12)])

    def test_applied_when_one_was_refused_in_the_middle(self) -> None:
        """A share that was torn apart is told in its parts, each with its place in the entry."""
        self.propose(TWO_PHASE, frozenset({3}), items=5)
        self.vote(3, 1)
        self.led_to()
        self.machine.applied(12)
        rest = (SubmissionSlice(101, 5, 1), SubmissionSlice(101, 7, 2), SubmissionSlice(102, 0, 1))
        self.assertEqual(self.led_to(), [ReplyCommitted(rest, (0, 1, 3), self.flight.id, 12)])


class Everywhere(CoordinatorCase):
    """The third phase of 3pc."""

    def setUp(self) -> None:
        self.decide(THREE_PHASE)
        self.machine.applied_here(12)
        self.assert_silent("applied")
        self.assertEqual(self.core.seq, 12)

    def test_everywhere(self) -> None:
        """Now the clients hear committed."""
        self.machine.everywhere()
        self.assertEqual(self.led_to(), [ReplyCommitted(EVERYBODY, (0, 2), self.flight.id, 12)])
        self.assert_phase("done")

    def test_what_comes_late(self) -> None:
        """It has taken effect; nothing has to be sent again."""
        self.vote(2, 0)
        self.machine.excused(2)
        self.machine.sent_again(2)
        self.assert_silent("applied")

    def test_expired(self) -> None:
        """It has happened here, but nobody knows whether every normal member holds it."""
        self.machine.expired("no answer in time")
        self.assertEqual(self.led_to(), [ReplyUnknown(EVERYBODY, "no answer in time")])
        self.machine.expired("no answer in time")
        self.assert_silent("applied")
        self.machine.everywhere()
        self.assertEqual(self.led_to(), [ForgetResults(self.flight.id)])
        self.assert_phase("done")


def chart_of(name: str) -> dict[tuple[str, str], Decision]:
    """What is decided about each pair."""
    (table,) = (table for table in STATE_TABLES if table.name == name)
    return {(cell.state, cell.input): cell.decision for cell in table.cells}


votes = st.tuples(st.just("voted"), st.integers(1, 4), st.sets(st.integers(0, 3)))
others = st.tuples(
    st.sampled_from(["excused", "expired", "sent_again", "applied", "applied_here", "everywhere", "died"]),
    st.integers(1, 4),
    st.just(set[int]()),
)


class CoordinatorInGeneral(CoordinatorCase):
    """Whatever happens, as far as it can happen."""

    table = chart_of("CoordinatorMachine")

    @examples(300)
    @given(st.sampled_from(list(Mode)), st.lists(st.one_of(votes, others), max_size=10))
    def test_one_answer_each(self, mode: Mode, happenings: list[tuple[str, int, set[int]]]) -> None:
        """No client hears twice; aborted means never decided; only what nobody refused is asked for."""
        self.propose(mode)
        everything: list[Any] = []
        for name, number, places in happenings:
            if self.table[self.core.phase, name] is Decision.FORBIDDEN:
                continue
            before = self.core.phase
            if name == "voted":
                self.vote(number, *sorted(places))
            else:
                arguments = {"expired": ("late",), "everywhere": (), "died": ()}.get(name, (number,))
                getattr(self.machine, name)(*arguments)
            led_to = self.led_to()
            if name == "expired" and before != "voting":
                self.assertEqual(only(ReplyAborted, led_to), [], "it may be in the log")
            everything += led_to
        self.assert_answers(everything)

    def assert_answers(self, everything: list[Any]) -> None:
        """Of all that was ever done."""
        answers: list[Any] = [
            *only(ReplyCommitted, everything),
            *only(ReplyAborted, everything),
            *only(ReplyUnknown, everything),
        ]
        shares = [share for answer in answers for share in answer.shares]
        heard = [(share.ticket, share.place + more) for share in shares for more in range(share.count)]
        self.assertEqual(len(heard), len(set(heard)))
        if self.core.done and not self.core.returned:
            self.assertEqual(sorted(heard), [(101, 5), (101, 6), (102, 0)])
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
        """A new one, in that phase; what led there is forgotten."""
        self.setUp()
        if phase != "held":
            self.machine.asked()
        if phase == "voted":
            self.machine.prepared((Refusal(0, "no"),))
        effects(self.context)
        self.assertEqual(self.held.core.phase, phase)

    def test_asked_and_prepared(self) -> None:
        """The resource managers are asked, and their answer goes to the coordinator."""
        self.machine.asked()
        self.assertEqual(effects(self.context), [Prepare(self.held.core.flight)])
        self.assertEqual((self.held.core.phase, self.held.core.since_s), ("preparing", 20.0))
        refused = (Refusal(0, "no stock"),)
        self.machine.prepared(refused)
        self.assertEqual(effects(self.context), [Send(3, Vote(self.name, refused))])
        self.assertEqual(self.held.core.phase, "voted")

    def test_asked_again(self) -> None:
        """The managers are asked once; the vote is said as often as it is asked for."""
        self.reach("preparing")
        self.machine.asked()
        self.assertEqual(effects(self.context), [])
        self.reach("voted")
        self.machine.asked()
        self.assertEqual(effects(self.context), [Send(3, Vote(self.name, (Refusal(0, "no"),)))])

    def test_own_flight(self) -> None:
        """The coordinator votes like any member, and tells itself."""
        self.held = HeldFlight.make(self.context, flight(4, origin=1, mode=TWO_PHASE))
        self.held.machine.asked()
        self.held.machine.prepared(())
        self.assertEqual(effects(self.context), [Prepare(self.held.core.flight)])
        self.assertEqual(to_self(self.context), [Vote(self.held.id)])

    def test_applied(self) -> None:
        """The applications settle with the entry itself, so nothing is left to say."""
        for phase in ("held", "preparing", "voted"):
            self.reach(phase)
            self.machine.applied()
            self.assertEqual((effects(self.context), self.held.core.phase), ([], "over"))

    def test_released(self) -> None:
        """The managers are told, if they were ever asked."""
        for phase, told in (
            ("held", []),
            ("preparing", [Release(self.name, "withdrawn")]),
            ("voted", [Release(self.name, "withdrawn")]),
        ):
            self.reach(phase)
            self.machine.released("withdrawn")
            self.assertEqual((effects(self.context), self.held.core.phase), (told, "over"))

    def test_answer_after_the_end(self) -> None:
        """Nobody is interested in the vote any more."""
        self.reach("preparing")
        self.machine.released("withdrawn")
        effects(self.context)
        self.machine.prepared(())
        self.assertEqual((effects(self.context), self.held.core.phase), ([], "over"))

    @examples()
    @given(st.lists(st.sampled_from(["asked", "prepared", "applied", "released"]), max_size=8))
    def test_in_general(self, names: list[str]) -> None:
        """Asked at most once, released at most once, and only what was asked."""
        self.setUp()
        for name in names:
            if self.table[self.held.core.phase, name] is not Decision.FORBIDDEN:
                getattr(self.machine, name)(*{"prepared": ((),), "released": ("withdrawn",)}.get(name, ()))
        done = effects(self.context)
        self.assertLessEqual(len(only(Prepare, done)), 1)
        self.assertLessEqual(len(only(Release, done)), len(only(Prepare, done)))


class SubmissionTests(unittest.SynchronousTestCase):
    """A participant's proposals."""

    def test_withdrawn_beyond_the_own_log(self) -> None:
        """A coordinator that has performed a flight says no more of it than that: the log decides.

        Found by random runs: a participant that lagged asked about a flight that its coordinator had applied
        and forgotten, was told to release it, and had to perform it a moment later.
        """
        shared = context(2)
        connection = Participant(shared, journal(shared))
        proposed = flight(1, mode=Mode.TWO_PHASE)
        connection.on_propose(proposed, voting=True)
        connection.on_prepared(proposed.id, ())
        effects(shared)
        connection.on_withdraw(Withdraw(proposed.id, 1))
        self.assertEqual(effects(shared), [])
        connection.on_withdraw(Withdraw(proposed.id, 0))
        self.assertEqual([type(effect) for effect in effects(shared)], [Release])


class SubmissionsTests(unittest.SynchronousTestCase):
    """A coordinator's submissions."""

    def test_what_waits_for_a_master(self) -> None:
        """It leaves at the end of the turn in which somebody is found to order it, and not with the next tick."""
        shared = context(2)
        connection = Coordinator(shared, journal(shared))
        connection.submit(Submitted(1, BROADCAST, (b"x",), 5.0))
        shared.turn_armed = False
        connection.dispatch()
        effects(shared)
        connection.on_master(1)
        self.assertEqual(effects(shared), [SetTimer(TURN, 0.0)])

    def proposals(self, connection: Coordinator) -> list[Flight]:
        """The flights that this node has sent to node 1 since the last look."""
        sent = [each.message for each in only(Send, effects(connection.context)) if each.to == 1]
        return [message.flight for message in sent if isinstance(message, Propose)]

    def test_names_of_a_batch_in_many_flights(self) -> None:
        """Each transaction keeps its number where a batch is divided, and where dead flights are proposed anew."""
        room_bytes = 3 * (10 + ITEM_OVERHEAD_BYTES) + 2 * (LABEL_OVERHEAD_BYTES + 3)
        shared = context(2, limits=LimitsConfig(flight_bytes=room_bytes))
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
        connection.on_own_standing(1)
        effects(shared)
        connection.dispatch()
        anew = self.proposals(connection)
        self.assertEqual([flight.id.number for flight in anew], [3, 4])
        names = {}
        for each in anew:
            names |= dict(zip(each.items, requests(each.labels), strict=True))
        expected = [Request("x"), Request("a", 8), Request("a", 9), Request("a", 10)]
        self.assertEqual(names, dict(zip((items[0], *items[2:]), expected, strict=True)))

    def test_long_names(self) -> None:
        """They take room in a flight, so that it fits a frame."""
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
