"""The native port sends a transaction's reads with its commit, within its limits and the caller's permissions."""

from twisted.internet.task import Clock

from tests.api.native.native_case import FACTS, HELLO, submit
from tests.api.users_case import EVE, UsersCase, allow
from txvbcast.api.listeners.response_budget import BUDGET_BYTES, SMALL_BYTES, ResponseBudget, Share
from txvbcast.api.native import commit_reads
from txvbcast.api.native.registry import ClientConnections
from txvbcast.errors import NoQuorum
from txvbcast.kv import history
from txvbcast.kv.reader import KEYS_MAX
from txvbcast.kv.service import APPLY_WAIT_S
from txvbcast.wire import client_messages as m
from txvbcast.wire.kv import put_payload
from txvbcast.wire.kv_operations import (
    OPERATIONS_MAX,
    CommandResult,
    Compare,
    DeleteRangeOp,
    OpResponse,
    PutOp,
    RangeOp,
    Relation,
    Target,
    Txn,
    TxnCommand,
    encode_command,
    encode_outcome,
)

GET = RangeOp(b"k", b"k\0")


def txn(*steps):
    return encode_command(TxnCommand(steps))


TAKE = txn(Txn((), 2), GET, DeleteRangeOp(b"k", b"k\0"))


def values(message):
    return [[key.value for key in span.keys] for span in message.reads] if isinstance(message.reads, tuple) else None


class CommitReadsTests(UsersCase):
    def setUp(self):
        super().setUp()
        self.turns, self.received = Clock(), []
        self.node.submit("kv", put_payload("k", b"job"))
        connections = ClientConnections(self.node, [self.node.service(self.turns)], FACTS, access=self.node.users)
        self.connection = connections.open(self.received.append, lambda: None)
        self.budget = self.connection.queries.large.budget = ResponseBudget(self.turns)
        self.connection.auth = EVE
        allow(self.node, "k")
        self.connection.received(HELLO)
        self.batches = 0

    def send(self, *payloads, with_reads=(0,)):
        """Submit the payloads, and return the responses that are sent in the same reactor turn."""
        self.received.clear()
        self.batches += 1
        self.connection.received(submit(self.batches, *payloads, rm="kv", with_reads=with_reads))
        return self.received

    def test_each_transaction_that_asks_gets_the_reads_of_its_position_in_the_entry(self):
        put = put_payload("k", b"next")
        responses = self.send(TAKE, TAKE, put, put, TAKE, TAKE, with_reads=(0, 1, 4))
        self.assertEqual(
            [(each.place, each.index, len(each.results), values(each)) for each in responses],
            [(0, 0, 1, [[b"job"]]), (1, 1, 1, [[]]), (2, 2, 2, None), (4, 4, 1, [[b"next"]]), (5, 5, 1, None)],
        )
        self.assertEqual(self.connection._outstanding, 0)

    def test_offsets_survive_a_forbidden_transaction_in_the_batch(self):
        denied, committed = self.send(put_payload("other", b""), TAKE, with_reads=(0, 1))
        self.assertEqual((denied.kind, committed.place, values(committed)), (m.FailureKind.FORBIDDEN, 1, [[b"job"]]))

    def test_only_the_branches_that_ran_have_reads(self):
        fails = (Compare(b"k", b"k\0", Target.VALUE, Relation.EQUAL, b"no"),)
        nested = txn(Txn(fails, 2, 3), GET, GET, Txn((), 1, 1), GET, GET, PutOp(b"k", b"new"), GET)
        self.assertEqual(values(*self.send(nested)), [[b"job"], [b"new"]])
        self.assertEqual(values(*self.send(txn(Txn(fails, 1, 1), GET, PutOp(b"k", b"")))), [])

    def test_payload_that_is_no_transaction_or_reads_too_many_ranges_is_reported_without_reads(self):
        for payload in put_payload("k", b""), txn(*[GET] * (OPERATIONS_MAX + 1), PutOp(b"k", b"")):
            self.assertIsNone(values(*self.send(payload)))

    def test_offset_outside_the_batch_has_no_effect_and_more_offsets_than_payloads_are_invalid(self):
        self.assertIsNone(values(*self.send(TAKE, with_reads=(1,))))
        self.assertRaises(ValueError, submit, 1, TAKE, with_reads=(0, 0))

    def test_reads_above_the_limit_are_left_out(self):
        self.patch(commit_reads, "READS_BYTES_MAX", len(b"kjob") + commit_reads.METADATA_BYTES)
        self.assertEqual(values(*self.send(txn(GET, PutOp(b"k", b"jobs")))), [[b"job"]])
        self.assertIsNone(values(*self.send(TAKE)))

    def test_large_reads_need_room_in_the_budget(self):
        large, read = bytes(SMALL_BYTES), txn(GET, DeleteRangeOp(b"k", b"k"))
        self.node.submit("kv", put_payload("k", large))
        self.assertEqual(values(*self.send(read)), [[large]])
        self.budget.hold(Share(lambda: None), BUDGET_BYTES // 2)
        self.assertIsNone(values(*self.send(read)))

    def test_small_reads_need_room_only_if_the_client_has_unread_responses(self):
        read, share = txn(GET, PutOp(b"k", b"job")), Share(lambda: None)
        self.budget.hold(share, BUDGET_BYTES)
        self.assertEqual(values(*self.send(read)), [[b"job"]])
        self.connection.pause()
        self.assertIsNone(values(*self.send(read)))
        self.budget.release(share)
        self.assertEqual(values(*self.send(read)), [[b"job"]])

    def test_long_listings_take_one_reactor_turn_each(self):
        allow(self.node, "admin")
        self.node.submit("kv", txn(*[PutOp(b"l%d" % number, b"") for number in range(KEYS_MAX)]))
        for _ in self.node.kv.sort_keys():
            pass
        responses = self.send(*[txn(RangeOp(b"l", b"m"), PutOp(b"k", b""))] * 3, with_reads=(0, 1, 2))
        self.assertEqual(len(responses), 1)
        self.turns.advance(0)
        self.assertEqual([len(values(each)[0]) for each in responses], [KEYS_MAX] * 3)

    def held(self):
        """Submit a transaction that the node has yet to report. Return its sink."""
        self.node.held = {}
        self.send(TAKE)
        return self.node.held[self.node.tickets]

    def test_caller_who_has_lost_a_permission_gets_no_reads(self):
        sink, self.node.held = self.held(), None
        committed = self.node.submit("kv", TAKE).result
        allow(self.node, "elsewhere")
        sink.committed(0, committed.seq, 0, [committed.result])
        self.assertIsNone(values(*self.received))

    def test_duplicate_whose_position_was_trimmed_gets_no_reads(self):
        self.patch(history, "CHANGES", 1)
        sink, self.node.held = self.held(), None
        committed = self.node.submit("kv", TAKE).result
        for _ in range(3 * history.PART_CHANGES):
            self.node.submit("kv", put_payload("k", b"later"))
        sink.committed(0, committed.seq, 0, [committed.result])
        self.assertIsNone(values(*self.received))

    def forwarded(self):
        """Report the commit of a transaction that follows a put which this node has not applied either."""
        sink = self.held()
        self.node.held, self.node.holding = None, []
        store = self.node.kv.store
        read = OpResponse(store.history.end + 1, store.revision + 1)
        done = OpResponse(read.place, read.revision + 1, succeeded=True, steps=(read, read))
        sink.committed(0, 99, 0, [encode_outcome(CommandResult(done.revision, done=OpResponse(0, 0, steps=(done,))))])
        (barrier,), self.node.holding = self.node.holding, None
        self.assertEqual((self.received, self.node.asked[-1]), ([], ("barrier", APPLY_WAIT_S)))
        return barrier

    def test_node_that_has_forwarded_the_transaction_reads_once_it_has_applied_it(self):
        barrier = self.forwarded()
        for payload in put_payload("k", b"next"), TAKE:
            self.node.submit("kv", payload)
        barrier.callback(99)
        self.assertEqual(values(*self.received), [[b"next"]])

    def test_node_that_stays_behind_sends_no_stale_reads(self):
        self.forwarded().errback(NoQuorum("timed out"))
        self.assertIsNone(values(*self.received))
