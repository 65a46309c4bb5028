"""A node never continues a log that contradicts what it has committed."""

from __future__ import annotations

from twisted.trial import unittest

from tests.core.samples import E1_1, E2_2, E3_3, config, entry, stored
from txvbcast.core.inputs import Received, Restored
from txvbcast.core.replica import Replica
from txvbcast.errors import StateDiffers
from txvbcast.wire.messages import Heartbeat, Run, Standing, Start


class WithoutChainTests(unittest.SynchronousTestCase):
    """The checks that need no hash chain, so that they also work below feature level 8."""

    def setUp(self):
        known = stored(promised_epoch=E1_1, log_epoch=E1_1, committed=5, last_seq=5)
        self.replica = Replica(config(node_id=2), known)
        self.replica.step(0.0, Restored(tuple(entry(seq) for seq in range(1, 6)), last=True))

    def receive(self, peer, message):
        return self.replica.step(0.0, Received(peer, message))

    def test_later_epoch_that_lacks_committed_entries_stops_the_node(self):
        self.assertRaises(StateDiffers, self.receive, 3, Start(E3_3, 0, (Run(1, E1_1),), 4))

    def test_later_epoch_with_another_entry_at_the_committed_seq_stops_the_node(self):
        self.assertRaises(StateDiffers, self.receive, 3, Start(E3_3, 0, (Run(1, E1_1), Run(4, E2_2)), 9))

    def test_later_epoch_that_has_all_committed_entries_is_adopted(self):
        self.receive(3, Start(E3_3, 0, (Run(1, E1_1),), 5))
        self.assertEqual(self.replica.journal.log_epoch, E3_3)

    def test_different_membership_table_stops_the_node(self):
        heartbeat = Heartbeat(E1_1, 1, 5, 5, 5, Standing.NORMAL, 1, 0, "another digest")
        self.assertRaises(StateDiffers, self.receive, 1, heartbeat)
