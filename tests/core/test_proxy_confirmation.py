"""Tests of when a follower confirms an absence that it has announced for another member."""

from msgspec import UNSET
from twisted.trial import unittest

from tests.core.samples import E1_1, config, only, standing, stored
from txvbcast.core.base.context import TICK, TURN
from txvbcast.core.base.effects import ChangeAnswered, Persist
from txvbcast.core.base.inputs import Input, MemberAbsent, Persisted, Received, Restored, TimerFired
from txvbcast.core.base.notice import Notice
from txvbcast.core.replica import Replica
from txvbcast.node.absence.policy import OPERATOR
from txvbcast.wire.messages import Committed, Heartbeat, Message, Order, Standing, StandingEntry, Start

CONFIRMED = ChangeAnswered(1, confirmed=True)


class ProxyConfirmationTests(unittest.SynchronousTestCase):
    """Node 5 of five announces the absence of node 2, which is entry 2. Node 3 is catching up, so node 4 is needed."""

    def setUp(self) -> None:
        self.replica = Replica(config(5, nodes=5), stored())
        self.answers: list[ChangeAnswered] = []
        self.step(Restored((), last=True))
        self.receive(Start(E1_1, 0, (), 0))
        self.commit(1, standing(3, Standing.CATCHING_UP), everywhere=0)
        self.step(MemberAbsent(1, 2, Notice("snapshot", {}, "operator", False, expected_s=60.0, policy=OPERATOR)))
        self.commit(2, standing(2, Standing.INACTIVE, change_id=1, expected_ms=60_000), everywhere=1)

    def step(self, event: Input) -> None:
        effects = self.replica.step(0.0, event)
        self.answers += only(ChangeAnswered, effects)
        for write in only(Persist, effects):
            self.step(Persisted(write.token))

    def receive(self, message: Message) -> None:
        self.step(Received(1, message))
        self.step(TimerFired(TURN))

    def commit(self, seq: int, entry: StandingEntry, everywhere: int) -> None:
        self.receive(Order(E1_1, seq, seq - 1, 0, standing=entry))
        self.receive(Committed(E1_1, seq, everywhere))

    def heartbeat(self, committed: int, everywhere: int, wait: bool) -> None:
        digest = self.replica.journal.committed_table.digest
        fields = E1_1, 1, committed, everywhere, committed, Standing.NORMAL, 1, 0, digest
        self.receive(Heartbeat(*fields, wait=wait or UNSET))

    def answers_after_tick(self) -> list[ChangeAnswered]:
        self.step(TimerFired(TICK))
        return self.answers

    def test_confirms_without_a_heartbeat_once_all_normal_members_have_the_entry(self) -> None:
        self.assertEqual(self.answers_after_tick(), [])
        self.receive(Committed(E1_1, 2, everywhere=2))
        self.assertEqual(self.answers_after_tick(), [CONFIRMED])

    def test_watermark_that_rose_with_a_failure_does_not_confirm_while_the_proxy_lacks_that_entry(self) -> None:
        self.heartbeat(committed=3, everywhere=2, wait=True)
        self.assertEqual(self.answers_after_tick(), [])
        self.commit(3, standing(4, Standing.FAILED), everywhere=2)
        unsafe = ChangeAnswered(1, False, "only 2 of 5 voters are normal during the absence")
        self.assertEqual(self.answers_after_tick(), [unsafe])

    def test_watermark_from_before_a_voter_returned_does_not_confirm(self) -> None:
        self.commit(3, standing(4, Standing.FAILED), everywhere=3)
        self.commit(4, standing(3, Standing.NORMAL), everywhere=3)
        self.assertEqual(self.answers_after_tick(), [])
        self.receive(Committed(E1_1, 4, everywhere=4))
        self.assertEqual(self.answers_after_tick(), [CONFIRMED])

    def test_lagging_proxy_confirms_as_soon_as_the_master_has_counted_a_quorum(self) -> None:
        self.heartbeat(committed=3, everywhere=2, wait=False)
        self.assertEqual(self.answers_after_tick(), [CONFIRMED])
