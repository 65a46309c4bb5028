"""A node never continues, or links with, a log that contradicts what it has committed."""

import msgspec
from twisted.trial import unittest

from tests.core.samples import E1_1, E2_2, E3_3, config, entry, flight, only, stored
from txvbcast.core.base.effects import Notify, Persist, ResetLinks, SendDatagram
from txvbcast.core.base.inputs import Identity, PeerUp, Persisted, Received, Restored
from txvbcast.core.base.membership_table import RESTORED
from txvbcast.core.base.states import MastershipRole
from txvbcast.core.replica import Replica
from txvbcast.errors import StateDiffers
from txvbcast.wire.messages import (
    LEVEL,
    ClaimWhy,
    Entries,
    Entry,
    Heartbeat,
    MemberRow,
    MembersEntry,
    Order,
    Run,
    Standing,
    Start,
)


def members(seq, disk="new-{}", **fields):
    rows = tuple(MemberRow(k, disk.format(k), True, Standing.NORMAL, 1, 0, LEVEL) for k in (1, 2, 3))
    return Entry(seq, E1_1, members=MembersEntry(rows, **fields))


def history(last, fork_at=None, fork_epoch=E1_1):
    """Return a log with a hash chain, whose payloads differ from the default from ``fork_at`` on."""
    forked = range(fork_at or last + 1, last + 1)
    return [
        members(1, starts_chain=True),
        *(entry(seq) for seq in range(2, forked.start)),
        *(entry(seq, flight(seq, items=(b"other",)), fork_epoch) for seq in forked),
    ]


def node(node_id, entries, committed=None, epoch=None, **known):
    """Return a started replica whose store holds these entries, by default all committed."""
    epoch = epoch or (entries[-1].epoch if entries else 0)
    committed = len(entries) if committed is None else committed
    known = {"disk_id": f"new-{node_id}", "start": node_id, **known}
    replica = Replica(config(node_id), stored(promised_epoch=epoch, log_epoch=epoch, committed=committed, **known))
    replica.step(0.0, Restored(tuple(entries), last=True))
    return replica


def conflict(one, other):
    """Return the reason for which either side rejects the link, or None."""
    first = one.divergence.check(other.context.me, other.identity)
    return first or other.divergence.check(one.context.me, one.identity)


class HelloTests(unittest.SynchronousTestCase):
    """Detecting divergence by comparing two nodes' Hellos."""

    def test_log_that_is_only_behind_may_link(self):
        for behind in ([], history(1), history(5), history(9)):
            self.assertIsNone(conflict(node(1, history(9)), node(2, behind)))

    def test_uncommitted_entries_of_another_epoch_may_link(self):
        self.assertIsNone(conflict(node(1, history(9, 4, E2_2)), node(2, history(6), committed=3)))

    def test_peer_without_a_summary_may_link(self):
        self.assertIsNone(node(1, history(9)).divergence.check(2, Identity(1, "new-2", level=7)))

    def test_different_committed_entries_of_the_same_epoch_conflict(self):
        reason = conflict(node(1, history(9, 4)), node(2, history(6)))
        self.assertEqual(reason, "the logs of nodes 1 and 2 have diverged: they differ at or before entry 6")

    def test_different_uncommitted_entries_of_the_same_epoch_conflict(self):
        self.assertIsNotNone(conflict(node(1, history(9, 4), committed=3), node(2, history(6), committed=3)))

    def test_later_epoch_that_lacks_committed_entries_conflicts(self):
        self.assertIn("node 1 lacks committed entry 6", conflict(node(1, history(3), epoch=E2_2), node(2, history(6))))

    def from_snapshot(self, entries):
        """Return a replica that has no hashes from before its last entry in memory."""
        replica = node(1, entries)
        replica.journal.begin_with(replica.journal.prefix(), 0.0)
        return replica

    def test_second_bootstrap_conflicts_however_far_behind_it_is(self):
        second = [members(1, "new-wiped-{}", starts_chain=True), entry(2)]
        self.assertIsNotNone(conflict(self.from_snapshot(history(9)), node(2, second)))

    def test_entry_of_another_epoch_conflicts_however_far_behind_it_is(self):
        self.assertIsNotNone(conflict(self.from_snapshot(history(9, 4, E2_2)), node(2, history(6))))
        self.assertIsNone(conflict(self.from_snapshot(history(9, 4, E2_2)), node(2, history(3))))

    def test_restored_log_conflicts_with_a_running_cluster_only(self):
        restored = node(2, [entry(1), members(2, RESTORED)], committed=1, epoch=E3_3, disk_id="new-restored-2")
        self.assertTrue(restored.journal.table.is_restored)
        self.assertIn("node 2 was restored from a backup", conflict(node(1, history(9)), restored))
        self.assertIsNone(conflict(node(1, []), restored))

    def test_late_hello_of_a_restored_bootstrap_member_may_link(self):
        self.assertIsNone(conflict(node(1, history(9)), node(2, [entry(1), members(2, RESTORED)], committed=1)))

    def test_disk_that_was_given_up_conflicts_under_any_later_id(self):
        survivor = node(1, [*history(3), members(4, founding=True, given_up=("new-old",)), entry(5)])
        for known in ({"disk_id": "new-old"}, {"disk_id": "new-copy", "was": "new-old"}):
            returned = node(2, history(3), **known)
            self.assertIn("node 2 was given up", survivor.divergence.check(2, returned.identity))
            self.assertIn("node 2 was given up", returned.divergence.check(1, survivor.identity))

    def test_disk_is_not_given_up_before_the_bootstrap_is_committed(self):
        survivor = node(1, [*history(3), members(4, founding=True, given_up=("new-2",))], committed=3)
        self.assertIsNone(conflict(survivor, node(2, history(3))))


class WhoStopsTests(unittest.SynchronousTestCase):
    """Node 2 has rejected a link with node 1, or the other way round."""

    def stops(self, own_quorum=False, entries=None, log_epoch=E1_1, **theirs):
        summary = msgspec.structs.replace(node(1, history(9)).identity.log, **theirs)
        identity = Identity(1, "new-1", start=1, log_epoch=log_epoch, log=summary)
        try:
            node(2, entries or history(6, 4, E2_2)).divergence.on_link_rejected(1, identity, "why", own_quorum)
        except StateDiffers as error:
            self.assertIn("keep this data directory", str(error))
            return True
        return False

    def test_node_stops_for_a_quorum_that_lists_it(self):
        self.assertTrue(self.stops(has_quorum=True))

    def test_node_continues_if_the_peer_has_no_quorum(self):
        self.assertFalse(self.stops(has_quorum=False))

    def test_node_continues_if_the_peer_does_not_list_it(self):
        self.assertFalse(self.stops(has_quorum=True, members=(1,)))

    def test_of_two_quorums_the_lower_epoch_stops(self):
        self.assertFalse(self.stops(own_quorum=True, log_epoch=E1_1, has_quorum=True))
        self.assertTrue(self.stops(own_quorum=True, log_epoch=E3_3, has_quorum=True))

    def test_disk_that_was_given_up_stops_even_with_a_quorum_of_its_own(self):
        self.assertTrue(self.stops(own_quorum=True, has_quorum=False, given_up=("new-2",)))

    def test_node_never_stops_for_a_disk_that_it_has_given_up(self):
        entries = [*history(3), members(4, founding=True, given_up=("new-1",)), entry(5)]
        self.assertFalse(self.stops(entries=entries, log_epoch=E3_3, has_quorum=True))


class OnLinkTests(unittest.SynchronousTestCase):
    """Evidence that arrives on an open link.  Node 2 has committed six entries."""

    def setUp(self):
        self.replica = node(2, history(6))
        self.other = node(1, history(9, 4)).journal
        for peer in (1, 3):
            self.replica.step(0.0, PeerUp(peer, Identity(1, f"new-{peer}", start=peer)))

    def receive(self, peer, message):
        return self.replica.step(0.0, Received(peer, message))

    def heartbeat(self, epoch=E1_1, **fields):
        usual = Heartbeat(epoch, 1, 6, 0, 9, Standing.NORMAL, 1, 0, self.replica.journal.committed_table.digest)
        return msgspec.structs.replace(usual, **fields)

    def assert_diverged(self, peer, effects):
        self.assertEqual([each.node_id for each in only(Notify, effects) if each.kind == "log_diverged"], [peer])
        self.assertEqual(len(only(ResetLinks, effects)), 1)
        self.assertEqual([write for write in only(Persist, effects) if write.entries or write.log_epoch], [])
        self.assertEqual((self.replica.journal.tail, self.replica.master), (6, 0))

    def test_start_that_lacks_committed_entries_is_not_adopted(self):
        self.assert_diverged(3, self.receive(3, Start(E3_3, 0, (Run(1, E1_1),), 4)))

    def test_start_with_another_epoch_at_the_committed_entry_is_not_adopted(self):
        self.assert_diverged(3, self.receive(3, Start(E3_3, 0, (Run(1, E1_1), Run(4, E2_2)), 9)))

    def test_start_that_has_all_committed_entries_is_adopted(self):
        self.receive(3, Start(E3_3, 0, (Run(1, E1_1),), 6))
        self.assertEqual(self.replica.journal.log_epoch, E3_3)

    def test_fetched_entry_of_another_history_is_not_stored(self):
        self.receive(3, Start(E3_3, 0, (Run(1, E1_1),), 7))
        foreign = msgspec.structs.replace(entry(7), parent=self.other.chain.at(6))
        self.assert_diverged(3, self.receive(3, Entries(E3_3, E3_3, (foreign,))))

    def test_ordered_entry_of_another_history_is_not_stored(self):
        self.assert_diverged(
            1, self.receive(1, Order(E1_1, 7, 6, 0, proposal=flight(7), parent=self.other.chain.at(6)))
        )

    def test_heartbeat_with_another_hash_is_not_answered(self):
        effects = self.receive(1, self.heartbeat(chain=self.other.chain.at(6)))
        self.assert_diverged(1, effects)
        self.assertEqual(only(SendDatagram, effects), [])

    def test_heartbeat_with_another_membership_table_is_a_conflict(self):
        self.assert_diverged(1, self.receive(1, self.heartbeat(table_digest="another")))

    def test_candidate_does_not_adopt_a_best_log_that_lacks_its_committed_entries(self):
        mastership = self.replica.mastership
        mastership.machine.claim(ClaimWhy.SILENCE, E1_1, None)
        (promise,) = only(Persist, self.replica.context.take_effects())
        grant = node(3, history(9, 4, E2_2)).mastership.core.own_grant(mastership.core.candidacy.epoch)
        self.receive(3, grant)
        self.assert_diverged(3, self.replica.step(0.0, Persisted(promise.token)))
        self.assertEqual(mastership.role, MastershipRole.FOLLOWER)

    def test_new_epoch_in_a_datagram_is_neither_followed_nor_acknowledged_without_a_link(self):
        unlinked = node(2, history(6))
        (reply,) = unlinked.step(0.0, Received(3, self.heartbeat(E3_3)))
        self.assertEqual((type(reply), reply.message.log_epoch), (SendDatagram, 0))
        self.assertEqual(unlinked.follower.epoch, 0)

    def test_restored_node_stops_if_an_epoch_starts_without_its_log(self):
        restored = node(2, [entry(1), members(2, RESTORED)], committed=1)
        error = self.assertRaises(StateDiffers, restored.step, 0.0, Received(3, Start(E3_3, 0, (), 0)))
        self.assertIn("its cluster was bootstrapped without it", str(error))

    def test_conflict_lasts_until_the_peer_restarts(self):
        self.receive(1, self.heartbeat(table_digest="another"))
        self.assertEqual(self.receive(1, self.heartbeat()), [])
        self.assertIn("membership tables differ", self.replica.divergence.check(1, Identity(1, "new-1", start=1)))
        restarted = Identity(2, "new-1", start=77)
        self.assertIsNone(self.replica.divergence.check(1, restarted))
        self.replica.step(0.0, PeerUp(1, restarted))
        self.assertEqual(len(only(SendDatagram, self.receive(1, self.heartbeat()))), 1)
