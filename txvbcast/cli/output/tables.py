"""Text tables and number formatting. Tables are never truncated when the output is not a terminal."""

import sys
from collections.abc import Iterable

from rich.console import Console
from rich.table import Table
from rich.text import Text

from txvbcast.config.units import format_duration
from txvbcast.runtime.text import printable

#: Console width when the output is not a terminal, wide enough that nothing is wrapped.
_WIDTH_ELSEWHERE = 10_000

#: Terminal colours for cells that contain exactly one of these texts.
_STYLES = {
    "normal": "green",
    "PASS": "green",
    "FAIL": "red",
    "inactive": "yellow",
    "catching up": "cyan",
    "failed": "red",
}


class _Plain(Console):
    """A rich console that lets BrokenPipeError propagate to ``main`` instead of handling it."""

    def on_broken_pipe(self) -> None:
        """Re-raise the BrokenPipeError that rich is handling."""
        raise


def console(on_stderr: bool = False) -> Console:
    """Return a console for the current ``sys.stdout``, or for ``sys.stderr`` if ``on_stderr`` is set."""
    stream = sys.stderr if on_stderr else sys.stdout
    is_terminal = stream is not None and stream.isatty()
    return _Plain(file=stream, highlight=False, markup=False, width=None if is_terminal else _WIDTH_ELSEWHERE)


def table(headings: Iterable[str], rows: Iterable[Iterable[object]]) -> Table:
    """Build a table of ``rows``. A heading that starts with ``>`` marks a right-aligned column."""
    made = Table(box=None, pad_edge=False, header_style="bold")
    for heading in headings:
        made.add_column(heading.lstrip(">"), justify="right" if heading.startswith(">") else "left", overflow="fold")
    for row in rows:
        cells = [printable("" if cell is None else str(cell)) for cell in row]
        made.add_row(*(Text(cell, style=_STYLES.get(cell, "")) for cell in cells))
    return made


def standing_text(standing: object) -> str:
    """Return the display form of a standing from a node's status, such as "catching up" for ``catching_up``."""
    return str(standing or "").replace("_", " ")


def short_duration(duration_ms: object) -> str:
    """Format milliseconds with about two significant digits. Return an empty string for anything but a number."""
    if not isinstance(duration_ms, int | float):
        return ""
    duration_s = duration_ms / 1000
    if 1 < duration_s < 60:
        return f"{duration_s:.1f}".removesuffix(".0") + "s"
    return format_duration(duration_s if duration_s < 1 else round(duration_s))


def percent(fraction: object) -> str:
    """Format a fraction as a whole percentage. Return an empty string for anything but a number."""
    return f"{fraction:.0%}" if isinstance(fraction, int | float) else ""
