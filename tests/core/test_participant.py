"""Tests of when a node asks its resource managers for postponed votes, and when it releases a withdrawn flight."""

from twisted.trial import unittest

from tests.core.samples import config, flight, only, stored
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.base.effects import Prepare, Release
from txvbcast.core.base.inputs import Restored
from txvbcast.core.replica import Replica
from txvbcast.wire.messages import Mode, Withdraw


class PostponedVoteTests(unittest.SynchronousTestCase):
    def test_absent_node_votes_on_its_own_flights_at_once_and_on_the_others_after_its_return(self) -> None:
        replica = Replica(config(node_id=2), stored())
        replica.step(0.0, Restored((), last=True))
        for origin in (1, 2, 3):
            self.assertTrue(replica.participant.on_propose(flight(origin=origin, mode=Mode.TWO_PHASE), voting=False))
        for is_present, origins in ((False, [2]), (True, [1, 3])):
            replica.participant.resume_voting(is_present)
            self.assertEqual([each.flight.id.origin for each in only(Prepare, replica.context.take_effects())], origins)


class WithdrawalTests(unittest.SynchronousTestCase):
    def test_flight_stays_prepared_while_it_may_be_in_entries_that_are_not_applied_yet(self) -> None:
        replica, proposed = Replica(config(node_id=2), stored()), flight(mode=Mode.TWO_PHASE)
        replica.step(0.0, Restored((), last=True))
        replica.participant.on_propose(proposed, voting=True)
        for seq, released in ((1, []), (0, [proposed.id])):
            replica.participant.on_withdraw(Withdraw(proposed.id, seq))
            self.assertEqual([each.flight for each in only(Release, replica.context.take_effects())], released)
        self.assertIn(CoverageProbe.WITHDRAWN_BEYOND_OWN_LOG, replica.context.reached)
