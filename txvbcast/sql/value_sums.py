"""Sums of a column's dumped values, which are equal if two column types merely spell those values differently."""

import re
from collections.abc import Iterable
from decimal import Decimal
from typing import Final

from txvbcast.sql.schema import Column

_EXPONENT: Final = re.compile(rb"\n(-?[1-9](?:\.\d++)?e[+-]?\d{1,3})(?=\n)")
_FRACTION_WITH_ZEROS: Final = re.compile(rb"\.\d++(?<=0)")


def sum_of(column: Column, values: Iterable[object]) -> int:
    """Return a sum of hashes that depends neither on the values' order, nor on how they are split among calls.

    It is valid only within this process. The values are joined, because a search in each would slow down a restore.
    """
    if column.type == "jsonb":  # it rounds nothing, but changes the spacing and the order of keys
        return 0
    text = b"\n".join([b"", *[each if type(each) is bytes else str(each).encode() for each in values], b""])
    text = _EXPONENT.sub(lambda match: f"\n{Decimal(match[1].decode()):f}".encode(), text)
    text = _FRACTION_WITH_ZEROS.sub(lambda match: match[0].rstrip(b"0").rstrip(b"."), text)
    lines = text.replace(b"+00\n", b"\n").replace(b" 00:00:00\n", b"\n").split(b"\n")[1:-1]  # UTC, and midnight
    return sum(map(hash, map(bytes.rstrip, lines) if column.type.startswith("character(") else lines))
