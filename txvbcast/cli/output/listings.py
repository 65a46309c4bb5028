"""Print listings of any length. Layout by rich and a flush for each line would cost far more than the request."""

import codecs
import sys
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, repeat
from typing import Final

import click

from txvbcast.cli.output import raw
from txvbcast.runtime.text import printable

#: Longer tables are printed without rich, whose layout takes 0.2 ms per row.
LAID_OUT_ROWS_MAX: Final = 500
#: A longer cell does not widen its column in such a table, because every other row would be padded to it.
PADDED_WIDTH_MAX: Final = 200
_LINES_AT_ONCE: Final = 256


def print_table(headings: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    """Print a :func:`~txvbcast.cli.output.tables.table`. A long one has neither colours nor folded cells."""
    if len(rows) <= LAID_OUT_ROWS_MAX:
        from txvbcast.cli.output.tables import console, table  # imported late: slow to load

        console().print(table(headings, rows))
        return
    columns: list[Iterable[str]] = []
    for heading, column in zip(headings, zip(*rows, strict=True), strict=True):
        cells = [heading.lstrip(">"), *["" if cell is None else printable(str(cell)) for cell in column]]
        is_right_aligned, is_last = heading.startswith(">"), len(columns) == len(headings) - 1
        columns.append(cells if is_last and not is_right_aligned else _padded(cells, is_right_aligned))
    _print_text(map("  ".join, zip(*columns, strict=True)))


def print_lines(lines: Iterable[str | bytes]) -> None:
    """Print each item with a newline: a string with its control characters escaped, and bytes as a raw value."""
    if raw.is_terminal():
        _print_text(printable(line) if isinstance(line, str) else str(raw.value_output(line)) for line in lines)
        return
    encoding = codecs.lookup(getattr(sys.stdout, "encoding", None) or "ascii").name
    encoding = "utf-8" if encoding == "ascii" else encoding  # as click does for text
    encoded = (
        printable(line).encode(encoding, "backslashreplace") if isinstance(line, str) else line for line in lines
    )
    for batch in _batches(encoded):
        click.echo(b"\n".join(batch))


def _print_text(lines: Iterator[str]) -> None:
    for batch in _batches(lines):
        click.echo("\n".join(batch))


def _batches[T](lines: Iterator[T]) -> Iterator[list[T]]:
    while batch := list(islice(lines, _LINES_AT_ONCE)):
        yield batch


def _padded(cells: Sequence[str], is_right_aligned: bool) -> Iterable[str]:
    pad = str.rjust if is_right_aligned else str.ljust
    if all(map(str.isascii, cells)):
        return map(pad, cells, repeat(_column_width(map(len, cells))))
    from rich.cells import cell_len  # imported late: slow to load

    widths = [len(cell) if cell.isascii() else cell_len(cell) for cell in cells]
    widest = _column_width(widths)
    return (pad(cell, len(cell) + widest - width) for cell, width in zip(cells, widths, strict=True))


def _column_width(widths: Iterable[int]) -> int:
    return max(width for width in set(widths) if width <= PADDED_WIDTH_MAX)
