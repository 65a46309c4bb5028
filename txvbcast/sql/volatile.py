"""Find the built-in functions that read a clock, a sequence or random numbers, and so differ between nodes."""

from collections.abc import Collection, Iterator, Mapping
from typing import Final

from txvbcast.sql.literals import LITERALS, TIME_WORDS
from txvbcast.sql.tokens import Token, Tokens, at, levels_of, name_of, name_parts, split

_CLOCK: Final = "current_date current_time current_timestamp"
#: These need no parentheses.
_KEYWORDS: Final = {
    "sqlite": _CLOCK.split(),
    "postgresql": f"{_CLOCK} localtime localtimestamp".split(),
    "mariadb": f"{_CLOCK} localtime localtimestamp utc_date utc_time utc_timestamp".split(),
}
_FUNCTIONS: Final = {
    "sqlite": "random randomblob",
    "postgresql": "now clock_timestamp statement_timestamp transaction_timestamp timeofday moddatetime "
    "nextval currval lastval txid_current pg_current_xact_id "
    "random random_normal array_sample array_shuffle gen_random_bytes gen_salt "
    "pgp_sym_encrypt pgp_sym_encrypt_bytea pgp_pub_encrypt pgp_pub_encrypt_bytea "
    "gen_random_uuid uuidv4 uuidv7 uuid_generate_v1 uuid_generate_v1mc uuid_generate_v4",
    "mariadb": "now curdate curtime sysdate nextval lastval random_bytes uuid uuid_short uuid_v4 uuid_v7 sys_guid",
}
_ALWAYS: Final = {dialect: frozenset(names.split()) for dialect, names in _FUNCTIONS.items()}
#: These are repeatable if they get this many arguments, the last of which is a time or a seed.
_ARGUMENTS: Final = {
    "sqlite": {"date": 1, "time": 1, "datetime": 1, "julianday": 1, "unixepoch": 1, "strftime": 2, "timediff": 2},
    "postgresql": {"age": 2},
    "mariadb": {"rand": 1, "unix_timestamp": 1},
}
_SQLITE_NOW: Final = ("'now'", "'subsec'", "'subsecond'")
_TIME_TYPES: Final = ("date", "time", "timetz", "timestamp", "timestamptz")
#: An expression can follow these words. After any other, a name is that of a table or an alias.
_BEFORE_EXPRESSION: Final = frozenset(
    """all and between by case default distinct div else for from glob having ilike in interval is join lateral like
    limit mod not offset on or perform regexp return returning select symmetric then to using when where xor""".split()  # noqa: SIM905
)
_COMPARISONS: Final = ("=", "<", ">", "<=", ">=", "<>", "!=", "between")


def volatile_source(
    dialect: str, tokens: Tokens, derived: Mapping[str, str] | None = None, not_null: Collection[str] = ()
) -> str:
    """Return the first clock, sequence or random function that SQL uses, or an empty string.

    :param derived: the source of each variable that holds such a value, and of each table under ``from NAME``.
    :param not_null: the tokens of variables after which ``COALESCE`` evaluates nothing.
    """
    for index, token in enumerate(tokens):
        before = at(tokens, index - 1)
        if dialect == "postgresql" and (word := _converted_word(tokens, index)):
            return f"the time {word}"
        if isinstance(token, tuple):
            is_column_list = at(tokens, index - 2) == "into"
            is_unused = before in ("coalesce", "ifnull") and _is_given(token, not_null)
            source = "" if is_column_list or is_unused else volatile_source(dialect, token, derived, not_null)
        elif token == "tablesample" and isinstance(at(tokens, index + 2), tuple) and dialect == "postgresql":
            source = "" if at(tokens, index + 3) == "repeatable" else "TABLESAMPLE"
        elif _begins_expression(before) or (at(tokens, index + 1) == () and before != "into"):
            source = _built_in(dialect, tokens, index) or (_derived(tokens, index, derived) if derived else "")
        else:
            continue
        if source:
            return source
    return ""


def _begins_expression(before: Token) -> bool:
    if isinstance(before, tuple) or before in (*LITERALS, ".", "::"):
        return False
    return before in _BEFORE_EXPRESSION or not name_of(before)


def _is_given(arguments: Tokens, not_null: Collection[str]) -> bool:
    first = at(arguments, 0)
    return at(arguments, 1) in (",", "::") and (first in LITERALS or first in not_null)


def _is_target(tokens: Tokens, index: int) -> bool:
    return at(tokens, index - 1) == "," and at(tokens, index + 1) == "="


def _built_in(dialect: str, tokens: Tokens, index: int) -> str:
    token, after = tokens[index], at(tokens, index + 1)
    if token in _KEYWORDS[dialect] and not _is_target(tokens, index):
        return str(token).upper()
    if dialect == "mariadb" and token in ("next", "previous") and tokens[index + 1 : index + 3] == ("value", "for"):
        return f"{str(token).upper()} VALUE FOR"
    body = at(tokens, index + 3)
    is_definition = at(tokens, index + 2) == "as" and (isinstance(body, tuple) or body in ("materialized", "not"))
    if not isinstance(after, tuple) or after[:1] == ("[",) or is_definition:
        return ""
    name = name_of(token)
    if name in _ALWAYS[dialect]:
        return f"{name}()"
    if count := _ARGUMENTS[dialect].get(name):
        arguments = split(after)
        times = arguments[:count] if name == "timediff" else arguments[count - 1 : count]
        if len(arguments) < count:
            return f"{name}()"
        if dialect == "sqlite" and any(map(_is_now, times)):
            return f"{name}('now')"
    return ""


def _is_now(time: Tokens) -> bool:
    """Return whether SQLite can take an expression for the current time."""
    arguments = at(time, 1)
    if at(time, 0) in ("coalesce", "ifnull") and isinstance(arguments, tuple):
        return not _is_given(arguments, ()) and any(map(_is_now, split(arguments)))
    return len(time) == 1 and time[0] in _SQLITE_NOW


def _converted_word(tokens: Tokens, index: int) -> str:
    """Return the word for a time that PostgreSQL converts here, as in ``'now'::date`` or ``DATE 'today'``."""
    token, after = tokens[index], at(tokens, index + 1)
    if token in _TIME_TYPES:
        word = at(tokens, index + 4) if after in ("with", "without") else after
        word = word[0] if isinstance(word, tuple) and len(word) == 1 else word
        return str(word) if word in TIME_WORDS else ""
    if isinstance(token, tuple) and token[1:] == ("::", "text"):  # this defers the conversion of a default
        token = token[0]
    is_cast = after == "::" or (after == "as" and index == 0)
    return str(token) if token in TIME_WORDS and is_cast and at(tokens, index + 2) in _TIME_TYPES else ""


def _derived(tokens: Tokens, index: int, derived: Mapping[str, str]) -> str:
    parts = name_parts(tokens[index])
    if at(tokens, index - 1) in ("from", "join") and (source := derived.get("from " + ".".join(parts))):
        return source
    return "" if _is_target(tokens, index) else derived.get(".".join(parts)) or derived.get(parts[0], "")


def compared_words(tokens: Tokens) -> Iterator[tuple[str, str]]:
    """Yield each name that is compared with a word for a time, and that word. Its type decides what the word means."""
    for level in levels_of(tokens):
        for index, token in enumerate(level):
            if token in _COMPARISONS:
                left, right = at(level, index - 1), at(level, index + 1)
                for name, word in ((left, right), (right, left)):
                    if word in TIME_WORDS and name_of(name):
                        yield name_of(name), str(word)
