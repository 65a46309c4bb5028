"""Tests of a whole replica in a single-node cluster."""

from collections.abc import Iterable

from twisted.trial import unittest

from tests.core.samples import config, only, stored
from txvbcast.core.base.context import TICK, TURN
from txvbcast.core.base.effects import Apply, Effect, Notify, Persist, ReplyCommitted
from txvbcast.core.base.inputs import DiskUntrusted, Input, Persisted, Restored, Submitted, TimerFired
from txvbcast.core.base.states import OwnState
from txvbcast.core.replica import Replica
from txvbcast.wire.messages import Mode

#: Limit on the ticks to wait for a lone node to elect itself.
TICKS_MAX = 1000


class SingleNodeTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.now_s = 0.0
        self.replica = Replica(config(nodes=1), stored())
        self.run_through([Restored((), last=True)])
        for _ in range(TICKS_MAX):
            if self.replica.own.is_normal:
                break
            self.now_s += self.replica.liveness.tick_s
            self.run_through([TimerFired(TICK)])
        self.assertEqual((self.replica.master, self.replica.own.state), (1, OwnState.NORMAL))

    def run_through(self, events: Iterable[Input]) -> list[Effect]:
        """Process ``events``, complete all writes at once, and return the effects."""
        waiting, seen = list(events), list[Effect]()
        while waiting:
            effects = self.replica.step(self.now_s, waiting.pop(0))
            waiting += [Persisted(write.token) for write in only(Persist, effects)]
            seen += effects
        return seen

    def test_own_broadcast_is_ordered_without_being_held(self) -> None:
        self.run_through([Submitted(1, Mode.BROADCAST, (b"x",), 5.0)])
        ordered = self.replica.step(self.now_s, TimerFired(TURN))
        self.assertEqual((len(only(Persist, ordered)), self.replica.participant.held), (1, {}))
        done = self.run_through(Persisted(write.token) for write in only(Persist, ordered))
        self.assertEqual((len(only(Apply, done)), len(only(ReplyCommitted, done))), (1, 1))

    def test_untrusted_disk_is_not_reported_as_a_pause(self) -> None:
        reasons = [each.reason for each in only(Notify, self.run_through([DiskUntrusted("it was copied")]))]
        self.assertIn("this node has an untrusted disk and is checking its standing with the master", reasons)

    def test_own_voted_flight_is_held_until_the_vote(self) -> None:
        self.run_through([Submitted(1, Mode.TWO_PHASE, (b"x",), 5.0)])
        voting = self.replica.step(self.now_s, TimerFired(TURN))
        self.assertEqual((only(Persist, voting), len(self.replica.participant.held)), ([], 1))


class StartupTests(unittest.TestCase):
    def test_slow_startup_is_not_reported_as_a_pause_but_a_later_stall_is(self) -> None:
        replica = Replica(config(), stored())
        replica.step(0.0, Restored((), last=True))
        steps = [replica.step(now_s, TimerFired(TICK)) for now_s in (5.0, 10.0)]
        paused = [any(isinstance(each, Notify) and "was paused" in each.reason for each in step) for step in steps]
        self.assertEqual(paused, [False, True])
