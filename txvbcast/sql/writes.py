"""Find the tables and columns that a statement writes. Whatever is not recognized is left out."""

from collections.abc import Iterator, Sequence
from typing import Final, Literal, NamedTuple

from txvbcast.sql.literals import NUMBER, TEXT, TIME_WORDS, ZERO
from txvbcast.sql.tokens import Tokens, at, find, name_of, name_parts, split

WriteKind = Literal["insert", "update", "delete"]
Name = tuple[str, ...]

DEFAULT: Final = "default"
NULL: Final = "null"
#: The column's own value, as in ``SET id = id``.
UNCHANGED: Final = "unchanged"
#: Any value but these three, ``ZERO``, ``NUMBER``, ``TEXT`` and the words for a time.
OTHER: Final = ""

_UNKNOWN: Final = ("",)
_VERBS: Final = ("insert", "replace", "update", "delete", "merge")
#: A cast to one of these types makes no value blank.
_EXACT_CASTS: Final = [(each,) for each in ("text", "varchar", "uuid", "date", "timestamp", "timestamptz")]
_MODIFIERS: Final = {
    "sqlite": ("into",),
    "postgresql": ("into", "only"),
    "mariadb": ("into", "ignore", "low_priority", "high_priority", "delayed"),
}


class Write(NamedTuple):
    """One operation on one table. Names are in lower case.

    :ivar name: the parts of the table's name.
    :ivar columns: the columns that get a value, or None if the values are in the order of the table's columns.
    :ivar rows: the distinct rows of values, or none if they are unknown.
    :ivar ignores_errors: whether MariaDB stores a substitute for an invalid value, as with ``INSERT IGNORE``.
    """

    name: Name
    operation: WriteKind
    columns: tuple[str, ...] | None = ()
    rows: frozenset[tuple[str, ...]] = frozenset()
    ignores_errors: bool = False

    @property
    def changes_nothing(self) -> bool:
        """Whether this only assigns columns to themselves."""
        return {value for row in self.rows for value in row} == {UNCHANGED}

    def as_change(self) -> Write:
        """Return this write with ``x = x`` counting as any other assignment."""
        rows = (tuple(OTHER if value == UNCHANGED else value for value in row) for row in self.rows)
        return self._replace(rows=frozenset(rows))

    @property
    def table(self) -> str:
        """The table's name without its schema."""
        return self.name[-1]

    def values(self, names: Sequence[str]) -> dict[str, set[str]]:
        """Return the values that each column gets, given all columns. An insert gives the omitted ones ``DEFAULT``."""
        columns = names if self.columns is None else self.columns
        lacking = DEFAULT if self.columns is None else OTHER
        values = {name: {DEFAULT} for name in names if self.operation == "insert"}
        for index, name in enumerate(columns):
            values[name] = {row[index] if index < len(row) else lacking for row in self.rows} or {OTHER}
        return values


def writes_in(dialect: str, tokens: Tokens) -> list[Write]:
    """Return the writes of one statement, including those in its ``WITH`` clause."""
    tokens = tokens[: find(tokens, ";")]
    ignores_errors = dialect == "mariadb" and "ignore" in tokens
    writes = [write._replace(ignores_errors=ignores_errors) for write in _statement(dialect, tokens) if write.table]
    # RETURNING, and the assignments to another table of a join, can read the time that ON UPDATE has computed.
    is_seen = "returning" in tokens or any(each.operation == "update" and not each.changes_nothing for each in writes)
    return [write.as_change() for write in writes] if is_seen else writes


def _statement(dialect: str, tokens: Tokens) -> Iterator[Write]:
    if at(tokens, 0) == "with":
        for index, token in enumerate(tokens):
            if isinstance(token, tuple) and tokens[index - 1] in ("as", "materialized"):
                yield from _statement(dialect, token)
                if at(tokens, index + 1) in _VERBS:
                    yield from _statement(dialect, tokens[index + 1 :])
                    return
    verb, rest = at(tokens, 0), tokens[3 if at(tokens, 1) == "or" else 1 :]
    if verb == "delete":
        yield from _deletes(dialect, rest)
    elif verb in _VERBS:
        rest = _without_modifiers(dialect, rest)
        table = _table(rest)
        if verb == "update":
            yield from _updates(dialect, rest)
        elif verb == "merge":
            yield from _merges(table, rest)
        else:
            yield _insert(table, rest[3 if at(rest, 1) in ("as", "partition") else 1 :])
            if verb == "replace" and dialect == "mariadb":  # SQLite fires no trigger for the rows that it replaces
                yield Write(table, "delete")
            for index, token in enumerate(rest):
                if token == "update" and rest[index - 1] in ("do", "key") and at(rest, index - 2) != "no":
                    clause = rest[index + (2 if rest[index - 1] == "do" else 1) :]
                    yield _update(table, _assignments(clause, table), dialect)


def _without_modifiers(dialect: str, tokens: Tokens) -> Tokens:
    start = 0
    while at(tokens, start) in _MODIFIERS[dialect]:
        start += 1
    return tokens[start:]


def _table(tokens: Tokens) -> Name:
    return _UNKNOWN if at(tokens, 1) == "&" else tuple(name_parts(at(tokens, 0)))  # U&"…" has escapes


def value_of(tokens: Tokens) -> str:
    """Return ``DEFAULT``, ``NULL`` or the token of a literal if an expression is just that, or else ``OTHER``."""
    first = at(tokens, 0)
    if tokens == ("-", NUMBER):
        return NUMBER
    if first in (NUMBER, TEXT) and tokens[1:2] == ("::",) and tokens[2:] in _EXACT_CASTS:
        return str(first)
    if len(tokens) == 1 or at(tokens, 1) == "as":
        if isinstance(first, tuple):
            return value_of(first)
        if first in (DEFAULT, NULL, ZERO, NUMBER, TEXT, *TIME_WORDS):
            return first
    return OTHER


def _insert(table: Name, tokens: Tokens) -> Write:
    """Read what follows the table's name."""
    columns, first = None, at(tokens, 0)
    if isinstance(first, tuple) and at(first, 0) not in ("select", "with", "values"):
        columns, tokens = tuple(name_of(at(each, 0)) for each in split(first)) or None, tokens[1:]
        if columns and not all(columns):  # so none is known to be omitted
            return Write(table, "insert", None)
    if at(tokens, 0) == "overriding":
        tokens = tokens[3:]
    kind = at(tokens, 0)
    if kind == DEFAULT:
        return Write(table, "insert")
    if kind == "set":
        return _update(table, _assignments(tokens[1:]), "mariadb")._replace(operation="insert")
    rows: list[Tokens] = []
    if kind == "select":
        rows = [tokens[1 : find(tokens, "from", "where")]]
    elif kind in ("values", "value"):
        items = split(tokens[1 : find(tokens, "on", "returning", "union")])
        rows = [row for item in items if isinstance(row := at(item, 0), tuple)]
    cells = [split(row) for row in rows]
    known = (row for row in cells if not any(cell[-1:] == ("*",) for cell in row))
    values = {tuple(map(value_of, row)) for row in known}
    if values and find(tokens, "union", "except", "intersect") < len(tokens):  # further rows may have any value
        values.add((OTHER,) * max(map(len, values)))
    return Write(table, "insert", columns, frozenset(values))


def _assignments(tokens: Tokens, table: Name = ()) -> list[tuple[list[str], str]]:
    """Return the name and the value of each target, given what follows ``SET``.

    :param table: the statement's only table, with which a column may be qualified.
    """
    found = []
    for each in split(tokens[: find(tokens, "from", "where", "returning", "order", "limit", "on")]):
        target, value = at(each, 0), each[find(each, "=", ":=") + 1 :]
        if isinstance(target, tuple):
            row = value[-1] if value else ""
            cells = split(row) if isinstance(row, tuple) and at(row, 0) != "select" else []
            for index, name in enumerate(split(target)):
                found.append((name_parts(at(name, 0)), value_of(cells[index]) if index < len(cells) else OTHER))
        else:
            own, other = name_parts(target), name_parts(at(value, 0))
            is_same = len(value) == 1 and all(own) and (own == other or [*table[-1:], *own] == other)
            found.append((own, value_of(value) or (UNCHANGED if is_same else OTHER)))
    return found


def _update(table: Name, assignments: Sequence[tuple[list[str], str]], dialect: str) -> Write:
    part = 0 if dialect == "postgresql" else -1  # a dot precedes a field there, and follows a table elsewhere
    columns = tuple(name[part] for name, _ in assignments)
    return Write(table, "update", columns, frozenset([tuple(value for _, value in assignments)]))


def _updates(dialect: str, tokens: Tokens) -> Iterator[Write]:
    end = find(tokens, "set")
    if find(tokens[:end], ",", "join", "straight_join") == end:
        yield _update(_table(tokens), _assignments(tokens[end + 1 :], _table(tokens)), dialect)
        return
    tables, assignments = _aliases(tokens[:end]), _assignments(tokens[end + 1 :])
    for alias in dict.fromkeys(name[-2] for name, _ in assignments if len(name) > 1):
        own = [each for each in assignments if each[0][-2:-1] in ([alias], [])]
        yield _update(tables.get(alias, _UNKNOWN), own, dialect)


def _aliases(tokens: Tokens) -> dict[str, Name]:
    """Return the tables of a join by the names that the statement uses for them."""
    references = split(tokens, (",", "join", "straight_join"))
    tables = {name_of(at(each, 0)): _table(each) for each in references}
    return tables | {name_of(at(each, 2 if at(each, 1) == "as" else 1)): _table(each) for each in references}


def _deletes(dialect: str, tokens: Tokens) -> Iterator[Write]:
    tokens = _without_modifiers(dialect, tokens[: find(tokens, "where", "returning", "order")])
    start = find(tokens, "from")
    targets, sources = tokens[:start], _without_modifiers(dialect, tokens[start + 1 :])
    if dialect == "mariadb" and not targets and (using := find(sources, "using")) < len(sources):
        targets, sources = sources[:using], sources[using + 1 :]
    if targets in ((), ("quick",)):
        yield Write(_table(sources), "delete")
    tables = _aliases(sources)
    for target in split(targets):
        yield Write(tables.get(name_of(at(target, 0)), _UNKNOWN), "delete")


def _merges(table: Name, tokens: Tokens) -> Iterator[Write]:
    for clause in split(tokens, ("when",))[1:]:
        action = clause[find(clause, "then") + 1 :]
        if at(action, 0) == "insert":
            yield _insert(table, action[1:])
        elif at(action, 0) == "update":
            yield _update(table, _assignments(action[2:]), "postgresql")
        elif at(action, 0) == "delete":
            yield Write(table, "delete")
