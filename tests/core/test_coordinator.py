"""Tests of how a coordinator matches applied log entries to its own flights."""

from __future__ import annotations

from msgspec.structs import replace
from twisted.trial import unittest

from tests.core.samples import context
from txvbcast.core.coordinator import Coordinator
from txvbcast.core.effects import ForgetResults, ReplyUnknown, Send
from txvbcast.core.inputs import Submitted
from txvbcast.core.journal import Journal
from txvbcast.core.membership_table import initial
from txvbcast.wire.messages import FlightId, Label, Mode


class AppliedFlightTests(unittest.SynchronousTestCase):
    """A node whose disk was rolled back unnoticed repeats an incarnation, and with it the IDs of its flights."""

    def replies_to_other_flight(self, mode: Mode, **changes: object) -> list[type]:
        shared = context()
        coordinator = Coordinator(shared, Journal(shared, initial((1, 2, 3))), master=2)
        labels = (Label(1, "kv"),)
        coordinator.submit(Submitted(ticket=1, items=(b"new",), labels=labels, mode=mode, timeout_s=5.0))
        coordinator.dispatch()
        shared.take_effects()
        self.assertFalse(coordinator.on_applied(replace(coordinator.in_progress[1].core.flight, **changes), 1))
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
