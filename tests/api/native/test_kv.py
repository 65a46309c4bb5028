"""Tests of watches, key ranges and leases on the native port, against a fake node."""

import msgspec
from twisted.internet.task import Clock

from tests.api.fake_node import FakeNode
from tests.api.native.native_case import HELLO, Client, ClientCase
from tests.kv.contents import evaluated
from tests.kv.snapshots import install_snapshot
from txvbcast.api.native import kv
from txvbcast.client import HistoryCompacted
from txvbcast.client.kv_results import WatchCursor
from txvbcast.errors import NoQuorum
from txvbcast.kv import history
from txvbcast.kv.service import KeyValueService
from txvbcast.kv.watches import cursor as watch_cursor
from txvbcast.kv.watches import engine as watches
from txvbcast.wire import client_messages as m
from txvbcast.wire.client_messages import FailureKind
from txvbcast.wire.kv import put_payload
from txvbcast.wire.kv_operations import (
    Command,
    Compact,
    DeleteRangeOp,
    GrantLease,
    PutOp,
    RangeOp,
    Txn,
    TxnCommand,
    decode_outcome,
    encode_command,
)


class KeyCase(ClientCase):
    """A node whose store has revisions."""

    def setUp(self) -> None:
        super().setUp()
        self.turns = Clock()
        self.connections.key_values = {"kv": self.node.service(self.turns)}
        self.node.begin_revisions()

    def put(self, *keys: str) -> None:
        """Set each key in its own log entry."""
        for key in keys:
            self.node.submit("kv", put_payload(key, b"v"))
        self.turn()

    def turn(self) -> None:
        """Run the calls scheduled for the end of the reactor turn."""
        self.turns.advance(0)

    def ask_changes(self, query: int, prefix: str = "a", first: int | None = 0) -> m.AskChanges:
        return m.AskChanges(query, "kv", prefix, first)

    async def waits(self, client: Client, *queries: m.AskChanges) -> None:
        """Send the queries, and assert that no response arrives."""
        client.say(*queries, m.Ping(9))
        self.assertEqual(await self.answers(client), [m.Pong(9)])


class WatchTests(KeyCase):
    """``AskChanges`` queries."""

    async def test_past_changes_are_returned_immediately(self) -> None:
        client = await self.welcomed()
        self.put("a", "b", "a/1")
        answer = await self.ask(client, self.ask_changes(1))
        self.assertEqual((answer.next, [entry.seq for entry in answer.entries], answer.lost), (5, [2, 4], False))
        self.assertEqual(answer.entries[0].keys, (m.KeyState(b"a", b"v", 2, 2, 2, 1),))
        self.assertEqual(await self.ask(client, self.ask_changes(2, first=None)), m.Changes(2, 5))

    async def test_waiting_watch_gets_a_matching_entry_once_it_is_complete(self) -> None:
        client = await self.welcomed()
        await self.waits(client, self.ask_changes(1), self.ask_changes(2, "b"))
        self.put("c")
        for key in ("a/1", "a/2"):
            self.node.applied = 4  # so that both puts belong to entry 5
            self.node.submit("kv", put_payload(key, b""))
        await self.waits(client)
        self.turn()
        (answer,) = await self.answers(client)
        self.assertEqual((answer.query, answer.next, [len(entry.keys) for entry in answer.entries]), (1, 6, [2]))
        client.say(m.Unfollow(2))
        await self.until(lambda: not self.node.kv._listeners)

    async def test_long_history_is_returned_over_several_responses(self) -> None:
        self.patch(watch_cursor, "CHANGES_AT_ONCE", 10)
        self.put(*("ab"[number % 2] for number in range(40)))
        client = await self.welcomed()
        seen, answer = [], m.Changes(1, 1)
        for query in range(1, 5):
            answer = await self.ask(client, self.ask_changes(query, first=answer.next))
            seen += [entry.seq for entry in answer.entries]
        self.assertEqual((seen, answer.next), (list(range(2, 42, 2)), 42))

    async def test_large_entry_is_split_and_reassembled_by_the_client(self) -> None:
        self.patch(watch_cursor, "CHANGES_AT_ONCE", 10)
        self.put("a", *(f"a{number:02}" for number in range(25)), "a")
        self.node.submit("kv", encode_command(DeleteRangeOp(b"a", None)))
        client, watching, received = await self.welcomed(), WatchCursor("kv", "a", 28), []
        for query in range(1, 5):
            question = msgspec.structs.replace(watching.question, query=query)
            answer = await self.ask(client, question)
            watching.add(answer)
            received.append((answer.next, answer.told))
            if answer.next > 29:
                break
        self.assertEqual(received, [(29, 10), (29, 20), (30, 0)])
        first, second = watching.take(), watching.take()
        assert first is not None and second is not None
        self.assertEqual((first.seq, second.seq, len({key.key for key in second.keys})), (28, 29, 26))

    async def test_large_entry_is_delivered_only_if_some_part_matches(self) -> None:
        self.patch(watch_cursor, "CHANGES_AT_ONCE", 10)
        self.put(*(f"{number:02}" for number in range(35)))
        self.node.submit("kv", encode_command(DeleteRangeOp(b"0", None)))
        client, query = await self.welcomed(), 0
        for prefix, expected in (("0", 10), ("15", 1), ("34", 1), ("x", 0)):
            watching = WatchCursor("kv", prefix, 37)
            while watching.question.first == 37:
                query += 1
                watching.add(await self.ask(client, msgspec.structs.replace(watching.question, query=query)))
            entry = watching.take()
            self.assertEqual(len(entry.keys) if entry else 0, expected, prefix)

    async def test_quiet_watch_gets_its_position_before_the_history_is_discarded(self) -> None:
        self.patch(watches, "QUIET_CHANGES", 10)
        client = await self.welcomed()
        await self.waits(client, self.ask_changes(1))
        self.put(*"b" * 9)
        await self.waits(client)
        self.put("b")
        self.assertEqual(await self.answers(client), [m.Changes(1, 12)])

    async def test_start_before_the_retained_history_reports_lost_changes(self) -> None:
        self.patch(history, "CHANGES", 10)
        self.patch(history, "PART_CHANGES", 5)
        self.put(*"a" * 40)
        client = await self.welcomed()
        answer = await self.ask(client, self.ask_changes(1, first=5))
        self.assertEqual((answer.lost, answer.next), (True, self.node.kv.store.watched_after + 1))

    async def test_start_beyond_the_log_waits_for_that_entry(self) -> None:
        client = await self.welcomed()
        await self.waits(client, self.ask_changes(1, first=4))
        self.put("a", "a", "a")
        (answer,) = await self.answers(client)
        self.assertEqual((answer.lost, [entry.seq for entry in answer.entries]), (False, [4]))

    async def test_start_beyond_a_restored_log_reports_lost_changes(self) -> None:
        self.node.kv.jump_revision(0, 1)
        self.put("a")
        client, watching = await self.welcomed(), WatchCursor("kv", "a", 4)
        error = self.assertRaises(HistoryCompacted, watching.add, await self.ask(client, watching.question))
        self.assertEqual((error.asked, error.oldest), (4, 2))
        self.assertIn("seq 4 is beyond the end of the log", str(error))

    async def test_start_right_after_the_log_needs_no_quorum(self) -> None:
        await self.waits(await self.welcomed(), self.ask_changes(1, first=2))
        self.assertEqual(self.node.asked, [])

    async def test_lagging_node_catches_up_instead_of_reporting_lost_changes(self) -> None:
        self.node.kv.jump_revision(0, 1)
        client, self.node.holding = await self.welcomed(), []
        await self.waits(client, self.ask_changes(1, first=4))
        [barrier], self.node.holding = self.node.holding, None
        self.put("a", "a")
        barrier.callback(3)
        await self.waits(client)
        self.put("a")
        (answer,) = await self.answers(client)
        self.assertEqual((answer.lost, [entry.seq for entry in answer.entries]), (False, [4]))

    async def test_without_a_quorum_the_client_must_retry_from_the_same_position(self) -> None:
        client, self.node.failure = await self.welcomed(), NoQuorum("no master")
        self.assertEqual(await self.ask(client, m.AskChanges(1, "kv", "a", 9, 20)), m.Changes(1, 9, told=20))

    async def install(self, *commands: Command) -> m.Changes:
        """Wait for changes while a snapshot replaces these commands. Return the response."""
        client, master = await self.welcomed(), FakeNode()
        await self.waits(client, self.ask_changes(1, first=2))
        master.begin_revisions()
        for command in commands:
            master.submit("kv", encode_command(command))
        install_snapshot(master.kv, self.node.kv)
        self.turn()
        (answer,) = await self.answers(client)
        return answer

    async def test_snapshot_delivers_the_missed_changes(self) -> None:
        answer = await self.install(PutOp(b"a", b""), DeleteRangeOp(b"a", None))
        self.assertEqual(([entry.seq for entry in answer.entries], answer.next), ([2, 3], 4))

    async def test_compacted_snapshot_reports_lost_changes(self) -> None:
        answer = await self.install(PutOp(b"a", b""), DeleteRangeOp(b"a", None), Compact(3))
        self.assertEqual(answer, m.Changes(1, 3, lost=True))

    async def test_watch_over_the_limit_is_rejected(self) -> None:
        self.patch(kv, "WATCHES_MAX", 2)
        client = await self.welcomed()
        await self.waits(client, self.ask_changes(1), self.ask_changes(2))
        self.assertIs((await self.ask(client, self.ask_changes(3))).kind, FailureKind.OVERLOADED)
        await self.leave(client)
        self.assertEqual(self.node.kv._listeners, [])


class RangeAndLeaseTests(KeyCase):
    """``ReadSpans`` and ``AskLease`` queries."""

    async def test_current_and_past_key_ranges_are_read_within_the_limits(self) -> None:
        self.put("a", "b")
        self.node.submit("kv", encode_command(DeleteRangeOp(b"a", b"b")))
        client = await self.welcomed()
        spans = (m.KeySpan(b"a", None, 1), m.KeySpan(b"a", None), m.KeySpan(b"x", None))
        answer = await self.ask(client, m.ReadSpans(1, "kv", spans, 500))
        self.assertEqual([[key.key for key in span.keys] for span in answer.spans], [[b"a"], [b"b"], []])
        self.assertEqual(self.node.asked[-1], ("barrier", 0.5))
        self.patch(kv, "SPANS_BYTES_MAX", 4)  # two keys and their values
        answer = await self.ask(client, m.ReadSpans(2, "kv", spans, 500))
        self.assertEqual(len(answer.spans), 2, "the remaining ranges need another query")
        answer = await self.ask(client, m.ReadSpans(3, "kv", spans * 50, 500))
        self.assertIn("has 150 key ranges; the limit is 128", answer.reason)

    async def test_query_runs_only_read_only_transactions(self) -> None:
        self.put("a")
        client = await self.welcomed()
        evaluate = TxnCommand((Txn((), 1), RangeOp(b"a", b"b")))
        answer = await self.ask(client, m.ReadSpans(1, "kv", (), 500, encode_command(evaluate)))
        self.assertEqual((answer.applied, decode_outcome(answer.result)), (2, evaluated(self.node.kv, evaluate)))
        put = TxnCommand((PutOp(b"a", b""),))
        for query, wrong in enumerate((encode_command(put), put_payload("a", b""), b"?"), start=2):
            answer = await self.ask(client, m.ReadSpans(query, "kv", (), 500, wrong))
            self.assertIn("can only run a read-only transaction", answer.reason)
        self.assertEqual(self.node.applied, 2)

    async def test_lease_renewal_returns_the_ttl_and_needs_a_lessor(self) -> None:
        self.node.submit("kv", encode_command(GrantLease(7, 20)))
        client = await self.welcomed()
        for query, lease, full_s in ((1, 7, 20), (2, 8, 0)):
            answer = await self.ask(client, m.AskLease(query, "kv", lease, True, 500))
            self.assertEqual(answer, m.LeaseLeft(query, full_s, full_s * 1000))
        self.assertEqual(self.node.leases.kept, [7, 8])
        self.connections.key_values["kv"] = KeyValueService(self.node, self.node.kv, self.turns)
        answer = await self.ask(client, m.AskLease(3, "kv", 7, True, 500))
        self.assertIn("does not support leases", answer.reason)

    async def test_out_of_range_lease_id_closes_the_client_connection(self) -> None:
        """If it were forwarded, the master could not decode it, and would close the link between the nodes."""
        client = await self.welcomed()
        client.say(m.AskLease(1, "kv", 1 << 63, True, 500))
        await self.until(lambda: bool(client.of(m.Refused)))
        self.assertEqual(self.node.leases.kept, [])


class NoQuorumTests(KeyCase):
    """A node that loses its quorum."""

    QUERIES = (
        m.AskChanges(1, "kv", "a", 2),
        m.AskChanges(2, "kv", "a", 9),
        m.GetKeys(3, "kv", ("a",), True, 500),
        m.ListKeys(4, "kv", "", "", 1, True, 500),
        m.ReadSpans(5, "kv", (), 500),
        m.AskLease(6, "kv", 7, True, 500),
    )

    async def client(self, require_quorum: bool) -> Client:
        self.node.holding, self.node.leases.holding = [], True
        return await self.welcomed(msgspec.structs.replace(HELLO, require_quorum=require_quorum))

    async def assert_all_failed(self, client: Client) -> None:
        client.say(m.Ping(9))
        await self.until(lambda: len(client.of(m.QueryFailed)) == len(self.QUERIES))
        failed = sorted((each.query, each.kind) for each in client.of(m.QueryFailed))
        self.assertEqual(failed, [(query.query, FailureKind.NO_QUORUM) for query in self.QUERIES])
        self.assertEqual(self.node.kv._listeners, [])

    async def test_waiting_queries_fail(self) -> None:
        client = await self.client(require_quorum=True)
        await self.waits(client, *self.QUERIES)
        self.node.lose_quorum()
        await self.assert_all_failed(client)

    async def test_new_queries_fail_at_once(self) -> None:
        client = await self.client(require_quorum=True)
        self.node.lose_quorum()
        client.say(*self.QUERIES)
        await self.assert_all_failed(client)

    async def test_local_read_is_served_but_an_unknown_outcome_is_not(self) -> None:
        client = await self.client(require_quorum=True)
        self.node.lose_quorum()
        self.assertIsInstance(await self.ask(client, m.GetKeys(1, "kv", ("a",), False, 500)), m.Values)
        self.assertIs((await self.ask(client, m.AskOutcome(2, "id"))).kind, FailureKind.NO_QUORUM)

    async def test_queries_keep_waiting_unless_the_client_requires_a_quorum(self) -> None:
        client = await self.client(require_quorum=False)
        await self.waits(client, *self.QUERIES[:3])
        self.node.lose_quorum()
        await self.waits(client, *self.QUERIES[3:])


class BeforeRevisionsTests(ClientCase):
    """A cluster whose log has not reached the feature level of revisions yet."""

    async def test_watch_and_range_queries_are_aborted(self) -> None:
        client = await self.welcomed()
        for question in (m.AskChanges(1, "kv", ""), m.ReadSpans(2, "kv", (), 500)):
            answer = await self.ask(client, question)
            self.assertIs(answer.kind, FailureKind.ABORTED)
            self.assertIn("are not available yet: this node has not caught up", answer.reason)
