"""The recorded durations of slow jobs. They only decide the order in which jobs start."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Final

import attrs

_FILE: Final = Path(__file__).with_name("durations.txt")
#: Shorter jobs are not recorded.
_RECORDED_MIN_S: Final = 15


@attrs.frozen
class Times:
    """The wall-clock and CPU time of a finished job."""

    name: str
    wall_s: float
    cpu_s: float


def load() -> dict[str, int]:
    """Return the recorded seconds by job name."""
    lines = _FILE.read_text().splitlines()
    return {name: int(seconds) for seconds, name in (line.split(maxsplit=1) for line in lines)}


def save(jobs: Iterable[Times]) -> None:
    """Replace the recorded durations."""
    slow = sorted((job for job in jobs if job.wall_s >= _RECORDED_MIN_S), key=lambda job: job.name)
    _FILE.write_text("".join(f"{job.wall_s:4.0f} {job.name}\n" for job in slow))
