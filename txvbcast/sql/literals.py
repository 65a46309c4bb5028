"""Reduce a literal or a parameter to one of a few tokens, which keep only what the checks of a vote need."""

import datetime
import math
import re
import unicodedata
from decimal import Decimal
from typing import Final
from uuid import UUID

#: The token of a literal about which nothing is known. A column may store it as an empty string or 0.
LITERAL: Final = "1"
#: The token of a date, or of a number that no rounding turns into 0.
NUMBER: Final = "2"
#: The token of any other literal that is neither blank nor 0 as a string.
TEXT: Final = "3"
EMPTY: Final = "4"
ZERO: Final = "0"
LITERALS: Final = (LITERAL, NUMBER, TEXT, EMPTY, ZERO)

#: The strings that PostgreSQL converts to a time by its clock.
TIME_WORDS: Final = ("'now'", "'today'", "'tomorrow'", "'yesterday'")
_KEPT: Final = (*TIME_WORDS, "'subsec'", "'subsecond'", "'insert'", "'update'", "'delete'")
_STRINGS: Final = {each[1:-1]: each for each in _KEPT} | {"0": ZERO, "": EMPTY}
_STRING_CHARS_MAX: Final = max(map(len, _STRINGS))

_NUMBER: Final = re.compile(r"[+-]?0*+[1-9][0-9]*+(?:\.[0-9]*+)?\Z|[1-9][0-9]{3}-[0-9]{2}-[0-9]{2}")
#: A zero in any spelling, or a number that may be too small for a float.
_TINY: Final = re.compile(r"[+-]?(?:[0.]++(?:[eE][+-]?[0-9]++)?|0*+\.0{20}[0-9]*+|[0-9.]++[eE]-[0-9]++)\s*+\Z")
_VISIBLE_BYTE: Final = re.compile(rb"[!-~]")
#: Collations ignore these, although they count as letters.
_FILLERS: Final = "\u115f\u1160\u3164\uffa0"


def token_of(value: object) -> str:
    """Return the token for a parameter, or for the contents of a string literal."""
    if isinstance(value, str):
        if len(value) <= _STRING_CHARS_MAX and (token := _STRINGS.get(value.lower())):
            return token
        if _NUMBER.match(value):
            return NUMBER
        return TEXT if _is_visible(value[0]) and not _TINY.match(value) else LITERAL
    if value is None:
        return "null"
    if isinstance(value, int):
        return NUMBER if value else ZERO
    if isinstance(value, bytes | bytearray):
        return TEXT if _VISIBLE_BYTE.search(value) else LITERAL
    if isinstance(value, float) and not math.isfinite(value):  # SQLite stores NULL for NaN
        return LITERAL
    if isinstance(value, float | Decimal | UUID | datetime.date | datetime.time) and value:
        return token_of(str(value))
    return LITERAL


def _is_visible(character: str) -> bool:
    """Return whether a string that begins with a character is not blank, even if it is trimmed or truncated."""
    if character.isascii():
        return "!" <= character <= "~"
    category = unicodedata.category(character)
    is_emoji = category == "So" and character >= "\U0001f300"
    return is_emoji or (category in ("Lu", "Ll", "Lo", "Nd", "Sc") and character not in _FILLERS)
