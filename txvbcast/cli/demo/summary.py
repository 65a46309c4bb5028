"""The summary of ``vbcast demo``: a table of its steps, and a comparison of the master's two freezes."""

from collections.abc import Sequence

from rich.table import Table

from txvbcast.cli.demo.handback import load_text
from txvbcast.cli.demo.steps import AbsenceKind, StepCost
from txvbcast.cli.output.tables import table

_HEADINGS = ("absence", ">longest\ngap", "lock", ">commits\nduring", ">failed", ">unknown", ">caught\nup in")
_LOCK = {True: "kept", False: "lost", None: "-"}

GAP_NOTE = "A gap is the time between two commits on the other nodes. Clients of a frozen node wait until it resumes."


def summary_table(results: Sequence[StepCost]) -> Table:
    """Return a table with one row for each step."""
    return table(_HEADINGS, [_row(result) for result in results])


def _row(result: StepCost) -> list[object]:
    return [
        f"({result.step}) {result.role}, {result.how.value}",
        f"{result.longest_gap_ms}ms",
        _LOCK[result.lock_kept],
        result.commits,
        result.failed,
        result.unknown,
        "never" if result.catch_up_ms is None else f"{result.catch_up_ms}ms",
    ]


def conclusion(results: Sequence[StepCost]) -> list[str]:
    """Compare the two freezes with a lock, also if announcing gained nothing. Return no lines unless both have run."""
    freezes = {result.how: result for result in results if result.lock_kept is not None}
    announced, silent = freezes.get(AbsenceKind.ANNOUNCED), freezes.get(AbsenceKind.FROZEN)
    if announced is None or silent is None:
        return []
    lines = [
        f"{label} the longest gap was {result.longest_gap_ms} ms, and the lock was {_LOCK[result.lock_kept]}."
        for label, result in (("With an announcement,", announced), ("Without one,", silent))
    ]
    if silent.lock_kept:
        lines.append("A lock can survive an unannounced freeze, because no lease expires without a master.")
    if not announced.lock_kept or announced.longest_gap_ms >= silent.longest_gap_ms:
        missed = "shorten the gap" if announced.lock_kept else "save the lock"
        lines.append(f"Announcing did not {missed} in this run. A busy machine can cause that. {load_text()}")
    return lines
