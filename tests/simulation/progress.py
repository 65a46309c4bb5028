"""Show the progress of a multi-seed simulation: a bar on a terminal, otherwise periodic lines."""

import time
from types import TracebackType

from rich.console import Console
from rich.progress import BarColumn, TextColumn
from rich.progress import Progress as Bar
from rich.table import Column

from tests.simulation.campaign import Result

#: Minimum interval between progress lines when stderr is not a terminal, in seconds.
LINE_EVERY_S = 10.0


def rate_of(virtual_s: float, processor_s: float) -> float:
    """Return the simulation speed in virtual hours per CPU minute."""
    return virtual_s / 60.0 / processor_s if processor_s else 0.0


class CampaignProgress:
    """A context manager that shows the progress of a multi-seed simulation on stderr."""

    def __init__(self, seeds: int, jobs: int) -> None:
        self._seeds = seeds
        self._jobs = jobs
        self._done = 0
        self._violations = 0
        self._virtual_s = 0.0
        self._began_s = self._printed_s = time.monotonic()
        self._console = Console(stderr=True)
        self._bar = Bar(
            BarColumn(bar_width=8), TextColumn("{task.description}", table_column=Column(no_wrap=True)),
            console=self._console, disable=not self._console.is_terminal, transient=True,
        )  # fmt: skip
        self._task = self._bar.add_task(self._text(), total=seeds)

    def __enter__(self) -> CampaignProgress:
        self._bar.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._bar.stop()

    def on_result(self, result: Result) -> None:
        """Count a finished seed and update the display."""
        self._done += 1
        self._violations += bool(result.violation)
        self._virtual_s += result.virtual_s
        self._bar.update(self._task, advance=1, description=self._text())
        now_s = time.monotonic()
        if not self._console.is_terminal and now_s - self._printed_s >= LINE_EVERY_S:
            self._printed_s = now_s
            self._console.print(self._text(), highlight=False, soft_wrap=True)

    def _text(self) -> str:
        rate = rate_of(self._virtual_s, (time.monotonic() - self._began_s) * self._jobs)
        hours = f"{self._virtual_s / 3600:.2f} virtual h ({rate:.2f} per minute and core)"
        return f"{self._done} of {self._seeds} seeds, {hours}, {self._violations} violations"
