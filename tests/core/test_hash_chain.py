"""The hash chain of a log."""

import msgspec
from twisted.trial import unittest

from tests.core.samples import E1_1, context, entry, flight, journal
from txvbcast.core.base.hash_chain import NO_HASH, next_hash
from txvbcast.wire.messages import Entry, MembersEntry


def start(seq):
    return Entry(seq, E1_1, members=MembersEntry((), starts_chain=True))


class ChainTests(unittest.SynchronousTestCase):
    def log(self, *entries):
        log = journal(context())
        log.append(entries)
        return log

    def apply_all(self, log):
        log.commit(log.tail)
        return [each for each, _ in log.take_committed()]

    def test_hash_function_never_changes(self):
        """Snapshots and entries store hashes, and nodes of different versions compare them."""
        self.assertEqual(next_hash(7, entry(3)), 0x6DBF1642FBAE515D)

    def test_entries_before_the_start_have_no_hash_and_keep_their_bytes(self):
        log = self.log(entry(1), start(2), entry(3))
        self.assertEqual([log.chain.at(seq) == NO_HASH for seq in (1, 2, 3)], [True, False, False])
        linked = msgspec.structs.replace(entry(3), parent=log.chain.at(2))
        self.assertEqual(self.apply_all(log), [entry(1), start(2), linked])

    def test_one_different_payload_changes_every_later_hash(self):
        one = self.log(start(1), entry(2), entry(3))
        other = self.log(start(1), entry(2, flight(2, items=(b"other",))), entry(3))
        self.assertEqual([one.chain.at(seq) == other.chain.at(seq) for seq in (1, 2, 3)], [True, False, False])

    def test_second_start_continues_the_chain(self):
        self.assertEqual(self.log(start(1), start(2)).chain.origin.seq, 1)

    def test_dropping_the_start_removes_the_chain(self):
        log = self.log(entry(1), start(2))
        log.replace(1, [entry(2)])
        self.assertEqual((log.chain.origin, log.chain.last), (None, NO_HASH))

    def test_log_that_continues_from_a_snapshot_has_the_same_hashes(self):
        whole, resumed = self.log(entry(1), start(2), entry(3), entry(4)), self.log()
        self.apply_all(whole)
        resumed.begin_with(whole.prefix(), 0.0)
        for log in (whole, resumed):
            log.append([entry(5)])
        expected = [NO_HASH, whole.chain.at(2), None, whole.chain.at(4), whole.chain.at(5), None]
        self.assertEqual([resumed.chain.at(seq) for seq in range(1, 7)], expected)

    def test_hashes_before_the_previous_snapshot_are_freed(self):
        log = self.log(start(1))
        for first in (2, 4):
            log.append([entry(first), entry(first + 1)])
            self.apply_all(log)
            log.mark()
        self.assertEqual([log.chain.at(seq) is None for seq in range(1, 6)], [False, True, False, False, False])
