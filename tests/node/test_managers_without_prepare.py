"""A manager without ``prepare`` can be in a voted flight, as when a client asks for ``2pc``."""

from twisted.trial.unittest import SynchronousTestCase

from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.wire.messages import Flight, FlightId, Label, Mode


class Appender:
    name = "appender"
    applied_seq = 0

    def commit(self, tx):
        return b""


class VoteTests(SynchronousTestCase):
    def test_it_accepts_and_is_not_asked_to_abort(self):
        managers, votes = ResourceManagers([Appender()]), []
        flight = Flight(
            FlightId(1, 1, 1), Mode.TWO_PHASE, born=0, oldest=1, items=(b"a",), labels=(Label(1, "appender"),)
        )
        managers.prepare(flight, votes.append)
        managers.release(flight.id)
        self.assertEqual(votes, [()])
