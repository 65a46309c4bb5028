"""Follow a write through a trigger, to find whether a volatile value reaches the replicated rows or the result.

A trigger's conditions count as true, except those that the statement decides: tests of ``TG_OP``, of whether a new
value is :mod:`missing <txvbcast.sql.given>`, and of whether a column has changed.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from txvbcast.sql.given import Given, Truth
from txvbcast.sql.tokens import Tokens, at, find, levels_of, name_of, name_parts, outline, split, tokenize
from txvbcast.sql.volatile import volatile_source
from txvbcast.sql.writes import DEFAULT, NULL, Write, WriteKind, value_of, writes_in

#: An expression, and whether it must be true or false.
_Condition = tuple[Tokens, bool]

_EQUAL: Final = (("=",), ("<=>",), ("is",), ("is", "not", "distinct"))
_UNEQUAL: Final = (("<>",), ("!=",), ("is", "not"), ("is", "distinct"))
_NOTICES: Final = ("debug", "log", "info", "notice", "warning")
#: The name that stands for all columns of the new row.
_ALL: Final = ""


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

    def fires_for(self, operation: WriteKind, values: Mapping[str, set[str]]) -> bool:
        """Return whether a write that sets the columns in ``values`` fires this trigger."""
        is_other_column = operation == "update" and self.columns and self.columns.isdisjoint(values)
        return operation in self.operations and not is_other_column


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


def after_triggers(
    triggers: Sequence[Trigger], operation: WriteKind, values: Mapping[str, set[str]], given: Given
) -> Given:
    """Return the facts that hold in any order of a table's triggers."""
    before = [each for each in triggers if each.is_before and each.fires_for(operation, values)]
    while True:
        row = _Row(operation, values, given)
        assigned = {name for trigger in before for name in row.assigned_by(trigger)}
        kept = {} if _ALL in assigned else {name: each for name, each in given.excluded.items() if name not in assigned}
        if len(kept) == len(given.excluded):
            return given
        given = Given(kept)


def effects_of(
    dialect: str,
    trigger: Trigger,
    operation: WriteKind,
    values: Mapping[str, set[str]],
    given: Given,
    is_listed: Callable[[Write], bool],
) -> Effects:
    """Return what a trigger does for a write. A condition on the rows' contents may be true, and so counts as true.

    :param values: see :meth:`txvbcast.sql.writes.Write.values`.
    :param given: see :func:`after_triggers`.
    :param is_listed: returns whether a write is to a replicated table.
    """
    effects = Effects("", {}, [])
    if not trigger.fires_for(operation, values):
        return effects
    row = _Row(operation, values, given)
    reachable = row.reachable(trigger.steps, row.likely_truth)
    # On PostgreSQL, an update without rows still fires the triggers for its statement.
    effective = (step for step in reachable if dialect == "postgresql" or not row.updates_no_row(step.tokens))
    steps = [(step, writes_in(dialect, step.tokens)) for step in effective]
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
    given: Given

    def reachable(self, steps: tuple[_Step, ...], truth: Truth) -> Iterator[_Step]:
        """Yield the steps that may run, without the parts of their expressions that cannot."""
        for step in steps:
            truths = [truth(self._fold(each if wanted else ("not", each))) for each, wanted in step.conditions]
            if False not in truths:
                yield step._replace(tokens=self._fold(step.tokens))
                if at(step.tokens, 0) == "return" and all(truths):
                    return

    def _fold(self, tokens: Tokens) -> Tokens:
        return self.given.fold(tokens, self.certain_truth)

    def assigned_by(self, trigger: Trigger) -> Iterator[str]:
        """Yield the columns of the new row that a trigger may change."""
        if not trigger.steps:  # this user may not read its body
            yield _ALL
        for _, tokens in self.reachable(trigger.steps, self.certain_truth):
            if at(tokens, 0) in ("call", "fetch") or (at(tokens, 0) == "execute" and "into" in tokens):
                targets = [name_parts(each) for level in levels_of(tokens) for each in level]
            else:
                targets = [] if tokens[2:] == tokens[:1] else _targets(tokens)
            yield from ([*target, _ALL][1] for target in targets if target[0] == "new")

    def updates_no_row(self, tokens: Tokens) -> bool:
        """Return whether a statement is an update whose ``WHERE`` is false."""
        return at(tokens, 0) == "update" and self.certain_truth(tokens[find(tokens, "where") + 1 :]) is False

    def is_not_null(self, token: object) -> bool:
        """Return whether a token is a column of the new row that has a value. An update is assumed to find one."""
        if not isinstance(token, str) or len(parts := name_parts(token)) != 2 or parts[0] != "new":
            return False
        return self.values.get(parts[1], set()).isdisjoint((NULL, DEFAULT))

    def certain_truth(self, tokens: Tokens) -> bool | None:
        """Evaluate a condition without any assumption, or return None if it is unknown."""
        if any("and" in level and ("xor" in level or "|" in level) for level in levels_of(tokens)):
            return None  # on MariaDB, XOR and || bind less tightly than AND
        return _truth(tokens, lambda test: self._compare(test) if at(test, 0) == "tg_op" else self.given.test(test))

    def likely_truth(self, tokens: Tokens) -> bool | None:
        """Like :meth:`certain_truth`, but also try with the assumption that computed values are not ``NULL``."""
        truth = self.certain_truth(tokens)
        return _truth(tokens, self._compare) if truth is None else truth

    def _compare(self, tokens: Tokens) -> bool | None:
        first = at(tokens, 0)
        if len(tokens) < 3 or isinstance(first, tuple):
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


def _truth(tokens: Tokens, test: Truth) -> bool | None:
    """Evaluate ``AND``, ``OR`` and ``NOT`` over the results of ``test``."""
    for operator, decisive in (("or", True), ("and", False)):
        if operator in tokens:
            truths = [_truth(each, test) for each in split(tokens, (operator,))]
            return decisive if decisive in truths else None if None in truths else not decisive
    first = at(tokens, 0)
    if first == "not":
        return None if (truth := _truth(tokens[1:], test)) is None else not truth
    return _truth(first, test) if isinstance(first, tuple) and len(tokens) == 1 else test(tokens)
