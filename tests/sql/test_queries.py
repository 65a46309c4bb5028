"""Queries of an SQL manager, on each kind of database."""

import json
import os
import threading
from functools import partial
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import CancelledError, Deferred, gatherResults
from twisted.internet.task import deferLater
from twisted.trial import unittest
from zope.interface import implementer

from tests.patience import WAIT_S
from tests.polling import until
from tests.sql.endless import ENDLESS, running_endless
from tests.sql.servers import run
from tests.sql.support import SOLD, Seats, SqlCase, for_dialects, rows_of
from txvbcast.errors import Aborted, NoQuorum
from txvbcast.interfaces import IQueryableResourceManager
from txvbcast.node.manager_kinds import AdaptedManager
from txvbcast.sql import IQueryableSqlManager, SqlManager, Veto, queries, query_gaps

COUNT = "SELECT count(*) FROM seats"
ALTER = "ALTER TABLE seats ADD COLUMN note INTEGER"


@implementer(IQueryableSqlManager)
class ReadableSeats(Seats):
    """A query is the number of a list of steps, each of which is a statement or a function of the cursor."""

    def __init__(self, name, url):
        super().__init__(name, url)
        self.scripts: list[Any] = []

    def query(self, cursor, payload):
        steps = self.scripts[int(payload)]
        values = [step(cursor) if callable(step) else cursor.execute(step).fetchone()[0] for step in steps]
        return json.dumps([value for value in values if value is not None]).encode()


class GroupedSeats(ReadableSeats):
    group_commit = True


def ask(manager: Any, *steps: Any) -> Deferred[Any]:
    manager.scripts.append(steps)
    return manager.txvbcast_query(b"%d" % (len(manager.scripts) - 1)).addCallback(json.loads)


def raising(error: BaseException) -> Any:
    def step(cursor: Any) -> None:
        raise error

    return step


def catching(sql: str, then: Any = lambda cursor: None) -> Any:
    def step(cursor: Any) -> None:
        try:
            cursor.execute(sql)
        except Exception:  # noqa: BLE001
            then(cursor)

    return step


class Gate:
    """A step that waits in Python until it is opened."""

    def __init__(self) -> None:
        self.arrivals: list[None] = []
        self.opened = threading.Event()

    def __call__(self, cursor: Any) -> None:
        self.arrivals.append(None)
        self.opened.wait(WAIT_S)


class QueryCase(SqlCase):
    kind = ReadableSeats

    def setUp(self) -> Deferred[None]:
        super().setUp()
        for limit in ("LIMIT_TICKS", "STUCK_TICKS"):  # a busy machine must fail no query
            self.patch(queries, limit, 10**6)
        self.database = self.seats(SOLD)
        return Deferred.fromCoroutine(self.start(self.database, self.kind)).addCallback(
            partial(setattr, self, "manager")
        )

    def ask(self, *steps: Any) -> Deferred[Any]:
        return ask(self.manager, *steps)

    def gate(self) -> Gate:
        gate = Gate()
        self.addCleanup(gate.opened.set)
        return gate

    async def begin_endless(self) -> list[Deferred[Any]]:
        """Occupy both connections with a statement."""
        begun: list[None] = []
        pending = [self.ask(COUNT, lambda _: begun.append(None), ENDLESS) for _ in range(2)]
        await until(lambda: len(begun) == 2 and (self.dialect == "sqlite" or running_endless(self.database) == 2))
        return pending

    async def assert_recovered(self, count: int = 1) -> None:
        """Assert that no statement still runs, that both connections work, and that there was no outage."""
        await until(lambda: not running_endless(self.database))
        both = threading.Barrier(2, timeout=WAIT_S)
        results = await gatherResults([self.ask(lambda _: both.wait() < 2, COUNT) for _ in range(2)])
        self.assertEqual((results, self.manager.context.outages), ([[True, count]] * 2, []))


@for_dialects(globals())
class Isolation(QueryCase):
    async def test_query_sees_each_commit_and_no_vote(self) -> None:
        txs = [self.tx(b"a2 ann"), self.tx(b"a3 bob")]
        for tx in txs:
            self.assertIs(await self.manager.prepare(tx), True)
            self.assertEqual(await self.ask(COUNT), [1])
        for count, tx in enumerate(txs, 2):
            await self.manager.commit(tx)
            self.assertEqual(await self.ask(COUNT), [count])

    async def test_statements_share_one_view_while_commits_continue(self) -> None:
        gate = self.gate()
        pending = [self.ask(COUNT, gate, COUNT), self.ask(gate, COUNT, COUNT)]
        await until(lambda: len(gate.arrivals) == 2)
        self.assertEqual(await self.submit(self.manager, b"a2 ann"), b"ok:sold a2")
        gate.opened.set()
        self.assertEqual(await gatherResults(pending), [[1, 1], [1, 1]])
        await self.assert_recovered(2)

    async def test_running_statements_delay_no_commit_dump_or_restore(self) -> None:
        other = await self.start(self.seats(SOLD), self.kind, node_id=2)
        for payload in (b"a2 ann", b"a3 bob"):
            await self.submit(other, payload)
        pending = await self.begin_endless()
        await self.manager.commit(self.tx(b"a2 ann", seq=10))
        await self.manager.snapshot()
        await self.manager.restore(await other.snapshot(), 11)
        await self.submit(self.manager, b"a4 cy")
        for query in pending:
            self.assertNoResult(query)
            query.cancel()
            self.failureResultOf(query, CancelledError)
        await self.assert_recovered(4)


@for_dialects(globals())
class GroupedIsolation(Isolation):
    kind = GroupedSeats

    async def test_query_sees_a_whole_group_once_its_first_commit_has_returned(self) -> None:
        txs = [self.tx(b"b%d ann" % number, seq=10, index=number) for number in range(5)]
        self.manager.txvbcast_groups.following = txs[1:]
        await self.manager.commit(txs[0])
        self.assertEqual(await self.ask(COUNT), [6])


@for_dialects(globals())
class Failures(QueryCase):
    async def test_database_refuses_writes(self) -> None:
        hidden = self.pick(
            sqlite=["WITH t AS (SELECT 1) DELETE FROM seats"],
            postgresql=[
                "WITH t AS (DELETE FROM seats RETURNING 1) SELECT * FROM t",
                "SELECT set_config('transaction_read_only', 'off', true)",
                "SELECT * FROM seats FOR UPDATE",
                "SELECT * FROM seats FOR SHARE",
            ],
            mariadb=["SELECT * FROM seats FOR UPDATE"],
        )
        for sql in ("DELETE FROM seats", "UPDATE txvbcast_position SET seq = 7", *hidden):
            await self.assert_fails(self.ask(catching(sql)), "cannot write", error=Aborted)
        for sql in ("COMMIT", "PRAGMA query_only = OFF"):
            await self.assert_fails(self.ask(sql), "query() cannot run", "only SELECT, WITH", error=ValueError)
        await self.assert_fails(self.ask("SELECT 1; COMMIT; DELETE FROM seats"), error=Aborted)
        self.assertEqual(rows_of(self.database), [("a1", "old")])
        await self.assert_recovered()

    async def test_errors_fail_only_their_query(self) -> None:
        await self.assert_fails(self.ask(raising(Veto("no"))), "no", error=Veto)
        await self.assert_fails(self.ask(raising(KeyError("key"))), "key", error=KeyError)
        await self.assert_fails(self.ask(raising(NoQuorum("own"))), "raised NoQuorum: own", error=Aborted)
        await self.assert_fails(self.ask("SELECT unknown_column FROM seats"), "unknown_column", error=Aborted)
        await self.assert_fails(self.ask(catching("SELECT unknown_column FROM seats")), error=Aborted)
        invalid = self.pick(
            sqlite="SELECT json('{')", postgresql="SELECT 1 / 0", mariadb="SELECT (SELECT 1 UNION SELECT 2)"
        )
        await self.assert_fails(self.ask(catching(invalid, raising(Veto("bad")))), "bad", error=Veto)
        await self.assert_recovered()

    async def test_cursor_is_invalid_after_its_query(self) -> None:
        cursors: list[Any] = []
        await self.ask(cursors.append)
        self.assertIn("after query() had returned", str(self.assertRaises(ValueError, cursors[0].execute, COUNT)))

    async def test_time_limit_ends_the_statements(self) -> None:
        pending = await self.begin_endless()
        queued = self.ask(COUNT)
        self.patch(queries, "LIMIT_TICKS", 1)
        for query in pending:
            await self.assert_fails(query, "exceeded the time limit", error=Aborted)
        self.patch(queries, "LIMIT_TICKS", 10**6)
        self.assertEqual(await queued, [1])
        await self.assert_recovered()

    async def test_methods_that_hang_fail_later_queries_and_run_no_further_statement(self) -> None:
        gate, after = self.gate(), []
        pending = [self.ask(gate, COUNT, after.append) for _ in range(2)]
        await until(lambda: len(gate.arrivals) == 2)
        self.patch(queries, "STUCK_TICKS", 1)
        for query in pending:
            query.cancel()
            self.failureResultOf(query, CancelledError)
        await self.assert_fails(self.ask(COUNT), "cannot be ended", error=NoQuorum)
        self.database.query(ALTER)  # on a server, it waits for the queries' transactions to end
        if self.dialect == "sqlite":
            self.assertEqual(self.database.query("PRAGMA wal_checkpoint(TRUNCATE)"), [(0, 0, 0)])
        self.patch(queries, "STUCK_TICKS", 10**6)
        gate.opened.set()
        await self.assert_recovered()
        self.assertEqual(after, [])

    async def test_queries_share_two_threads_and_a_cancelled_one_never_runs(self) -> None:
        gate, threads = self.gate(), set()
        pending = [self.ask(lambda _: threads.add(threading.get_ident()), gate, COUNT) for _ in range(20)]
        pending[10].cancel()
        self.failureResultOf(pending.pop(10), CancelledError)
        gate.opened.set()
        self.assertEqual(await gatherResults(pending), [[1]] * 19)
        self.assertEqual((len(threads), len(gate.arrivals)), (2, 19))

    async def test_database_that_has_lost_commits_is_not_read(self) -> None:
        await self.submit(self.manager, b"a2 ann")
        self.assertEqual(await self.ask(COUNT), [2])
        self.database.query("UPDATE txvbcast_position SET seq = 3")
        await self.assert_fails(self.ask(COUNT), "has lost commits", error=NoQuorum)

    async def test_outage_ends_all_queries(self) -> None:
        pending = [*await self.begin_endless(), self.ask(COUNT)]
        self.database.query("UPDATE txvbcast_position SET node_id = 9")
        for query in (*pending, self.ask(COUNT)):
            await self.assert_fails(query, "belongs to node 9", error=NoQuorum)
        self.database.query("UPDATE txvbcast_position SET node_id = 1")
        await until(lambda: not self.manager.context.outage)
        self.manager.context.outages.clear()
        await self.assert_recovered()

    async def test_stop_ends_queries_and_their_threads(self) -> None:
        before = set(threading.enumerate())
        pending = [*await self.begin_endless(), self.ask(COUNT)]
        self.assertEqual(len(started := set(threading.enumerate()) - before), 2)
        await self.manager.stop()
        for query in (*pending, self.ask(COUNT)):
            self.failureResultOf(query, NoQuorum)
        await until(lambda: not running_endless(self.database) and not any(each.is_alive() for each in started))


@for_dialects(globals(), "postgresql", "mariadb")
class Servers(QueryCase):
    @property
    def session_id(self) -> str:
        return self.pick(postgresql="SELECT pg_backend_pid()", mariadb="SELECT CONNECTION_ID()")

    async def test_connection_is_reused_and_replaced_when_it_breaks(self) -> None:
        (first,) = await self.ask(self.session_id)
        await self.assert_fails(self.ask("SELECT unknown_column FROM seats"), error=Aborted)
        self.assertEqual(await self.ask(self.session_id), [first])
        kill = self.pick(postgresql="SELECT pg_terminate_backend({}, 10000)", mariadb="KILL {}")
        self.database.query(kill.format(first))
        (second,) = await self.ask(self.session_id)
        running = self.ask(lambda _: self.database.query(kill.format(second)), COUNT)
        await self.assert_fails(running, "cannot read the database", error=NoQuorum)
        await self.assert_recovered()

    async def test_query_leaves_no_state_for_the_next(self) -> None:
        if self.dialect == "mariadb":
            self.database.query("CREATE FUNCTION f() RETURNS INT BEGIN SET div_precision_increment = 9; RETURN 1; END")
        for change, probe in self.pick(
            postgresql=[
                ("SELECT set_config('TimeZone', 'Asia/Tokyo', false)", "SELECT current_setting('TimeZone')"),
                ("SELECT pg_try_advisory_lock(7)", "SELECT count(*) FROM pg_locks WHERE objid = 7"),
            ],
            mariadb=[
                ("SELECT @x := 1", "SELECT @x IS NULL"),
                ("SELECT GET_LOCK('x', 0)", "SELECT IS_FREE_LOCK('x')"),
                ("SELECT LAST_INSERT_ID(7)", "SELECT LAST_INSERT_ID()"),
                ("SELECT f()", "SELECT @@div_precision_increment"),
            ],
        ):
            before, _, changed = await self.ask(probe, change, probe)
            self.assertNotEqual(changed, before, change)
            self.assertEqual(await self.ask(probe), [before], change)

    async def test_commit_behind_a_schema_change_ends_the_queries_that_hold_it_up(self) -> None:
        pending = await self.begin_endless()
        altering = threading.Thread(target=run, args=(self.connect(self.database), ALTER))
        altering.start()
        waiting = self.pick(
            postgresql="SELECT 1 FROM pg_locks WHERE NOT granted",
            mariadb="SELECT 1 FROM information_schema.processlist WHERE state LIKE '%metadata lock'",
        )
        await until(lambda: self.database.query(waiting))
        self.assertEqual(await self.manager.commit(self.tx(b"a2 ann")), b"ok:sold a2")
        for query in pending:
            self.failureResultOf(query, NoQuorum)
        altering.join(WAIT_S)


@for_dialects(globals(), "mariadb")
class SharedLocks(QueryCase):
    async def test_locking_read_does_not_see_a_later_commit(self) -> None:
        gate = self.gate()
        query = self.ask(gate, "SELECT max(owner) FROM seats LOCK IN SHARE MODE")
        await until(lambda: gate.arrivals)
        await self.submit(self.manager, b"a2 zoe")
        gate.opened.set()
        await self.assert_fails(query, "has changed", error=Aborted)

    async def test_commit_ends_a_query_whose_lock_it_meets(self) -> None:
        gate = self.gate()
        query = self.ask(f"{COUNT} LOCK IN SHARE MODE", gate)
        await until(lambda: gate.arrivals)
        self.assertEqual(await self.manager.commit(self.tx(b"a2 ann")), b"ok:sold a2")
        self.failureResultOf(query, NoQuorum)


@for_dialects(globals(), "sqlite")
class WriteAheadLog(QueryCase):
    async def test_log_restarts_although_queries_always_overlap(self) -> None:
        """Each commit finds an open reader, so none of SQLite's own checkpoints could be complete."""
        self.patch(query_gaps, "DUE_PAGES", 30)
        self.patch(query_gaps, "WAIT_TICKS", 10**6)
        gates = [self.gate() for _ in range(100)]
        pending = [self.ask(gate, COUNT) for gate in gates]
        for number, gate in enumerate(gates):
            await until(partial(bool, gate.arrivals))
            await self.submit(self.manager, b"b%d ann" % number)
            gate.opened.set()
        await gatherResults(pending)
        self.assertLess(os.path.getsize(f"{self.server.path_of(self.database.name)}-wal"), 100 * 4096)

    async def test_other_queries_pass_a_slow_one_until_the_log_is_large(self) -> None:
        self.patch(query_gaps, "DUE_PAGES", 1)
        gate = self.gate()
        slow = self.ask(gate, COUNT)
        await until(lambda: gate.arrivals)
        await self.submit(self.manager, b"a2 ann")
        for _ in range(2):
            self.assertEqual(await self.ask(COUNT), [2])
        self.patch(query_gaps, "URGENT_PAGES", 1)
        held = self.ask(COUNT)
        await deferLater(reactor, 0.3)
        self.assertNoResult(held)
        gate.opened.set()
        self.assertEqual([await slow, await held], [[1], [2]])


class DeclarationTests(unittest.SynchronousTestCase):
    def adapt(self, interface: Any, **members: Any) -> AdaptedManager:
        kind = type("Declared", (Seats,), members)
        return AdaptedManager((implementer(interface)(kind) if interface else kind)("seats", "sqlite:///unused"))

    def test_only_the_interface_makes_a_manager_readable(self) -> None:
        self.assertFalse(hasattr(SqlManager, "query"))
        self.assertFalse(self.adapt(None, query=ReadableSeats.query).is_queryable)
        self.assertTrue(self.adapt(IQueryableSqlManager, query=ReadableSeats.query).is_queryable)

    def test_declaration_that_does_not_fit_is_rejected(self) -> None:
        for interface, members, part in (
            (IQueryableResourceManager, {"query": ReadableSeats.query}, "declare IQueryableSqlManager instead"),
            (IQueryableSqlManager, {"query": lambda self, payload: b""}, "must define query(cursor, payload)"),
            (IQueryableSqlManager, {}, "must define query(cursor, payload)"),
        ):
            self.assertIn(part, str(self.assertRaises(TypeError, self.adapt, interface, **members)))
