"""Time limits that only end tests which hang, however busy the machine is (docs/contributing/testing.md)."""

import contextlib
import os
from pathlib import Path
from typing import Final

#: The limit for a condition, a response or a child process that a passing test always gets.
WAIT_S: Final = 300.0


def is_hung(stalled_s: float) -> bool:
    """Return whether a job has hung, given the time since its last test finished, without CPU waits."""
    return stalled_s > 6 * WAIT_S


def cores() -> int:
    """Return the number of CPUs on which this process may run."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def slowdown() -> float:
    """Return the number of processes that compete for each CPU, and at least 1."""
    runnable = os.getloadavg()[0]
    with contextlib.suppress(OSError):  # the average takes a minute to show a new load
        runnable = max(runnable, int(Path("/proc/loadavg").read_text().split()[3].partition("/")[0]))
    return max(1.0, runnable / cores())
