"""Split SQL into nested tokens, without the comments and the contents of its literals.

This is no parser, and accepts any text. sqlglot reads neither the bodies of triggers nor forms such as ``REPLACE`` and
``OVERRIDING SYSTEM VALUE``, and needs longer for a statement than the database does.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from typing import Final

from txvbcast.sql.literals import LITERAL, LITERALS, NUMBER, token_of

#: A keyword or plain name in lower case, another name (see :func:`name_parts`), an operator, a literal, or the tokens
#: within parentheses. Brackets and ``CASE`` are nested too, and keep their first token.
type Token = str | tuple[Token, ...]
type Tokens = tuple[Token, ...]

_LETTER: Final = r"[\w$@\x80-\U0010ffff]"
#: Numbers except 0. A search is much faster if each alternative begins with one fixed character.
_NUMBER: Final = "|".join(rf"{digit}(?<!{_LETTER}.)[0-9]*+(?:\.[0-9]*+)?+(?!{_LETTER})" for digit in "123456789")
#: What is not closed extends to the end. A failed search would begin again at each later opening, in quadratic time.
_STRING: Final = r"'[^']*+(?:''[^']*+)*+'?"
_ESCAPED: Final = r"[^'\\]*+(?:(?:\\.|'')[^'\\]*+)*+'?"
_COMMENT: Final = r"/\*.*?(?:\*/|\Z)"
_QUOTED: Final = r'"[^"]*+(?:""[^"]*+)*+"'
_BACKTICKS: Final = r"`[^`]*+(?:``[^`]*+)*+`"
_NAMES: Final = {"sqlite": rf"{_QUOTED}|{_BACKTICKS}|\[[^]]*+]?", "postgresql": _QUOTED, "mariadb": _BACKTICKS}
_TEXTS: Final = {
    "sqlite": rf"{_STRING}|--[^\n]*|{_COMMENT}",
    "postgresql": rf"'(?<=\b[eE]'){_ESCAPED}|{_STRING}|\$(?<!{_LETTER}.)(\w*)\$.*?(?:\$\1\$|\Z)"
    rf"|--[^\r\n]*|/\*(?:[^/*]++|{_COMMENT}|/|\*(?!/))*+(?:\*/)?",
    "mariadb": "'" + _ESCAPED + '|"' + _ESCAPED.replace("'", '"') + rf"|--\s(?<=\n)|--\s[^\n]*|#[^\n]*|{_COMMENT}",
}
_MASKED: Final = {each: re.compile(f"{_NUMBER}|{_TEXTS[each]}|{_NAMES[each]}", re.DOTALL) for each in _NAMES}
_PART: Final = re.compile(rf"{_LETTER}+|{_QUOTED}")
_TOKEN: Final = re.compile(rf"(?:{_PART.pattern})(?:\s*\.\s*(?:{_PART.pattern}))*|'\w+'|::|:=|<=>|[<>!]=|<>|\S")
_ROW: Final = re.compile(r"\((?:[^()]++|\((?:[^()]++|\([^()]*+\))*+\))*+\)")
_ROWS: Final = re.compile(rf"(?:VALUES|values|Values)\s*({_ROW.pattern}(?:\s*,\s*{_ROW.pattern})++)")
#: After these, ``CASE`` begins a statement of a trigger, and not an expression.
_BEFORE_STATEMENT: Final = (";", "begin", "then", "else", "loop", "do", "end")


def outline(dialect: str, sql: str, parameters: Sequence[object] | None = None) -> str:
    """Return a string that is equal for statements which differ only in irrelevant values or their number of rows."""

    def mask(match: re.Match[str]) -> str:
        text = match[0]
        first = text[0]
        if first in "123456789":
            return NUMBER
        if first == "'" or (first == '"' and dialect == "mariadb"):
            is_escape = text[1:2] == "\\"  # it may stand for white space
            return f" {LITERAL if is_escape else token_of(text[1:-1])} "
        if first == '"':
            return text
        if first in "`[":
            return '"' + text[1:-1].replace("``", "`").replace('"', '""') + '"'
        return f" {LITERAL} " if first == "$" else " "

    text = _MASKED[dialect].sub(mask, sql)
    if parameters is not None:
        with suppress(TypeError, ValueError):  # a placeholder is unusual, or within a literal
            text %= tuple(map(token_of, parameters))
    return _ROWS.sub(lambda rows: "values " + ",".join(dict.fromkeys(_ROW.findall(rows[1]))), text)


def tokenize(text: str) -> Tokens:
    """Return the tokens of an :func:`outline`. ``DISTINCT FROM`` loses its second word, which begins no clause."""
    levels: list[list[Token]] = [[]]
    for each in _TOKEN.findall(text):
        level = levels[-1]
        token = _name(each) if len(each) > 1 and ("." in each or '"' in each) else each.lower()
        last = level[-1] if level else ";"
        if token == "(":
            levels.append([])
        elif token == "[" or (token == "case" and last != "as" and (len(levels) > 1 or last not in _BEFORE_STATEMENT)):
            levels.append([token])
        elif len(levels) > 1 and (token in (")", "]") or (token == "end" and level[:1] == ["case"])):
            levels.pop()
            levels[-1].append(tuple(level))
        elif token != "from" or last != "distinct":
            level.append(token)
    return tuple(levels[0])


def _name(text: str) -> str:
    parts = (each[1:-1].replace('""', '"') if each[0] == '"' else each for each in _PART.findall(text))
    return '"' + "\0".join(parts).lower()


def name_parts(token: Token) -> list[str]:
    """Return the parts of a name in lower case and without quotes, or one empty string if the token is no name."""
    if not isinstance(token, str) or token in LITERALS or not (token[:1] == '"' or _PART.match(token)):
        return [""]
    return token.removeprefix('"').split("\0")


def name_of(token: Token) -> str:
    """Return a name without its qualifiers, or an empty string if the token is no name."""
    return name_parts(token)[-1]


def at(tokens: Tokens, index: int) -> Token:
    """Return a token, or an empty string if there is none."""
    return tokens[index] if 0 <= index < len(tokens) else ""


def find(tokens: Tokens, *words: str) -> int:
    """Return the index of the first of these words outside parentheses, or the number of tokens."""
    return next((index for index, token in enumerate(tokens) if token in words), len(tokens))


def split(tokens: Tokens, separators: Collection[str] = (",",)) -> list[Tokens]:
    """Split tokens at the separators outside parentheses. No tokens give no pieces."""
    ends = [index for index, token in enumerate(tokens) if token in separators]
    return [tokens[start + 1 : end] for start, end in zip([-1, *ends], [*ends, len(tokens)], strict=True) if tokens]


def levels_of(tokens: Tokens) -> Iterator[Tokens]:
    """Yield the tokens themselves, and those of all parentheses within them."""
    yield tokens
    for token in tokens:
        if isinstance(token, tuple):
            yield from levels_of(token)
