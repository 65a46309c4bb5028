"""Decide a trigger's tests for a missing value, such as ``NEW.id IS NULL OR NEW.id = ''``, where that is certain.

A wrong decision would let databases differ, so only literals and parameters count, as their column stores them.

Such a value is not missing, unless it may become ``NULL``, ``''`` or 0.
"""

from collections.abc import Callable, Mapping
from typing import Final, NamedTuple

from txvbcast.sql.literals import EMPTY, NUMBER, TEXT, ZERO
from txvbcast.sql.schema import Input
from txvbcast.sql.tokens import Token, Tokens, at, find, name_parts, split
from txvbcast.sql.writes import NULL, Write

#: Some of the tokens ``NULL``, ``EMPTY`` and ``ZERO``, which can count as missing.
Blanks = frozenset[str]
#: Evaluates a condition, or returns None if it is unknown.
Truth = Callable[[Tokens], bool | None]

#: For each comparison, its result for operands that differ. Longer ones come before their prefixes.
_COMPARISONS: Final = {
    ("is", "not", "distinct"): False,
    ("is", "distinct"): True,
    ("is", "not"): True,
    ("is",): False,
    ("<=>",): False,
    ("not", "in"): True,
    ("in",): False,
    ("=",): False,
    ("<>",): True,
    ("!=",): True,
}
#: PostgreSQL adds these casts when it prints the WHEN of a trigger.
_TEXT_CASTS: Final = (("::", "text"), ("::", "bpchar"), ("::", "character", "varying"))
_TRIMS: Final = ("trim", "ltrim", "rtrim", "btrim")
_LENGTHS: Final = ("length", "char_length", "character_length")


def given_by(dialect: str, write: Write, inputs: Mapping[str, Input]) -> Given:
    """Return the facts about the values that a write gives to a table with these columns."""
    values = write.values(list(inputs))
    return Given(
        {name: _excluded(dialect, write, each, values[name]) for name, each in inputs.items() if name in values}
    )


def _excluded(dialect: str, write: Write, column: Input, values: set[str]) -> Blanks:
    if not values <= {NUMBER, TEXT} or column.family == "composite":  # a composite of NULLs is NULL
        return frozenset()
    is_text, is_number = column.family == "text", values == {NUMBER}
    if dialect != "mariadb":
        return frozenset({NULL, EMPTY, ZERO} if is_text or is_number else {NULL, EMPTY})
    # MariaDB converts before it compares, so 'abc' equals 0, and a numeric 0 equals ''.
    if write.ignores_errors:
        return frozenset({NULL, EMPTY} if is_text else ())
    if is_number and column.family != "other":
        return frozenset({NULL, EMPTY, ZERO})
    return frozenset({NULL, EMPTY} if is_text else {NULL})


class Given(NamedTuple):
    """The facts about a trigger's new row.

    :ivar excluded: for each column, the blanks that its value does not equal.
    """

    excluded: Mapping[str, Blanks]

    def _blanks_excluded(self, tokens: Tokens) -> Blanks:
        """Return the blanks that an expression does not equal."""
        first, second = at(tokens, 0), at(tokens, 1)
        if len(tokens) == 1 and isinstance(first, tuple):
            return self._blanks_excluded(first)
        if len(tokens) == 1 and len(parts := name_parts(first)) == 2 and parts[0] == "new":
            return self.excluded.get(parts[1], frozenset())
        if tokens[-2:] == ("::", "text"):
            return self._blanks_excluded(tokens[:-2]) - {ZERO}
        if first in _TRIMS and isinstance(second, tuple) and second[:2] == ("both", "from"):
            second = second[2:]
        if len(tokens) == 2 and isinstance(second, tuple) and EMPTY in self._blanks_excluded(second):
            return frozenset({NULL, EMPTY} if first in _TRIMS else {NULL, ZERO} if first in _LENGTHS else ())
        return frozenset()

    def _differs(self, left: Tokens, right: Tokens, may_be_null: bool = False) -> bool:
        """Return whether one expression is a blank, and the other does not equal it."""
        for value, blank in (left, right), (right, left):
            is_literal = len(blank) == 1 or blank[1:] in _TEXT_CASTS
            if is_literal and (may_be_null or blank[0] != NULL) and blank[0] in self._blanks_excluded(value):
                return True
        return False

    def test(self, tokens: Tokens) -> bool | None:
        """Evaluate a comparison with a blank, or return None if it is unknown or something else."""
        if len(tokens) == 2 and (words := {"isnull", "notnull"}.intersection(tokens)):
            value = tuple(each for each in tokens if each not in words)
            return "notnull" in words if self._differs(value, (NULL,), may_be_null=True) else None
        start = find(tokens, *(operator[0] for operator in _COMPARISONS))
        for operator, result in _COMPARISONS.items():
            if tokens[start : start + len(operator)] == operator:
                left, rights = tokens[:start], [tokens[start + len(operator) :]]
                if operator[-1] == "in" and len(rights[0]) == 1 and isinstance(rights[0][0], tuple):
                    rights = split(rights[0][0])
                may_be_null = operator[0] in ("is", "<=>")
                return result if all(self._differs(left, right, may_be_null) for right in rights) else None
        return None

    def fold(self, tokens: Tokens, truth: Truth) -> Tokens:
        """Remove the branches of ``CASE``, ``IF()``, ``COALESCE()`` and ``NULLIF()`` that cannot be taken."""
        folded: list[Token] = []
        for token in tokens:
            if isinstance(token, tuple):
                token = self.fold(token, truth)
                if token[:1] == ("case",):
                    token = _fold_case(token, truth)
                elif folded and (result := self._result_of(folded[-1], split(token), truth)):
                    folded.pop()
                    token = _enclosed(result)
            folded.append(token)
        return tuple(folded)

    def _result_of(self, function: Token, arguments: list[Tokens], truth: Truth) -> Tokens:
        """Return the argument that a call returns, or no tokens if that is unknown."""
        if function in ("if", "iif") and len(arguments) == 3 and (is_true := truth(arguments[0])) is not None:
            return arguments[1 if is_true else 2]
        if function in ("coalesce", "ifnull") and arguments and NULL in self._blanks_excluded(arguments[0]):
            return arguments[0]
        if function == "nullif" and len(arguments) == 2 and self._blanks_excluded(arguments[0]):
            return arguments[0] if self._differs(arguments[0], arguments[1]) else ()
        return ()


def _fold_case(tokens: Tokens, truth: Truth) -> Token:
    """Return the result of a ``CASE`` expression if that is known, and otherwise the expression."""
    end = find(tokens, "else")
    subject, *branches = split(tokens[:end], ("when",))
    for branch in branches:
        condition, result = branch[: find(branch, "then")], branch[find(branch, "then") + 1 :]
        is_true = truth((subject[1:], "=", *condition) if subject[1:] else condition)
        if is_true is not False:
            return _enclosed(result) if is_true else tokens
    return _enclosed(tokens[end + 1 :] or (NULL,))


def _enclosed(tokens: Tokens) -> Token:
    return tokens[0] if len(tokens) == 1 else tokens
