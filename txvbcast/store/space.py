"""Measure the space of a data directory and its disk, compute what a node needs, and predict a full disk."""

import os
from collections import deque
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, Self

import attrs

from txvbcast.config.units import format_approximate_size, format_duration

if TYPE_CHECKING:
    from txvbcast.config.settings import ProtocolConfig

#: A disk with less free space than this is reported as low on space, however slowly it fills.
FREE_BYTES_MIN = 1 << 30
#: The free space that a node needs to resume after a full disk. For a small disk, a tenth of its size is enough.
BUDGET_BYTES: Final = 64 << 20
#: The period over which the fill rate is measured.
WINDOW_S = 3600.0
#: The disk is predicted to fill only if that is due within this multiple of the measured period: one day for an hour of
#: samples.
HORIZON_FACTOR = 24
#: The minimum interval between stored samples.
_STEP_S = 10.0
#: Snapshots take up to this multiple of the data during a merge. A witness holds two snapshots while it copies one.
DATA_TIMES: Final = 2.5
WITNESS_DATA_TIMES: Final = 3.0
#: The multiples of ``snapshot_every`` to allow for: three for the log, and two for the deltas that come during a merge.
INTERVAL_TIMES: Final = 5
#: The space for spare files, the database, obsolete rows in a small snapshot, and the reserve.
FIXED_BYTES: Final = 192 << 20


def required_bytes(data_bytes: int, config: ProtocolConfig, dump_bytes: int = 0) -> int:
    """Return the disk space that a node needs for ``data_bytes`` of data and key history, by the manual's sum.

    :param dump_bytes: the size of the largest streamed dump, by which the log grows before the next one.
    """
    log_bytes = max(config.queue.max_bytes, dump_bytes)
    snapshot_bytes = (WITNESS_DATA_TIMES if config.witness else DATA_TIMES) * data_bytes
    return round(snapshot_bytes) + INTERVAL_TIMES * config.state_bytes + FIXED_BYTES + log_bytes


def used_bytes(directory: Path) -> int:
    """Return the disk use of all files below ``directory``, ignoring files that are deleted meanwhile."""
    size = 0
    for folder, _, names in os.walk(directory):
        for name in names:
            with suppress(FileNotFoundError):
                found = os.lstat(os.path.join(folder, name))
                size += min(found.st_size, found.st_blocks * 512)  # segments are sparse
    return size


@attrs.frozen
class Space:
    """The bytes that this user may still write to a file system, and the file system's total size."""

    free: int
    size: int

    @classmethod
    def at(cls, path: Path | int) -> Self:
        """Measure the file system of a path or file descriptor. This may block if the disk has stalled.

        :raises OSError: the file system cannot be queried.
        """
        found = os.statvfs(path)
        return cls(found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize)

    @property
    def reserve(self) -> int:
        """The free space that a node needs to resume after a full disk, and that optional work must leave."""
        return min(BUDGET_BYTES, self.size // 10)

    @property
    def missing(self) -> int:
        """The number of bytes that must be freed before a node that was stopped by a full disk can resume."""
        return max(0, self.reserve - self.free)


class DiskUsage:
    """Tracks a disk's free space over time, to estimate its fill rate."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque(maxlen=round(WINDOW_S / _STEP_S))
        self._now_s = 0.0
        self.space = Space(0, 0)

    def add_sample(self, now_s: float, space: Space) -> None:
        """Record a measurement that was taken at monotonic time ``now_s``."""
        self._now_s, self.space = now_s, space
        if not self._samples or now_s - self._samples[-1][0] >= _STEP_S:
            self._samples.append((now_s, space.free))

    @property
    def _measured_s(self) -> float:
        return self._now_s - self._samples[0][0] if self._samples else 0.0

    @property
    def bytes_per_s(self) -> float:
        """The average rate at which the free space has decreased, or 0 if it has not."""
        return max(0.0, (self._samples[0][1] - self.space.free) / self._measured_s) if self._measured_s else 0.0

    @property
    def full_in_s(self) -> float | None:
        """The seconds until the disk is full at the current rate; None if it is not filling, or too slowly to
        predict.
        """
        if not self.bytes_per_s:
            return None
        left_s = self.space.free / self.bytes_per_s
        return left_s if left_s <= HORIZON_FACTOR * self._measured_s else None

    @property
    def shortage(self) -> str:
        """A human-readable description of a shortage of space, or an empty string if there is enough."""
        if not self._samples:
            return ""
        left, left_s = format_approximate_size(self.space.free), self.full_in_s
        if left_s is not None:
            return f"{left} free, full in {_approximate_duration(left_s)} at the current rate"
        return f"{left} free" if self.space.free < FREE_BYTES_MIN else ""


def _approximate_duration(duration_s: float) -> str:
    """Format a duration in whole seconds, minutes or hours, rounded as on the dashboard."""
    unit_s = 1 if duration_s < 120 else 60 if duration_s < 7200 else 3600
    return format_duration(round(duration_s / unit_s) * unit_s)
