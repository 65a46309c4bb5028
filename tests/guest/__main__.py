"""Pause or roll back a master in a real guest under libvirt, with and without the watcher, and print the results.

This needs root. Everything runs in new namespaces, and the guest's CPU is emulated.
"""

import argparse
import statistics
import sys
from collections.abc import Callable, Iterable
from itertools import product
from pathlib import Path
from typing import Any

from tests.guest.lab import MODES, PAUSES
from tests.guest.launch import IMAGE_VARIABLE, lack, run_lab
from tests.guest.rollback import ROLLBACKS

OPERATIONS = (*PAUSES, *ROLLBACKS)
PAUSE_COLUMNS = (
    "operation", "mode", "duration, s", "failed writes", "lost writes", "longest gap, s", "normal after, s",
    "marked failed", "lease lost", "failover, s", "load",
)  # fmt: skip
ROLLBACK_COLUMNS = ("operation", "mode", "lost writes", "evidence", "load")


def spread(values: list[float], digits: int) -> str:
    """Format the median, followed by the range if there are several values."""
    median = f"{statistics.median(values):.{digits}f}"
    return median if len(values) == 1 else f"{median} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def pause_cells(values: dict[str, list[Any]]) -> tuple[str, ...]:
    rounds = len(values["load"])
    return (
        spread(values["duration_s"], 1),
        f"{sum(values['failed_writes'])} of {sum(values['writes'])}",
        str(sum(values["lost_writes"])),
        spread(values["longest_gap_s"], 2),
        spread(values["normal_after_s"], 1),
        f"{sum(values['was_marked_failed'])} of {rounds}",
        f"{sum(values['was_lease_lost'])} of {rounds}",
        "" if None in values["failover_s"] else spread(values["failover_s"], 1),
    )


def rollback_cells(values: dict[str, list[Any]]) -> tuple[str, ...]:
    evidence = {each for found in values["evidence"] for each in found}
    return f"{sum(values['lost_writes'])} of {sum(values['writes'])}", "; ".join(sorted(evidence))


def print_table(
    results: list[dict[str, Any]],
    operations: Iterable[str],
    columns: tuple[str, ...],
    cells: Callable[[dict[str, list[Any]]], tuple[str, ...]],
) -> None:
    """Print a row for each of these operations and each mode that has results.

    :param cells: summarizes the values of all rounds, which it gets by name.
    """
    rows = []
    for operation, mode in product(operations, MODES):
        if rounds := [each for each in results if (each["operation"], each["mode"]) == (operation, mode)]:
            values = {name: [each[name] for each in rounds] for name in rounds[0]}
            rows.append((operation, mode, *cells(values), f"{max(values['load']):.1f}"))
    if rows:
        lines = [f"| {' | '.join(row)} |\n" for row in (columns, ("---",) * len(columns), *rows)]
        sys.stdout.write("".join(["\n", *lines]))


def parse_arguments() -> argparse.Namespace:
    epilog = f"${IMAGE_VARIABLE} names a directory in which the guest's image is built once, and then reused."
    parser = argparse.ArgumentParser(prog="python -m tests.guest", description=__doc__, epilog=epilog)
    parser.add_argument("directory", type=Path, help="a new directory for the logs")
    parser.add_argument("--mode", action="append", choices=MODES, help="run only without, or only with, the watcher")
    parser.add_argument("--only", action="append", choices=OPERATIONS, help="run only these operations")
    parser.add_argument("--rounds", type=int, default=1, help="the number of times to run each trial")
    arguments = parser.parse_args()
    if arguments.directory.exists():
        parser.error(f"{arguments.directory} exists; name a new directory")
    if arguments.rounds < 1:
        parser.error(f"--rounds must be at least 1, got {arguments.rounds}")
    return arguments


def main() -> None:
    arguments = parse_arguments()
    if why := lack():
        sys.exit(f"cannot run a guest: {why}")
    arguments.directory.mkdir(parents=True)
    trials = [f"{mode}:{operation}" for mode in arguments.mode or MODES for operation in arguments.only or OPERATIONS]
    status, results = run_lab(arguments.directory.absolute(), trials * arguments.rounds, sys.stderr)
    print_table(results, PAUSES, PAUSE_COLUMNS, pause_cells)
    print_table(results, ROLLBACKS, ROLLBACK_COLUMNS, rollback_cells)
    sys.exit(status and f"the lab failed; its logs are in {arguments.directory}")


if __name__ == "__main__":
    main()
