"""Tests of the limits on the work that waits for a slow or hung disk."""

import msgspec

from tests.core.samples import context, effects, entry, flight, journal, only, stored
from tests.core.test_catchup import FIRST, SECOND, CatchupCase
from txvbcast.core.base import epochs
from txvbcast.core.base import journal as journal_module
from txvbcast.core.base.effects import Persist, ReadLog, ResetLinks, Send
from txvbcast.core.base.inputs import Identity, LogRead, PeerUp
from txvbcast.core.queue import catchup
from txvbcast.core.transactions import participant
from txvbcast.wire.messages import Entries, Fetch, Order, Run, Start, WantStart


class JournalTests(CatchupCase):
    """One write is outstanding, which is the limit."""

    def setUp(self):
        self.patch(journal_module, "WRITES_MAX", 1)
        self.context = context()
        self.journal = journal(self.context)
        self.journal.promise(FIRST)
        effects(self.context)

    def complete(self, token):
        self.journal.on_persisted(token)
        return effects(self.context)

    def test_promises_share_one_later_write_which_their_replies_await(self):
        for number in range(2, 10):
            self.journal.promise(epochs.pair(number, 2))
        reply = Send(2, WantStart(1))
        self.journal.when_durable((reply,))
        self.assertEqual(effects(self.context), [])
        (write,) = self.complete(1)
        self.assertEqual(write.promised_epoch, epochs.pair(9, 2))
        self.assertEqual(self.complete(write.token), [reply])

    def test_any_other_write_carries_a_postponed_promise(self):
        self.journal.promise(SECOND)
        self.journal.begin_incarnation(2)
        self.assertEqual([write.promised_epoch for write in effects(self.context)], [SECOND])

    def test_only_the_oldest_waiting_messages_are_dropped(self):
        self.patch(journal_module, "WAITING_MAX", 3)
        waiting = [ResetLinks("kept"), *(Send(2, WantStart(number)) for number in range(1, 6))]
        for effect in waiting:
            self.journal.when_durable((effect,))
        self.assertEqual(self.complete(1), [waiting[0], *waiting[-2:]])

    def test_empty_transactions_count_towards_the_size_limit(self):
        self.patch(journal_module, "WRITES_MAX", 100)
        self.patch(journal_module, "UNWRITTEN_BYTES_MAX", 1000)
        self.journal.append([entry(1, flight(items=(b"",) * 100))])
        self.assertTrue(self.journal.is_full)
        self.complete(2)
        self.assertFalse(self.journal.is_full)


class FollowerTests(CatchupCase):
    """The write of entry 1 is outstanding, which is the limit."""

    def setUp(self):
        super().setUp()
        self.patch(journal_module, "WRITES_MAX", 1)
        self.take(1, Start(FIRST, 0, (), 0))
        self.hung = self.order(1)

    def order(self, seq):
        return self.receive(1, Order(FIRST, seq, 0, 0, proposal=flight(seq)))

    def test_next_entry_is_appended_once_the_disk_responds(self):
        self.assertEqual(only(Persist, self.order(2)), [])
        self.sync(self.hung)
        self.assertEqual(self.journal.tail, 2)

    def test_new_log_is_adopted_only_once_the_disk_responds(self):
        start = Start(SECOND, 0, (Run(1, FIRST),), 1)
        self.assertEqual(only(Persist, self.receive(3, start)), [])
        self.sync(self.hung)
        self.assertEqual([write.log_epoch for write in only(Persist, self.receive(3, start))], [SECOND])

    def test_new_link_fetches_nothing_until_the_disk_responds(self):
        self.order(3)
        self.assertEqual(self.sent(self.replica.step(0.0, PeerUp(1, Identity(1, "disk-1"))), Fetch), [])
        self.assertEqual(len(self.sent(self.sync(self.hung), Fetch)), 1)

    def test_voter_holds_no_more_payloads_than_an_absent_member(self):
        self.patch(participant, "LAGGING_BYTES_MAX", 1)
        flights = [msgspec.structs.replace(flight(number, origin=3), seen=5) for number in (1, 2)]
        self.assertEqual([self.replica.participant.on_propose(each, voting=True) for each in flights], [True, False])


class SourceTests(CatchupCase):
    def setUp(self):
        self.begin(stored(promised_epoch=FIRST, log_epoch=FIRST, last_seq=9), self.entries(1, 9))

    def reads(self, first, window_bytes=1000):
        return only(ReadLog, self.receive(3, Fetch(FIRST, FIRST, first, 9, window_bytes)))

    def test_repeated_request_is_answered_by_the_read_in_progress(self):
        self.begin(stored(promised_epoch=FIRST, log_epoch=FIRST, last_seq=9, committed=9), self.entries(1, 9))
        for window_bytes in (msgspec.UNSET, 1000):
            (read,) = self.reads(9, window_bytes)
            self.assertEqual(self.reads(9, window_bytes), [])
            self.assertTrue(self.sent(self.replica.step(0.0, LogRead(read.token, self.entries(9, 9))), Entries))

    def test_repeated_request_for_uncommitted_entries_is_answered_once_from_memory(self):
        (read,) = self.reads(9)
        self.assertTrue(self.sent(self.receive(3, Fetch(FIRST, FIRST, 9, 9, 1000)), Entries))
        self.assertFalse(self.sent(self.replica.step(0.0, LogRead(read.token, self.entries(9, 9))), Entries))

    def test_changing_requests_queue_a_limited_number_of_reads(self):
        self.patch(catchup, "CANCELLED_READS_MAX", 2)
        reads = [read for first in range(1, 9) for read in self.reads(first)]
        self.assertEqual(len(reads), 3)
        self.replica.step(0.0, LogRead(reads[0].token, ()))
        self.assertEqual(len(self.reads(9)), 1)
