"""Send the statements of several payloads to the database in few round trips.

A write without ``RETURNING`` waits until a result is read, and then travels with the statement that has that result.
Its error therefore surfaces late, possibly in a later payload. No outcome counts before the whole batch has succeeded,
and the caller repeats a failed batch statement by statement.

The caller also does that if a batch takes more than about a second. PostgreSQL's statements without simple parameters
go alone.
"""

import re
from collections.abc import Sequence
from typing import Final

from txvbcast.sql.session import BoundStatement, Reply, Session

#: The most statements in one round trip. More would save little, and hide from the caller how long its work takes.
STATEMENTS_MAX: Final = 200

_WRITE: Final = re.compile(r"\s*(?:INSERT|UPDATE|DELETE|REPLACE)\b", re.IGNORECASE)
_SAVEPOINT: Final = "SAVEPOINT txvbcast"
#: About what a protocol adds to a statement.
_FRAMING_BYTES: Final = 5


class Batch:
    """The statements of an open transaction that have not been sent yet.

    :ivar count: the number of statements that it has received from the application.
    """

    def __init__(self, session: Session) -> None:
        self.count = 0
        self._session = session
        self._queue: list[BoundStatement] = []
        self._size = 0

    def execute(self, sql: str, parameters: Sequence[object] | None) -> Reply | None:
        """Run a statement of the application, or queue it and return None if it has no rows."""
        self.count += 1
        statement = self._session.bind(sql, parameters)
        if statement is None or not self._add(statement):
            self.flush()
            return self._session.execute(sql, parameters)
        if _WRITE.match(sql) and "RETURNING" not in sql.upper():
            return None
        return self._send()

    def rowcount(self) -> int:
        """Send the queued statements, and return the number of rows that the last one has matched."""
        return self._send().rowcount

    def flush(self) -> None:
        """Send the queued statements, if any."""
        if self._queue:
            self._send()

    def set_savepoint(self) -> None:
        """Mark the point to which :meth:`undo` returns."""
        self._add_own(_SAVEPOINT)

    def undo(self) -> None:
        """Undo the statements since the savepoint. They are still sent, because an error of theirs precedes a veto."""
        self._add_own(f"ROLLBACK TO {_SAVEPOINT}")

    def _add_own(self, sql: str) -> None:
        if not self._add(BoundStatement(sql, None, len(sql) + _FRAMING_BYTES)):
            self._session.query(sql)

    def _add(self, statement: BoundStatement) -> bool:
        """Queue a statement, unless it exceeds the session's limit by itself."""
        limit = self._session.batch_bytes
        if self._size + statement.size > limit or len(self._queue) >= STATEMENTS_MAX:
            self.flush()
        if statement.size > limit:
            return False
        self._queue.append(statement)
        self._size += statement.size
        return True

    def _send(self) -> Reply:
        statements, self._queue, self._size = self._queue, [], 0
        if len(statements) == 1:
            return self._session.execute(statements[0].sql, statements[0].parameters)
        return self._session.execute_all(statements)
