"""A sample manager, and a base class that drives managers as a node would, on each kind of database."""

import atexit
import json
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache
from itertools import count
from types import SimpleNamespace
from typing import Any

from twisted.internet.defer import Deferred
from twisted.logger import formatEvent, globalLogPublisher
from twisted.trial import unittest
from zope.interface import implementer

from tests.sql.servers import DIALECTS, Database, temporary_server
from tests.tiers import extended
from txvbcast.errors import StoreError
from txvbcast.interfaces import IDatabaseContext, Refused, Tx, is_veto
from txvbcast.sql import SqlManager, Veto, call_timer, dump_format, supervisor
from txvbcast.wire.messages import Mode

SEATS = "CREATE TABLE seats (seat VARCHAR(10) PRIMARY KEY, owner VARCHAR(10) NOT NULL CHECK (owner <> 'nobody'))"
SOLD = "INSERT INTO seats VALUES ('a1', 'old')"


class Seats(SqlManager):
    """A payload is ``SEAT OWNER``."""

    plugin = "seats"
    tables = ("seats",)

    def keys(self, payload):
        return payload.split()[:1]

    def apply(self, cursor, payload):
        seat, owner = payload.decode().split()
        if taken := cursor.execute("SELECT owner FROM seats WHERE seat = %s", (seat,)).fetchone():
            raise Veto(f"{seat} belongs to {taken[0]}")
        cursor.execute("INSERT INTO seats (seat, owner) VALUES (%s, %s)", (seat, owner))
        return b"sold " + seat.encode()


class Statements(SqlManager):
    """A payload is a JSON list of statements, and its own key."""

    plugin = "statements"
    tables = ("seats",)

    def keys(self, payload):
        return [payload]

    def apply(self, cursor, payload):
        for statement in json.loads(payload):
            cursor.execute(statement)


def statements(*sql: str) -> bytes:
    """Return a payload for :class:`Statements`."""
    return json.dumps(sql).encode()


def applying(function: Callable[[Any, bytes], Any]) -> type[SqlManager]:
    """Return a manager class with this ``apply``."""
    return type("Applying", (Statements,), {"apply": staticmethod(function)})


def replicating(*tables: str) -> type[SqlManager]:
    """Return a manager class with these tables."""
    return type("Replicating", (Statements,), {"tables": tables})


@implementer(IDatabaseContext)
class Context:
    """The node as a manager sees it.

    :ivar outages: every reason that was reported.
    """

    def __init__(self, cluster_id: str, node_id: int) -> None:
        self.cluster_id, self.node_id = cluster_id, node_id
        self.outage = ""
        self.outages: list[str] = []

    def unavailable(self, reason: str) -> None:
        self.outage = reason
        self.outages.append(reason)

    def available(self) -> None:
        self.outage = ""

    def coordinator_also_votes(self, tx: Tx) -> bool:
        return not tx.flight.startswith(f"{self.node_id}.")


_servers = ExitStack()
atexit.register(_servers.close)


@cache
def shared_server(dialect: str) -> Any:
    """Return this process's server, because starting one for each test would take too long."""
    return _servers.enter_context(temporary_server(dialect))


class SqlCase:
    """A mixin for tests, from which :func:`for_dialects` derives a test case for each database."""

    dialect: str

    def setUp(self) -> None:
        self.server = shared_server(self.dialect)
        self._flights, self._seqs = count(1), count(10)
        self.logged: list[str] = []
        for limit in ("SILENT_TICKS", "SEVER_TICKS", "SLOW_TICKS"):  # a busy machine must cause no outage
            self.patch(supervisor, limit, 10**6)
        self.patch(call_timer, "BATCH_TICKS", 10**6)

        def observe(event: dict[str, Any]) -> None:
            if event.get("log_namespace") == "txvbcast.sql":
                self.logged.append(formatEvent(event))

        globalLogPublisher.addObserver(observe)
        self.addCleanup(globalLogPublisher.removeObserver, observe)

    def pick(self, **by_dialect: Any) -> Any:
        """Return the argument that is named after this test's dialect."""
        return by_dialect[self.dialect]

    def dump_without_row_ids(self) -> None:
        """Make dumps omit SQLite's undeclared ``rowid``, as those in old snapshots and backups do."""

        def without(session: Any, *more: Any, write: Any = dump_format.write) -> Any:
            return write(SimpleNamespace(dialect=session.dialect, dump=session.dump, row_id_name=lambda _: ""), *more)

        self.patch(dump_format, "write", without)

    def seats(self, *more: str) -> Database:
        """Create a database with the table of :class:`Seats`."""
        return self.server.create_database(SEATS, *more)

    def connect(self, database: Database) -> Any:
        """Open the connection of another application."""
        connection = database.connect()
        self.addCleanup(connection.close)
        return connection

    def launch(self, url: str, kind: type = Seats, node_id: int = 1, cluster_id: str = "c1") -> tuple[Any, Deferred]:
        """Create a manager with the attribute ``context``, and return it with its pending start."""
        manager = kind("seats", url)
        manager.context = Context(cluster_id, node_id)
        self.addCleanup(lambda: Deferred.fromCoroutine(manager.stop()))
        return manager, Deferred.fromCoroutine(manager.start(manager.context))

    async def start(self, database: Database, kind: type = Seats, node_id: int = 1, cluster_id: str = "c1") -> Any:
        manager, starting = self.launch(database.url, kind, node_id, cluster_id)
        try:
            await starting
        except Exception:
            await manager.stop()
            raise
        return manager

    def tx(self, payload: bytes, origin: int = 1, seq: int | None = None, index: int = 0) -> Tx:
        """Return a transaction in a new flight, by default with the next seq."""
        seq = next(self._seqs) if seq is None else seq
        return Tx("seats", payload, Mode.TWO_PHASE, f"{origin}.1.{next(self._flights)}", index, seq)

    async def submit(self, manager: Any, payload: bytes) -> bytes:
        """Vote and commit."""
        tx = self.tx(payload)
        self.assertIs(await manager.prepare(tx), True)
        return await manager.commit(tx)

    def assert_refused(self, vote: object, reason: str, *, retry: bool, veto: bool = False) -> None:
        self.assertIsInstance(vote, Refused)
        self.assertIn(reason, vote.reason)
        self.assertEqual((vote.retry, is_veto(vote)), (retry, veto), vote)

    async def assert_fails(self, call: Any, *parts: str, error: type[Exception] = StoreError) -> str:
        """Assert that an awaitable raises an error whose message has these parts, and return the message."""
        with self.assertRaises(error) as caught:
            await call
        for part in parts:
            self.assertIn(part, str(caught.exception))
        return str(caught.exception)

    def assert_logged(self, part: str) -> None:
        self.assertTrue(any(part in line for line in self.logged), (part, self.logged))


def rows_of(database: Database) -> list[tuple[Any, ...]]:
    return database.query("SELECT * FROM seats ORDER BY seat")


async def checksum(manager: Any) -> tuple[str, int]:
    view = await manager.open_checksum()
    try:
        return view.columns, await view.compute()
    finally:
        view.close()


def for_dialects(namespace: dict[str, Any], *dialects: str) -> Callable[[type], type]:
    """Return a class decorator that adds a test case to ``namespace`` for each of ``dialects``, or for all."""

    def derive(mixin: type) -> type:
        for dialect in dialects or DIALECTS:
            name = f"{dialect.capitalize()}{mixin.__name__}Tests"
            case = type(name, (mixin, unittest.TestCase), {"dialect": dialect, "__module__": mixin.__module__})
            namespace[name] = case if dialect == "sqlite" else extended(case)
        return mixin

    return derive
