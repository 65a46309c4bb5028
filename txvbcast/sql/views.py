"""Fixed views of a database, from which dumps and checksums are read while later transactions commit."""

from collections.abc import Callable, Generator
from contextlib import closing, suppress
from itertools import count
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure
from zope.interface import implementer

from txvbcast.errors import StoreError
from txvbcast.interfaces import ISnapshotView
from txvbcast.sql import dump_format
from txvbcast.sql.database import Database, describe
from txvbcast.sql.faults import Fault
from txvbcast.sql.position import Position, PositionRow
from txvbcast.sql.schema import EMPTY, Table, digest_of, signature_of
from txvbcast.sql.supervisor import Supervisor
from txvbcast.sql.worker import Worker

#: The limit for fixing a view. The node applies nothing meanwhile.
OPEN_TIMEOUT_S: Final = 10.0
#: The same limit in a periodic check, for which no transaction should miss its deadline.
PERIODIC_OPEN_TIMEOUT_S: Final = 2.0
#: The limit for one chunk of a dump, in case only this connection hangs. A frozen server is noticed sooner.
READ_TIMEOUT_S: Final = 120.0


@implementer(ISnapshotView)
class View:
    """A view with its own connection and thread. Its methods fail with ``StoreError``.

    :ivar columns: a string that is equal on two nodes exactly if their checksums can be compared.
    :ivar table_sums: the row count and checksum of each table, after :meth:`compute`.
    :ivar is_periodic: whether it belongs to a periodic check, and is dropped when a transaction meets a lock.
    """

    def __init__(
        self, reactor: Any, database: Database, number: int, on_close: Callable[[], object], is_periodic: bool
    ) -> None:
        self.columns = ""
        self.table_sums: dict[str, tuple[int, str]] = {}
        self.is_periodic = is_periodic
        self._role = ""
        self._is_scan = False
        self._reactor, self._database, self._number, self._on_close = reactor, database, number, on_close
        self._session = database.new_session()
        self._worker = Worker(reactor, f"sql-{database.name}-view")
        self._tables: list[Table] = []
        self._chunks: Generator[bytes] | None = None
        self._pending: Deferred[Any] | None = None
        self._is_closed = False

    def fix(self, position: Position) -> Deferred[None]:
        """Connect, and fix the view of a database that must be at ``position``."""
        timeout_s = PERIODIC_OPEN_TIMEOUT_S if self.is_periodic else OPEN_TIMEOUT_S
        return self._run(lambda: self._fix(position), timeout_s)

    def _fix(self, position: Position) -> None:
        session, database = self._session, self._database
        row = PositionRow(session, *database.owner)
        session.connect()
        self._role = row.role(f"view {self._number}")
        session.claim(self._role)
        session.begin_view(database.tables)
        row.expect(session.query(row.select), position)
        self._tables = describe(session, database.tables)
        self._chunks = dump_format.write(session, position, self._tables)
        self.columns = signature_of(session.dialect, self._tables)

    def read(self) -> Deferred[bytes]:
        """Return the next chunk of the dump, or empty bytes at its end."""
        return self._run(lambda: next(self._chunks or iter(()), b""), READ_TIMEOUT_S)

    def compute(self) -> Deferred[int]:
        """Return a checksum of all rows, which is below 2**63 and does not depend on their order."""
        self._is_scan = True
        return self._run(self._compute, None)

    def _compute(self) -> int:
        sums = {table: self._session.sum_rows(table) for table in self._tables if not self._is_closed}
        if self._is_closed:
            raise StoreError("cannot read the database: the view is closed")
        self.table_sums = {table.name: (each[0], digest_of({table: each})) for table, each in sums.items()}
        digits = digest_of(sums)
        return 0 if digits == EMPTY else int(digits, 16) >> 1

    def _run[T](self, call: Callable[[], T], timeout_s: float | None) -> Deferred[T]:
        def translated() -> T:
            try:
                with self._session.translating():
                    return call()
            except Fault as fault:
                raise StoreError(f"cannot read the database: {fault}") from fault

        def on_ended(outcome: Any) -> Any:
            if timer is not None and timer.active():
                timer.cancel()
            if isinstance(outcome, Failure):
                self.close()  # a further read would find the generator exhausted, and so report the dump's end
            return outcome

        if self._is_closed:
            raise StoreError("cannot read the database: the view is closed")
        timer = None if timeout_s is None else self._reactor.callLater(timeout_s, self.abandon)
        pending = self._pending = self._worker.run(translated)
        return pending.addBoth(on_ended)

    def abandon(self, reason: str = "it does not respond") -> None:
        """Fail the pending call, and close the view."""
        if self._pending is not None and not self._pending.called:
            self._pending.errback(StoreError(f"cannot read the database: {reason}"))
        self.close()

    def close(self) -> None:
        """Release the view, without blocking."""
        if not self._is_closed:
            self._is_closed = True
            if self._worker.pending:
                self._session.sever()
            if self._worker.pending and self._is_scan:
                # The number stays taken meanwhile, or the next view could be evicted instead.
                self._worker.stop(self._evict).addBoth(lambda _: self._on_close())
            else:
                self._worker.stop(self._disconnect)
                self._on_close()

    def _evict(self) -> None:
        """End a scan on the server, which keeps its locks and notices no closed connection until it sends a row."""
        self._disconnect()
        with closing(self._database.new_session()) as session, suppress(Fault), session.translating():
            session.connect()
            session.evict(self._role)

    def _disconnect(self) -> None:
        self._session.close()
        if self._chunks is not None:
            with suppress(*self._session.errors):
                self._chunks.close()


class Views:
    """The open views of one database."""

    def __init__(self, reactor: Any, database: Database, supervisor: Supervisor) -> None:
        self._reactor, self._database, self._supervisor = reactor, database, supervisor
        self._open: dict[int, View] = {}
        supervisor.on_sever.add(self._abandon_all)
        supervisor.on_lock.add(self._drop_periodic)

    async def open(self, first: Callable[[], None], is_periodic: bool = False) -> View:
        """Run ``first`` on the main connection, and then fix a view.

        :raises StoreError: the database is unavailable.
        """
        try:
            await self._supervisor.attempt(first)
            number = next(each for each in count() if each not in self._open)
            view = View(self._reactor, self._database, number, lambda: self._open.pop(number), is_periodic)
            self._open[number] = view
            await self._supervisor.unless_frozen(view.fix(self._database.position))
        except Fault as fault:
            raise StoreError(f"cannot read the database: {fault}") from fault
        return view

    def _abandon_all(self) -> None:
        for view in tuple(self._open.values()):
            view.abandon()

    def _drop_periodic(self) -> None:
        """Drop a periodic scan, because an ``ALTER TABLE`` that waits for it blocks all later statements."""
        for view in tuple(self._open.values()):
            if view.is_periodic:
                view.abandon("the scan was dropped, because a transaction has met a lock")
