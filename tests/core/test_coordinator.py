"""Tests of how a coordinator matches applied log entries to its own flights, and ends them after a rollback."""

from msgspec.structs import replace
from twisted.trial import unittest

from tests.core.samples import context, only
from txvbcast.core.base.effects import ForgetResults, ReplyUnknown, Send
from txvbcast.core.base.inputs import Submitted
from txvbcast.core.base.journal import Journal
from txvbcast.core.base.membership_table import initial
from txvbcast.core.transactions.coordinator import Coordinator
from txvbcast.wire.messages import FlightId, Label, Mode, Vote


class AppliedFlightTests(unittest.SynchronousTestCase):
    """A node whose disk was rolled back unnoticed repeats an incarnation, and with it the IDs of its flights."""

    def replies_to_other_flight(self, mode: Mode, **changes: object) -> list[type]:
        shared = context()
        coordinator = Coordinator(shared, Journal(shared, initial((1, 2, 3))), master=2)
        labels = (Label(1, "kv"),)
        coordinator.submit(Submitted(ticket=1, items=(b"new",), labels=labels, mode=mode, timeout_s=5.0))
        coordinator.dispatch()
        shared.take_effects()
        self.assertFalse(coordinator.on_dispatched(replace(coordinator.in_progress[1].core.flight, **changes), 1))
        coordinator.on_rolled_back()
        return [type(effect) for effect in shared.take_effects() if not isinstance(effect, Send | ForgetResults)]

    def test_other_flight_with_the_same_id_is_not_reported_as_a_commit(self) -> None:
        for indices in (None, (0,), (3,)):
            replies = self.replies_to_other_flight(Mode.BROADCAST, items=(b"old",), indices=indices)
            self.assertEqual(replies, [ReplyUnknown], indices)

    def test_undecided_flight_has_an_unknown_outcome_if_the_log_has_its_id(self) -> None:
        self.assertEqual(self.replies_to_other_flight(Mode.TWO_PHASE), [ReplyUnknown])

    def test_equal_flight_with_another_nonce_is_not_reported_as_a_commit(self) -> None:
        self.assertEqual(self.replies_to_other_flight(Mode.BROADCAST, id=FlightId(1, 1, 1, 7)), [ReplyUnknown])


class RollbackTests(unittest.SynchronousTestCase):
    def test_rollback_ends_flights_in_every_phase_with_an_unknown_outcome(self) -> None:
        shared = context()
        coordinator = Coordinator(shared, Journal(shared, initial((1, 2, 3))), master=2)
        for ticket, mode in enumerate((Mode.TWO_PHASE, Mode.BROADCAST, Mode.THREE_PHASE, Mode.BROADCAST)):
            coordinator.dispatch()
            coordinator.submit(Submitted(ticket, mode, (b"x",), 5.0))
        flights = [flight.core for flight in coordinator.in_progress.values()]
        for peer in (1, 2, 3):
            coordinator.on_vote(peer, Vote(flights[2].flight.id, ()))
        coordinator.on_dispatched(flights[2].flight, 1)
        self.assertEqual([flight.phase.value for flight in flights], ["voting", "decided", "applied"])
        shared.take_effects()
        coordinator.on_rolled_back()
        replies = only(ReplyUnknown, shared.take_effects())
        self.assertEqual(sorted(part.ticket for reply in replies for part in reply.tx_slices), [0, 1, 2, 3])
        self.assertEqual(([flight.done for flight in flights], coordinator.pending), ([True] * 3, 0))
