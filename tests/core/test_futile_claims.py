"""Tests that claims which cannot win do not starve the node on which an operator has given up a disk."""

from twisted.trial import unittest

from tests.core.samples import E1_1, config, entry, only, stored
from txvbcast.core.base import epochs
from txvbcast.core.base.context import TICK
from txvbcast.core.base.effects import Persist, Send
from txvbcast.core.base.inputs import (
    Identity,
    Input,
    PeerUp,
    Persisted,
    Received,
    ReplaceRequested,
    Restored,
    TimerFired,
)
from txvbcast.core.replica import Replica
from txvbcast.wire.messages import Claim, ClaimWhy, Message, Probe, ProbeReply

#: The latest of the claims that have failed, each of which has doubled the wait for the next.
LATEST = epochs.pair(6, 1)


class FutileClaimTests(unittest.SynchronousTestCase):
    """Node 2 has long been waiting for the claim of node 1, when node 3 begins the next pre-vote."""

    def setUp(self) -> None:
        self.now_s = 0.0
        self.replica = Replica(config(2), stored(promised_epoch=E1_1, log_epoch=E1_1, last_seq=1))
        self.step(Restored((entry(1),), last=True))
        for peer in 1, 3:
            self.step(PeerUp(peer, Identity(1, f"disk-{peer}")))
        for number in range(2, 7):
            self.step(Received(1, Claim(epochs.pair(number, 1), ClaimWhy.SILENCE, E1_1)))

    def step(self, event: Input) -> list[Message]:
        """Process an input, complete its writes, and return the messages to node 3."""
        effects = self.replica.step(self.now_s, event)
        sent = [each.message for each in only(Send, effects) if each.to == 3]
        return sent + [each for write in only(Persist, effects) for each in self.step(Persisted(write.token))]

    def give_up_disk(self) -> None:
        self.step(ReplaceRequested(1, 1))

    def probe_later(self, epoch: int = LATEST) -> tuple[list[int], bool]:
        """Let node 3 probe after five timeouts. Return the epochs that node 2 claims, and whether it supports 3."""
        until_s = self.now_s + 5 * self.replica.liveness.timeout_s
        while self.now_s < until_s:
            self.now_s += self.replica.liveness.tick_s
            self.step(Received(1, Claim(LATEST, ClaimWhy.SILENCE, E1_1)))
            self.assertEqual(only(Probe, self.step(TimerFired(TICK))), [])
        return self.probe(epoch)

    def probe(self, epoch: int) -> tuple[list[int], bool]:
        sent = self.step(Received(3, Probe(epoch, 1)))
        (reply,) = only(ProbeReply, sent)
        return [claim.epoch for claim in only(Claim, sent)], reply.lost

    def test_node_with_the_declaration_outbids_the_next_candidate(self) -> None:
        self.give_up_disk()
        self.assertEqual(self.probe_later(), ([epochs.pair(8, 2)], False))

    def test_own_claim_is_not_started_over_by_further_probes(self) -> None:
        self.give_up_disk()
        self.probe_later()
        self.assertEqual([self.probe(epoch) for epoch in (LATEST, self.replica.journal.promised)], 2 * [([], False)])

    def test_probe_of_a_node_that_has_missed_the_claim_does_not_interrupt_it(self) -> None:
        self.give_up_disk()
        self.assertEqual(self.probe_later(E1_1), ([], False))

    def test_node_without_a_declaration_keeps_waiting(self) -> None:
        self.assertEqual(self.probe_later(), ([], False))
