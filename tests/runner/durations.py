"""The recorded durations of slow jobs. They decide the order in which jobs start, and how many run at once."""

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

    @property
    def cores(self) -> float:
        """The average number of cores that the job kept busy."""
        return self.cpu_s / self.wall_s


def load() -> dict[str, Times]:
    """Return the recorded times by job name. If two users' jobs have the same name, the longer one counts."""
    rows = (line.split(maxsplit=2) for line in _FILE.read_text().splitlines())
    return {name: Times(name, int(wall_s), int(cpu_s)) for wall_s, cpu_s, name in rows}


def save(jobs: Iterable[Times]) -> None:
    """Replace the recorded durations."""
    slow = sorted((job for job in jobs if job.wall_s >= _RECORDED_MIN_S), key=lambda job: (job.name, job.wall_s))
    _FILE.write_text("".join(f"{job.wall_s:4.0f} {job.cpu_s:4.0f} {job.name}\n" for job in slow))
