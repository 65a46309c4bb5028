"""Queries of resource managers, in simulated clusters."""

from typing import Any

from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.logger import formatEvent, globalLogPublisher
from twisted.trial import unittest
from zope.interface import implementer

from tests.node.database import Database, Table
from txvbcast.errors import Aborted, NoQuorum, Overloaded, Veto, Vetoed
from txvbcast.interfaces import IQueryableResourceManager, IQueryableSqlManager, ISlicedResourceManager
from txvbcast.node import queries
from txvbcast.testing import MemoryCluster


class Unreadable:
    """Appends each payload to a list. A query's payload is a key of ``answers``, or asks for the list."""

    name = "list"
    required_mode = "broadcast"

    def __init__(self) -> None:
        self.applied_seq, self.rows, self.answers = 0, [], {}

    def commit(self, tx):
        self.rows.append(tx.payload)
        return b""

    def snapshot(self):
        return b" ".join([b"rows", *self.rows])

    def restore(self, state, seq):
        self.rows = state.split()[1:]

    def query(self, payload):
        return self.answers[payload]() if payload else b" ".join(self.rows)


@implementer(IQueryableResourceManager)
class Readable(Unreadable):
    pass


@implementer(ISlicedResourceManager)
class Sliced(Readable):
    """Appends each payload twice, and takes slices in between while ``is_held``."""

    is_held = False

    def commit_in_slices(self, run):
        self._before = list(self.rows)
        self.rows += run.payloads
        while self.is_held:
            yield
        self.rows += run.payloads
        return [b""] * len(run)

    def suspend(self, seq):
        self.rows, self._hidden = self._before, self.rows

    def resume(self):
        self.rows = self._hidden

    def defer_notifications(self): ...
    def publish(self): ...


@implementer(IQueryableResourceManager)
class ReadableTable(Table):
    """Reads its rows at once. The query ``wait`` then stays pending in ``slow``."""

    def __init__(self, database: Database) -> None:
        super().__init__(database)
        self.slow: list[Deferred[None]] = []

    async def query(self, payload):
        rows = b" ".join(self.database.rows)
        if {"commit", "restore"} & set(self._pending):
            self.database.mistakes.append(f"query during {self._pending}")
        if payload.startswith(b"wait"):
            self.slow.append(Deferred())
            await self.slow[-1]
        return rows


def raising(error: BaseException) -> Any:
    def answer() -> None:
        raise error

    return answer


class QueryCase(unittest.SynchronousTestCase):
    cluster: MemoryCluster[Any]

    def driver(self, node: int) -> Any:
        return self.cluster.simulation.node(node).driver

    def begin(self, node: int, payload: bytes = b"", linearizable: bool = True, timeout_s: float = 5.0) -> Any:
        return self.driver(node).query(self.cluster.manager(node).name, payload, linearizable, timeout_s)

    def assert_failed(self, deferred: Any, kind: type, part: str) -> Any:
        error = self.failureResultOf(deferred, kind).value
        self.assertIs(type(error), kind)
        self.assertIn(part, str(error))
        return error


class PlainManagerTests(QueryCase):
    def setUp(self) -> None:
        self.cluster = MemoryCluster(Readable)

    def answering(self, answer: Any) -> Any:
        self.cluster.manager(1).answers[b"q"] = answer
        return self.begin(1, b"q", False)

    def test_query_sees_every_earlier_commit_and_writes_no_entry(self) -> None:
        for node in (2, 3):
            seq = self.cluster.submit(b"%d" % node).seq
            self.assertEqual(self.cluster.query(b"", node=node), b" ".join(self.cluster.manager(1).rows))
        self.cluster.recover()
        self.assertEqual({self.driver(node).view.tail for node in (1, 2, 3)}, {seq})

    def test_isolated_node_answers_only_local_queries(self) -> None:
        self.cluster.submit(b"a")
        self.cluster.recover()
        self.cluster.partition(3)
        self.cluster.submit(b"b")
        self.assertRaises(NoQuorum, self.cluster.query, b"", node=3)
        self.assertEqual(self.cluster.query(b"", "local", node=3), b"a")

    def test_local_query_of_a_new_disk_needs_a_quorum(self) -> None:
        self.patch(self.driver(3), "_is_admitted", False)
        self.patch(self.driver(3), "_check_admission", lambda: None)
        self.cluster.partition(3)
        self.assertRaises(NoQuorum, self.cluster.query, b"", "local", node=3)

    def test_partly_applied_entry_is_hidden_or_awaited(self) -> None:
        self.cluster = MemoryCluster(Sliced)
        self.cluster.manager(3).is_held = True
        self.cluster.submit(b"a")
        query = self.begin(3)
        self.cluster.advance(0.1)
        self.assertEqual(self.cluster.query(b"", "local", node=3), b"")
        self.assertNoResult(query)
        self.cluster.manager(3).is_held = False
        self.assertEqual(self.cluster.wait(query), b"a a")

    def test_method_without_the_interface_is_not_called(self) -> None:
        error = self.assertRaises(ValueError, MemoryCluster(Unreadable).query, b"")
        self.assertIn("must declare txvbcast.interfaces.IQueryableResourceManager", str(error))

    def test_declaration_that_does_not_fit_prevents_the_start(self) -> None:
        for interface, method, part in (
            (IQueryableResourceManager, None, "must define query(payload)"),
            (IQueryableResourceManager, lambda self, cursor, payload: b"", "must define query(payload)"),
            (IQueryableSqlManager, Unreadable.query, "declare IQueryableResourceManager instead"),
        ):
            kind = implementer(interface)(type("Misfit", (Unreadable,), {"query": method}))
            self.assertIn(part, str(self.assertRaises(TypeError, MemoryCluster, kind)))

    def test_invalid_arguments_fail_the_deferred(self) -> None:
        driver = self.driver(1)
        self.assert_failed(driver.query("other", b""), ValueError, "expected one of: list")
        self.assert_failed(driver.query("list", bytes(driver.config.limits.payload + 1)), ValueError, "limits.payload")
        self.assert_failed(driver.query("list", b"", True, 0), ValueError, "timeout")
        self.assert_failed(driver.query("list", "text"), TypeError, "payload")
        self.assertRaises(ValueError, self.cluster.query, b"", "serializable")

    def test_mistakes_of_the_method_fail_only_their_query(self) -> None:
        async def later() -> bytes:
            return b""

        self.assertEqual(self.assert_failed(self.answering(raising(Veto("no"))), Vetoed, "no").who, (1,))
        for error in (KeyError("x"), NoQuorum("x"), SystemExit("x"), ValueError("x\udc80" * 10**6)):
            aborted = self.assert_failed(self.answering(raising(error)), Aborted, f"raised {type(error).__name__}: ")
            self.assertIs(aborted.__cause__, error)
            self.assertLess(len(aborted.reason.encode()), 10_000)
        for answer in (str, lambda: None, later, lambda: succeed(b"")):
            self.assert_failed(self.answering(answer), Aborted, "must return bytes")
        self.assert_failed(self.answering(lambda: bytes(2**23 + 1)), Aborted, "exceeds the limit")
        self.assertEqual(len(self.successResultOf(self.answering(lambda: bytes(2**23)))), 2**23)
        self.cluster.submit(b"a")
        self.assertEqual(self.cluster.query(b""), b"a")

    def test_flood_of_failures_is_logged_once_a_minute(self) -> None:
        events: list[Any] = []
        globalLogPublisher.addObserver(events.append)
        self.addCleanup(globalLogPublisher.removeObserver, events.append)
        for _ in range(2):
            for _ in range(100):
                self.failureResultOf(self.answering(raising(ValueError("two\nlines"))), Aborted)
            self.cluster.advance(queries.LOG_INTERVAL_S)
        lines = [formatEvent(each) for each in events if each["log_namespace"] == "txvbcast.node.queries"]
        self.assertEqual(len(lines), 2)
        self.assertRegex(lines[0], r"test_queries\.py:\d+: .*two\\nlines")

    def test_cancelled_query_does_not_reach_the_manager(self) -> None:
        calls: list[None] = []
        self.cluster.manager(2).answers[b"q"] = lambda: calls.append(None)
        query = self.begin(2, b"q")
        query.cancel()
        self.failureResultOf(query, CancelledError)
        self.cluster.advance(1)
        self.assertEqual(calls, [])

    def test_halted_node_fails_pending_and_later_queries(self) -> None:
        pending = self.begin(2)
        self.driver(2).halt()
        self.failureResultOf(pending, NoQuorum)
        self.failureResultOf(self.begin(2, linearizable=False), NoQuorum)


class DatabaseManagerTests(QueryCase):
    def setUp(self) -> None:
        self.databases = {f"node{node}": Database() for node in (1, 2, 3)}
        self.database = self.databases["node3"]
        self.cluster = MemoryCluster(
            lambda path: ReadableTable(self.databases[path.name]), directory=self.mktemp(), snapshot_every=5
        )
        self.cluster.submit(b"a")
        self.cluster.recover()

    def tearDown(self) -> None:
        self.assertEqual(self.database.mistakes, [])

    def test_queries_wait_for_a_pending_commit(self) -> None:
        self.database.held.add("commit")
        self.cluster.submit(b"b")
        self.cluster.advance(0.1)
        waiting, impatient = [self.begin(3), self.begin(3, b"", False)], self.begin(3, b"", False, 0.1)
        self.cluster.advance(0.2)
        self.assert_failed(impatient, NoQuorum, "timed out")
        self.database.release()
        self.assertEqual([self.cluster.wait(each) for each in waiting], [b"a b", b"a b"])

    def test_pending_query_delays_no_commit_and_is_cancelled_at_its_timeout(self) -> None:
        query = self.begin(3, b"wait", False)
        self.cluster.submit(b"b", "2pc", node=3)
        self.assertNoResult(query)
        self.assertRaises(NoQuorum, self.cluster.wait, query)
        self.assertTrue(self.cluster.manager(3).slow[0].called)

    def test_outage_fails_queries_at_once(self) -> None:
        pending = [self.begin(3), self.begin(3, b"wait", False)]
        self.database.go_down()
        for query in (*pending, self.begin(3), self.begin(3, b"", False)):
            self.assert_failed(query, NoQuorum, "connection refused")
        self.database.come_back()
        self.assertEqual(self.cluster.query(b"", node=3), b"a")

    def test_restore_fails_queries_at_once(self) -> None:
        query = self.begin(3, b"wait", False, 1000)
        self.cluster.partition(3)
        for _ in range(100):
            self.cluster.submit(b"b")
            self.cluster.advance(0.2)
        self.database.held.add("restore")
        self.cluster.heal()
        self.cluster.simulation.run_until(lambda: self.database.waiting, 60, "the restore", 0.01)
        for each in (query, self.begin(3), self.begin(3, b"", False)):
            self.assert_failed(each, NoQuorum, "is being restored")
        self.database.release()
        self.cluster.recover()
        self.assertEqual(self.cluster.query(b"", "local", node=3), b"a" + b" b" * 100)

    def test_doubt_withholds_even_the_result_of_a_running_query(self) -> None:
        query = self.begin(3, b"wait", False)
        self.database.status.refusal = lambda: "the database differs"
        self.cluster.manager(3).slow[0].callback(None)
        for each in (query, self.begin(3), self.begin(3, b"", False)):
            self.assert_failed(each, NoQuorum, "differs")

    def test_replay_is_not_visible(self) -> None:
        self.cluster.submit(b"b")
        self.cluster.recover()
        self.cluster.crash(3)
        self.database.rows, self.database.position, self.database.held = [], (0, 0), {"commit", "restore"}
        self.cluster.restart(3)
        self.cluster.advance(1)
        self.failureResultOf(self.begin(3, b"", False), NoQuorum)
        self.database.release()
        self.cluster.recover()
        self.assertEqual(self.cluster.query(b"", node=3), b"a b")

    def test_database_ahead_of_the_log_is_not_read_without_a_quorum(self) -> None:
        self.cluster.crash(3)
        self.cluster.partition(3)
        self.database.rows, self.database.position = [b"foreign"], (1000, 0)
        self.cluster.restart(3)
        self.cluster.advance(1)
        self.assertTrue(self.driver(3).serves_local_reads)
        self.assertRaises(NoQuorum, self.cluster.query, b"", "local", node=3)

    def test_full_queue_rejects_queries_until_one_ends(self) -> None:
        large = b"wait".ljust(self.driver(3).config.limits.payload)
        for payload, count in ((b"wait", queries.PENDING_MAX), (large, queries.PENDING_BYTES_MAX // len(large))):
            pending = [self.begin(3, payload, False) for _ in range(count)]
            self.assert_failed(self.begin(3, b"", False), Overloaded, "too many pending queries")
            for query in pending:
                query.cancel()
                self.failureResultOf(query, CancelledError)
                self.assertEqual(self.successResultOf(self.begin(3, b"", False)), b"a")
