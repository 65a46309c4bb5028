"""Pause a master in a real guest under libvirt, with and without the watcher, and print a table of the results.

This needs root. Everything runs in new namespaces, and the guest's CPU is emulated.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.guest.domain import OPERATIONS
from tests.guest.lab import MODES
from tests.guest.launch import IMAGE_VARIABLE, lack, run_lab

COLUMNS = (
    "operation", "mode", "duration, s", "failed writes", "lost writes", "longest gap, s", "normal after, s",
    "marked failed", "lease lost", "load",
)  # fmt: skip


def spread(values: list[float], digits: int) -> str:
    """Format the median, followed by the range if there are several values."""
    median = f"{statistics.median(values):.{digits}f}"
    return median if len(values) == 1 else f"{median} ({min(values):.{digits}f} to {max(values):.{digits}f})"


def rows(results: list[dict[str, Any]]) -> Iterator[tuple[str, ...]]:
    """Yield a row for each operation and mode, which summarizes its rounds."""
    for operation in OPERATIONS:
        for mode in MODES:
            if rounds := [each for each in results if (each["operation"], each["mode"]) == (operation, mode)]:
                values = {name: [each[name] for each in rounds] for name in rounds[0]}
                yield (
                    operation,
                    mode,
                    spread(values["duration_s"], 1),
                    f"{sum(values['failed_writes'])} of {sum(values['writes'])}",
                    str(sum(values["lost_writes"])),
                    spread(values["longest_gap_s"], 2),
                    spread(values["normal_after_s"], 1),
                    f"{sum(values['was_marked_failed'])} of {len(rounds)}",
                    f"{sum(values['was_lease_lost'])} of {len(rounds)}",
                    f"{max(values['load']):.1f}",
                )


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
    for row in (COLUMNS, ("---",) * len(COLUMNS), *rows(results)):
        sys.stdout.write(f"| {' | '.join(row)} |\n")
    sys.exit(status and f"the lab failed; its logs are in {arguments.directory}")


if __name__ == "__main__":
    main()
