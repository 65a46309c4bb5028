"""Run queries on a read-only connection, each in a transaction of its own. The calls block."""

from collections.abc import Callable
from contextlib import suppress

import attrs

from txvbcast.errors import Aborted, SubmissionError, Veto
from txvbcast.sql.cursor import Cursor, invalidate
from txvbcast.sql.database import Database
from txvbcast.sql.faults import Fault, Kind
from txvbcast.sql.position import PositionRow
from txvbcast.sql.session import Session


@attrs.define(eq=False)
class QueryRun:
    """One call of a manager's ``query``, which another thread may abandon.

    :ivar cursor: set just before the call. A delay until then is not the query's fault.
    :ivar result: the value that the call has returned.
    :ivar error: the reason why the query has failed by its own fault, if it has.
    """

    payload: bytes
    cursor: Cursor | None = None
    is_abandoned: bool = False
    result: object = None
    error: BaseException | None = None

    def abandon(self) -> None:
        """Make all further statements fail. The current one ends when the connection is severed."""
        self.is_abandoned = True
        if self.cursor is not None:
            invalidate(self.cursor, "the query was cancelled")


class QueryConnection:
    """A connection that opens when it is needed. One thread uses it, but any thread may call :meth:`sever`.

    :param number: distinguishes it on the server from the manager's other connections for queries.
    :ivar log_pages: the result of :meth:`.Session.log_pages` after the latest query.
    """

    def __init__(self, database: Database, number: int, method: Callable[[Cursor, bytes], object]) -> None:
        self.log_pages = 0
        self._database, self._purpose, self._method = database, f"query {number}", method
        self._session: Session | None = None

    def run(self, query: QueryRun) -> None:
        """Call the method, and store its outcome in ``query``.

        :raises Fault: the database has failed, and another node's may not.
        """
        try:
            session = self._begin(query)
            with session.translating():
                self._call(session, query)
        except BaseException:
            self.close()
            raise
        is_reusable = False
        with suppress(Exception):  # the outcome is complete
            is_reusable = session.end_query()
            self.log_pages = session.log_pages()
        if not is_reusable:
            self.close()

    def _begin(self, query: QueryRun) -> Session:
        if self._session is not None:
            with suppress(Fault):  # the server may have closed the idle connection
                return self._fix_view(self._session)
            self.close()
        _require_wanted(query)
        session = self._connect()
        with session.translating():
            session.claim(self._row.role(self._purpose))
            session.restrict_to_queries()
        return self._fix_view(session)

    def _connect(self) -> Session:
        session = self._session = self._database.new_session()
        self._row = PositionRow(session, *self._database.owner)
        with session.translating():
            session.connect()
        return session

    def _fix_view(self, session: Session) -> Session:
        database = self._database
        earliest = database.position  # it is read first, because commits continue
        with session.translating():
            rows = session.begin_query(self._row.select, database.tables)
        self._row.expect_at_least(rows, earliest)
        database.verify_identity(rows)
        return session

    def _call(self, session: Session, query: QueryRun) -> None:
        cursor = query.cursor = Cursor(session, is_query=True)
        _require_wanted(query)
        try:
            query.result = self._method(cursor, query.payload)
        except SubmissionError as error:  # the node must not take it for an error of this package
            query.error = Aborted(f"query() raised {type(error).__name__}: {error}")
        except BaseException as error:  # noqa: BLE001 - the caller receives it
            query.error = error
        # As in ``apply``, a statement's error counts even if the method has caught it.
        failed = invalidate(cursor, "the cursor was used after query() had returned")
        if not isinstance(failed, session.errors):
            query.error = failed or query.error
            return
        fault = session.fault(failed)
        if session.is_write_refusal(failed):
            query.error = Aborted(f"a query cannot write or lock rows; submit a transaction instead: {fault}")
        elif fault.kind in (Kind.SERVER, Kind.LOCK):
            raise fault
        elif not (fault.is_deterministic and isinstance(query.error, Veto)):
            query.error = Aborted(str(fault))

    def sever(self) -> None:
        """Make the pending call fail. This does not block."""
        if (session := self._session) is not None:
            session.sever()

    def release(self) -> None:
        """End the transaction of a severed connection whose thread is stuck in the method. This may block."""
        if (session := self._session) is not None:
            session.release()

    def close(self) -> None:
        """Disconnect. The next query connects again."""
        session, self._session = self._session, None
        if session is not None:
            session.close()

    def evict(self) -> None:
        """End an abandoned query on the server, which notices no closed connection until it sends a row."""
        self.close()
        try:
            with suppress(Fault), (session := self._connect()).translating():
                session.evict(self._row.role(self._purpose))
        finally:
            self.close()


def _require_wanted(query: QueryRun) -> None:
    if query.is_abandoned:
        raise Fault(Kind.SERVER, "the query was cancelled")
