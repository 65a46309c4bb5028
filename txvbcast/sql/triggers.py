"""Follow a write through a trigger, to find whether a volatile value reaches the replicated rows or the result.

A trigger's conditions count as true, except those that the statement decides: tests of ``TG_OP``, of whether a new
value is ``NULL``, and of whether a column has changed.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

from txvbcast.sql.tokens import Tokens, at, find, levels_of, name_of, name_parts, outline, split, tokenize
from txvbcast.sql.volatile import volatile_source
from txvbcast.sql.writes import DEFAULT, NULL, Write, WriteKind, value_of, writes_in

#: An expression, and whether it must be true or false.
_Condition = tuple[Tokens, bool]

_EQUAL: Final = (("=",), ("<=>",), ("is",), ("is", "not", "distinct"))
_UNEQUAL: Final = (("<>",), ("!=",), ("is", "not"), ("is", "distinct"))
_NOTICES: Final = ("debug", "log", "info", "notice", "warning")


class _Step(NamedTuple):
    conditions: tuple[_Condition, ...]
    tokens: Tokens


class Trigger(NamedTuple):
    """A trigger of a replicated table.

    :ivar columns: the columns after ``UPDATE OF``, if any.
    """

    name: str
    is_before: bool
    operations: frozenset[str]
    columns: frozenset[str]
    steps: tuple[_Step, ...]


class Effects(NamedTuple):
    """The effects of a trigger on the replicated tables.

    :ivar source: the volatile function on which they depend, or an empty string.
    :ivar assigned: the values that it gives to columns of the new row.
    """

    source: str
    assigned: dict[str, str]
    writes: list[Write]


def read_trigger(dialect: str, name: str, definition: str, body: str) -> Trigger:
    """Read one row of :meth:`txvbcast.sql.session.Session.triggers`."""
    tokens = tokenize(outline(dialect, definition))
    events, rest = tokens[: find(tokens, "on")], tokens[find(tokens, "on") + 2 :]
    end = find(rest, "begin", "execute")
    when = rest[find(rest, "when") + 1 : end]
    code = tokenize(outline(dialect, body)) if body else rest[end:]
    return Trigger(
        name,
        "before" in events,
        frozenset(each for each in ("insert", "update", "delete") if each in events),
        frozenset(name_of(at(each, 0)) for each in split(events[find(events, "of") + 1 :])),
        tuple(_steps(code, [(when, True)] if when else [])),
    )


def _steps(code: Tokens, always: list[_Condition]) -> Iterator[_Step]:
    """Yield the simple statements, each with the conditions of the branches that enclose it."""
    blocks: list[tuple[Tokens | None, list[_Condition]]] = [(None, always)]  # with the subject of a CASE
    for piece in split(code, (";",)):
        while piece:
            word, (subject, branches) = piece[0], blocks[-1]
            end = 1
            if word == "end":
                end = len(piece)
                if at(piece, 1) in ("if", "case") and len(blocks) > 1:
                    blocks.pop()
            elif word == "case":
                end = find(piece, "when")
                blocks.append(((*piece[1:end], "=") if end > 1 else (), []))
            elif word in ("if", "elsif", "elseif", "when", "else"):
                if word == "if":
                    blocks.append((None, branches := []))
                elif len(blocks) > 1 and (word != "when" or subject is not None):
                    branches[:] = [(condition, False) for condition, _ in branches]
                if word != "else":
                    end = find(piece, "then") + 1
                    branches.append(((*(subject or () if word == "when" else ()), *piece[1 : end - 1]), True))
            elif word in ("for", "foreach", "while"):
                end = find(piece, "loop", "do") + 1
            elif at(piece, 1) == ":" or word == "<":  # a label
                end = 2 if word != "<" else 5
            elif word not in ("begin", "declare", "exception", "loop", "repeat"):
                conditions = tuple(each for _, block in blocks for each in block)
                yield from (_Step(conditions, each) for each in (split(piece[1:]) if word == "set" else [piece]))
                break
            piece = piece[end:]


def effects_of(
    dialect: str,
    trigger: Trigger,
    operation: WriteKind,
    values: Mapping[str, set[str]],
    is_listed: Callable[[Write], bool],
) -> Effects:
    """Return what a trigger does for a write. A condition on the rows' contents may be true, and so counts as true.

    :param values: see :meth:`txvbcast.sql.writes.Write.values`.
    :param is_listed: returns whether a write is to a replicated table.
    """
    effects = Effects("", {}, [])
    is_other_column = operation == "update" and trigger.columns and trigger.columns.isdisjoint(values)
    if operation not in trigger.operations or is_other_column:
        return effects
    row = _Row(operation, values)
    steps = [(step, writes_in(dialect, step.tokens)) for step in row.reachable(trigger.steps)]
    has_scratch_table = any(at(step.tokens, 0) == "create" for step in trigger.steps)
    unlisted = [each for _, writes in steps for each in writes if not (has_scratch_table or is_listed(each))]
    derived = {
        _key(each): f"the table {'.'.join(each.name)!r}, which it writes but 'tables' lacks" for each in unlisted
    }
    for step, writes in steps:
        tokens, listed = step.tokens, [write for write in writes if is_listed(write)]
        not_null = [each for level in levels_of(tokens) for each in level[:1] if row.is_not_null(each)]
        guard = volatile_source(dialect, tuple(condition for condition, _ in step.conditions), derived)
        source = guard or volatile_source(dialect, tokens, derived, [str(each) for each in not_null])
        is_effective = bool(listed) or any("raise" in level[:-1] for level in levels_of(tokens) if dialect == "sqlite")
        for target in filter(all, _targets(tokens)):
            if target[0] == "new" and trigger.is_before and operation != "delete":
                effects.assigned[target[-1]] = value_of(tokens[2:])
                is_effective = True
            stored = [each for write in writes if (each := derived.get(_key(write)))]
            if source := source or next(iter(stored), ""):
                derived[".".join(target)] = source
            elif not step.conditions:
                derived.pop(".".join(target), None)
        if (source and is_effective) or (guard and _ends_write(tokens, trigger)):
            return effects._replace(source=source)
        effects.writes.extend(listed)
    return effects


def _key(write: Write) -> str:
    return "from " + ".".join(write.name)


def _targets(tokens: Tokens) -> list[list[str]]:
    """Return the names of the variables that a statement assigns."""
    if at(tokens, 0) in ("select", "insert", "update", "delete", "with", "replace", "merge"):
        rest = tokens[0 if tokens[0] == "select" else find(tokens, "returning") :]
        rest = rest[find(rest, "into") + 1 :]
        names = split(rest[1 if at(rest, 0) == "strict" else 0 : find(rest, "from", "where")])
        return [name_parts(at(each, 0)) for each in names]
    end = find(tokens, ":=", "=", "default")
    return [name_parts(at(each, 0)) for each in split(tokens[:end]) if end < len(tokens)]


def _ends_write(tokens: Tokens, trigger: Trigger) -> bool:
    """Return whether a statement fails the write, or skips its row."""
    if tokens == ("return", "null"):
        return trigger.is_before
    return at(tokens, 0) in ("raise", "signal") and at(tokens, 1) not in _NOTICES


class _Row(NamedTuple):
    """The facts that a statement gives about the row for which a trigger fires."""

    operation: WriteKind
    values: Mapping[str, set[str]]

    def reachable(self, steps: tuple[_Step, ...]) -> Iterator[_Step]:
        for step in steps:
            truths = [self._truth(("not", each) if not wanted else each) for each, wanted in step.conditions]
            if False not in truths:
                yield step
                if at(step.tokens, 0) == "return" and all(truths):
                    return

    def is_not_null(self, token: object) -> bool:
        """Return whether a token is a column of the new row that has a value. An update is assumed to find one."""
        if not isinstance(token, str) or len(parts := name_parts(token)) != 2 or parts[0] != "new":
            return False
        return self.values.get(parts[1], set()).isdisjoint((NULL, DEFAULT))

    def _truth(self, tokens: Tokens) -> bool | None:
        """Evaluate a condition, or return None if it is unknown."""
        for operator, decisive in (("or", True), ("and", False)):
            if operator in tokens:
                truths = [self._truth(each) for each in split(tokens, (operator,))]
                return decisive if decisive in truths else None if None in truths else not decisive
        first = at(tokens, 0)
        if first == "not":
            return None if (truth := self._truth(tokens[1:])) is None else not truth
        if isinstance(first, tuple):
            return self._truth(first) if len(tokens) == 1 else None
        if len(tokens) < 3:
            return None
        operator_words, last = tokens[1:-1], tokens[-1]
        if operator_words not in (*_EQUAL, *_UNEQUAL, ("in",), ("not", "in")):
            return None
        is_equal = self._is_equal(first, last if isinstance(last, tuple) else (last,))
        return None if is_equal is None else is_equal == (operator_words in (*_EQUAL, ("in",)))

    def _is_equal(self, first: str, others: Tokens) -> bool | None:
        if first == "tg_op":
            return f"'{self.operation}'" in others
        if others == (NULL,):
            return False if self.is_not_null(first) else None
        (row, *column), (other_row, *other_column) = name_parts(first), name_parts(at(others, 0))
        if self.operation == "update" and {row, other_row} == {"new", "old"} and column and column == other_column:
            return column[0] not in self.values  # a column that is set is assumed to change
        return None
