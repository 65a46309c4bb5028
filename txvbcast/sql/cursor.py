"""The cursor through which ``apply`` or ``query`` uses the database."""

import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from typing import Any, Final

from txvbcast.sql.batch import Batch
from txvbcast.sql.screen import Screen
from txvbcast.sql.session import NotBatchable, Session
from txvbcast.sql.write_sums import WriteLog

#: The start of a statement that cannot end the transaction, after any parentheses and plain comments.
_ALLOWED: Final = re.compile(
    r"(?:[\s(]|--[^\r\n]*\r?\n|/\*(?!M?!)(?:(?!/\*|\*/).)*\*/)*"
    r"(?:SELECT|INSERT|UPDATE|DELETE|REPLACE|MERGE|WITH|VALUES)\b",
    re.IGNORECASE | re.DOTALL,
)
_WRITES: Final = "INSERT, UPDATE, DELETE, REPLACE, MERGE, "


class Cursor:
    """A subset of PEP 249's cursor that is the same for all databases. It is valid until its method returns.

    Placeholders are ``%s``, and rows are tuples. The first error of a statement decides the method's outcome, even
    if the method catches it, because some databases cannot continue after an error.

    :ivar description: one sequence for each column of the last statement's rows, which begins with the column's name.
        It is None if the statement returns no rows.
    """

    def __init__(
        self, session: Session, screen: Screen | None = None, batch: Batch | None = None, *, is_query: bool = False
    ) -> None:
        """Create a cursor for one run of ``apply`` or ``query``.

        :param screen: checks the statements of a vote.
        :param batch: receives the statements in place of the session.
        """
        self.description: Sequence[Sequence[Any]] | None = None
        self._session, self._screen, self._batch = session, screen, batch
        self._is_query = is_query
        self._rowcount: int | Callable[[], int] = -1
        self._rows: Iterator[tuple[Any, ...]] = iter(())
        self._error: Exception | None = None
        self._writes = WriteLog()

    def execute(self, sql: str, parameters: Sequence[object] | None = None) -> Cursor:
        """Run one statement that reads or writes rows, and return this cursor.

        :param parameters: a value for each ``%s``. If they are given, a percent sign must be written as ``%%``.
        :raises ValueError: the statement is of another kind, such as ``COMMIT`` or ``CREATE TABLE``.
        """
        if self._error is not None:
            raise self._error
        try:
            if not _ALLOWED.match(sql):
                method, writes = ("query", "") if self._is_query else ("apply", _WRITES)
                raise ValueError(
                    f"{method}() cannot run {sql.strip()[:40]!r}; use only SELECT, {writes}WITH and VALUES"
                )
            if parameters is not None and not isinstance(parameters, tuple | list):
                raise TypeError(f"the parameters are a {type(parameters).__name__}; pass a tuple or a list")
            if self._screen is not None and self._screen.check_text(self._session.dialect, sql, parameters):
                self._writes.add(sql, parameters)
            reply = (self._batch or self._session).execute(sql, parameters)
        except Exception as error:
            self._error = error
            raise
        if reply is not None:
            self._rows, self._rowcount, self.description = iter(reply.rows), reply.rowcount, reply.description
        elif self._batch is not None:
            self._rows, self._rowcount, self.description = iter(()), self._batch.rowcount, None
        return self

    @property
    def rowcount(self) -> int:
        """The number of rows that the last statement matched or returned."""
        if not isinstance(self._rowcount, int):
            if self._error is not None:
                raise self._error
            try:
                self._rowcount = self._rowcount()
            except Exception as error:
                self._error = error
                raise
        return self._rowcount

    def executemany(self, sql: str, rows: Iterable[Sequence[object]]) -> Cursor:
        """Run a statement once for each sequence of parameters, and set ``rowcount`` to the total."""
        counts = [self.execute(sql, parameters)._rowcount for parameters in rows]
        known = [each for each in counts if isinstance(each, int)]
        self._rowcount = sum(known) if len(known) == len(counts) else _unknown_total
        self._rows, self.description = iter(()), None
        return self

    def fetchone(self) -> tuple[Any, ...] | None:
        """Return the next row, or None if there is none."""
        return next(self._rows, None)

    def fetchmany(self, size: int = 1) -> list[tuple[Any, ...]]:
        """Return up to ``size`` further rows."""
        return list(islice(self._rows, size))

    def fetchall(self) -> list[tuple[Any, ...]]:
        """Return the remaining rows."""
        return list(self._rows)

    def __iter__(self) -> Iterator[tuple[Any, ...]]:
        return self._rows


def _unknown_total() -> int:
    raise NotBatchable  # a batch reports only its last statement


def writes_of(cursor: Cursor) -> WriteLog:
    """Return the writes that a vote has run through a cursor."""
    return cursor._writes


def invalidate(cursor: Cursor, reason: str = "the cursor was used after apply() had returned") -> Exception | None:
    """Make a cursor reject further statements, and return the first error that it has raised, if any."""
    error, cursor._error = cursor._error, ValueError(reason)
    return error
