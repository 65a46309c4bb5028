"""Screen the statements of a vote for effects that other nodes, replays or backups would not reproduce."""

import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from textwrap import shorten
from typing import Final, NamedTuple

from txvbcast.sql.faults import Fault, Kind
from txvbcast.sql.given import given_by
from txvbcast.sql.schema import Input
from txvbcast.sql.session import Session
from txvbcast.sql.tokens import levels_of, name_of, outline, tokenize
from txvbcast.sql.triggers import Trigger, after_triggers, effects_of, read_trigger
from txvbcast.sql.volatile import compared_words, volatile_source
from txvbcast.sql.writes import DEFAULT, Write, writes_in

#: The number of statements, and of writes, whose analysis is kept. It exceeds what an application usually has.
CACHED_MAX: Final = 1024
#: A longer outline is analysed each time, which limits the cache's memory.
CACHED_CHARS_MAX: Final = 8192
#: Defaults and triggers are kept this many times as long as it took to read them, so that costs 0.5 % of the time.
SCHEMA_LIFETIME_FACTOR: Final = 200
#: They are read again after this long in any case. Until then, a new default or trigger goes unnoticed.
SCHEMA_LIFETIME_MAX_S: Final = 10.0

_ADVICE: Final = "put the value into the payload"


class _Statement(NamedTuple):
    """The analysis of a statement's text, which no schema change affects.

    :ivar compared: see :func:`~txvbcast.sql.volatile.compared_words`.
    :ivar names: all names in the statement, if it has such a comparison.
    """

    source: str = ""
    writes: tuple[Write, ...] = ()
    compared: tuple[tuple[str, str], ...] = ()
    names: frozenset[str] = frozenset()


class _Rules(NamedTuple):
    schema: str
    inputs: dict[str, Input]
    triggers: list[Trigger]


def _analyse(dialect: str, text: str) -> _Statement:
    with suppress(RecursionError):
        tokens = tokenize(text)
        compared = tuple(compared_words(tokens)) if dialect == "postgresql" else ()
        names = frozenset(name_of(each) for level in levels_of(tokens) for each in level) if compared else frozenset()
        return _Statement(volatile_source(dialect, tokens), tuple(writes_in(dialect, tokens)), compared, names)
    return _Statement()


_analyse_cached = lru_cache(maxsize=CACHED_MAX)(_analyse)


class Screen:
    """The checks of one database's votes. A commit has none, because the nodes' schemas and lists may differ."""

    def __init__(self, tables: Sequence[str]) -> None:
        self._tables = {name.lower(): name for name in tables}
        self._pending: dict[_Statement, None] = {}
        self._rules: dict[str, _Rules] = {}
        self._harmless: set[_Statement] = set()
        self._read_s = self._lifetime_s = 0.0

    def begin(self) -> None:
        """Begin a vote."""
        self._pending.clear()

    def check_text(self, dialect: str, sql: str, parameters: Sequence[object] | None) -> bool:
        """Check a statement before it runs, and return whether it writes.

        :raises ValueError: it writes a table that is not replicated.
        :raises Fault: it uses a volatile function.
        """
        text = outline(dialect, sql, parameters)
        statement = (_analyse_cached if len(text) <= CACHED_CHARS_MAX else _analyse)(dialect, text)
        for write in statement.writes:
            if write.table not in self._tables:
                raise ValueError(_unlisted(write))
        if statement.source:
            excerpt = shorten(sql[:200], 70, placeholder=" ...")
            raise Fault(Kind.VOLATILE, f"the statement {excerpt!r} uses {statement.source}; {_ADVICE}")
        if statement.writes or statement.compared:
            self._pending[statement] = None
        return bool(statement.writes)

    def check_schema(self, session: Session) -> None:
        """Raise ``Fault`` if a default or a trigger has made the vote's statements volatile.

        This follows ``apply``, which then holds its tables' locks, and cannot notice the queries of the catalog.
        """
        if time.monotonic() >= self._read_s + self._lifetime_s:
            self._forget()
        is_cached = bool(self._rules)
        cause = self._cause(session)
        if cause and is_cached:  # the user may have followed the advice meanwhile
            self._forget()
            cause = self._cause(session)
        if cause:
            raise Fault(Kind.VOLATILE, cause)

    def _forget(self) -> None:
        self._rules.clear()
        self._harmless.clear()
        self._read_s, self._lifetime_s = time.monotonic(), 0.0

    def _rules_of(self, session: Session, table: str) -> _Rules:
        if table not in self._rules:
            began_s, name = time.monotonic(), self._tables[table]
            inputs = {each.name.lower(): each for each in session.inputs(name)}
            triggers = [read_trigger(session.dialect, *row) for row in session.triggers(name)]
            self._rules[table] = _Rules(session.schema_of(name).lower(), inputs, triggers)
            lifetime_s = self._lifetime_s + SCHEMA_LIFETIME_FACTOR * (time.monotonic() - began_s)
            self._lifetime_s = min(lifetime_s, SCHEMA_LIFETIME_MAX_S)
        return self._rules[table]

    def _is_listed(self, session: Session, write: Write) -> bool:
        if write.table not in self._tables:
            return False
        return len(write.name) == 1 or self._rules_of(session, write.table).schema in ("", write.name[-2])

    def _cause(self, session: Session) -> str:
        for statement in self._pending:
            if statement not in self._harmless:
                with suppress(RecursionError):
                    for cause in self._causes(session, statement):
                        return cause
                if len(self._harmless) >= CACHED_MAX:
                    self._harmless.clear()
                self._harmless.add(statement)
        return ""

    def _causes(self, session: Session, statement: _Statement) -> Iterator[str]:
        writes, is_listed = list(statement.writes), partial(self._is_listed, session)
        yield from (_unlisted(write) for write in writes if not is_listed(write))  # a namesake in another schema
        for write in writes:  # it grows by the writes of triggers
            rules, table = self._rules_of(session, write.table), self._tables[write.table]
            values = write.values(list(rules.inputs))
            given = given_by(session.dialect, write, rules.inputs)
            given = after_triggers(rules.triggers, write.operation, values, given)
            # MariaDB computes ON UPDATE even for a row that it then leaves as it was, and a trigger can see that time.
            is_idle = write.changes_nothing and not any(
                trigger.fires_for(write.operation, values) for trigger in rules.triggers
            )
            for trigger in rules.triggers:
                effects = effects_of(session.dialect, trigger, write.operation, values, given, is_listed)
                if effects.source:
                    yield (
                        f"trigger {trigger.name!r} of table {table!r} uses {effects.source}; "
                        f"drop or rewrite the trigger on every node, and {_ADVICE}"
                    )
                values |= {name: {value} for name, value in effects.assigned.items()}
                # In a trigger, x = x can assign a local variable to a column.
                writes += [each for each in dict.fromkeys(map(Write.as_change, effects.writes)) if each not in writes]
            sets_row_id = session.dialect == "sqlite" and len(values) > len(rules.inputs)  # no other name is accepted
            for column in rules.inputs.values():
                if column.name.lower() in values:
                    source = _column_source(session.dialect, write, column, values[column.name.lower()], sets_row_id)
                elif write.operation == "update" and (column.is_watched or not is_idle):
                    source = column.on_update
                else:
                    continue
                if source:
                    yield (
                        f"column {column.name!r} of table {table!r} gets its value from {source}; "
                        "let apply() set it to a value from the payload, or change the column on every node"
                    )
        for name, word in statement.compared:
            tables = [self._rules_of(session, table).inputs for table in self._tables if table in statement.names]
            if (columns := [each[name] for each in tables if name in each]) and all(
                word in column.clock_values for column in columns
            ):
                yield f"a statement compares column {columns[0].name!r} with the time {word}; {_ADVICE}"


def _unlisted(write: Write) -> str:
    return f"apply() writes table {'.'.join(write.name)!r}, which backups would lack; add it to 'tables'"


def _column_source(dialect: str, write: Write, column: Input, given: set[str], sets_row_id: bool) -> str:
    """Return the volatile source from which a write fills a column that it sets, or an empty string."""
    for value in given.intersection(column.clock_values):
        return f"the clock, because it is set to {value}"
    is_counted = write.operation == "insert" or dialect == "postgresql"
    if is_counted and not sets_row_id and not given.isdisjoint(column.counted_values):
        return column.counter
    if DEFAULT in given and (source := volatile_source(dialect, tokenize(outline(dialect, column.default)))):
        return f"its default, which uses {source}"
    return ""
