"""Detect disk stalls that the nodes did not cause, so that benchmarks can exclude them.

A virtual disk stalls for a few milliseconds every few seconds, and occasionally for 100 ms, even when idle. No node can
commit during a stall. A node that writes heavily also delays the others; the number of bytes that the disk writes
during the delay distinguishes the two cases.

No stall is detected if Linux has no statistics for the disk, as with tmpfs.
"""

import bisect
import os
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import accumulate
from pathlib import Path
from types import TracebackType

import attrs

#: Size of the probe's write, and the pause between two writes.
PROBE_BYTES = 512
PROBE_INTERVAL_S = 0.002
#: A probe's fdatasync counts as a disk stall if it takes more than this many times the median duration, and the disk is
#: not busy meanwhile.
STALL_FACTOR = 10
#: The disk counts as not busy during a slow fdatasync if it writes at less than this fraction of its average rate.
STALL_RATE_FRACTION = 0.5

_SECTOR_BYTES = 512


@attrs.frozen
class Sync:
    """The timing of one small write and fdatasync, made to detect disk stalls.

    :ivar written_bytes: the bytes that the disk wrote meanwhile for all processes, or None if unknown.
    """

    begun_s: float
    took_s: float
    written_bytes: int | None


class DiskStallProbe:
    """A context manager that repeatedly syncs a small write in a thread, and records how long each sync takes.

    :param directory: a directory on the disk to probe.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._syncs: list[Sync] = []
        self._over = threading.Event()
        self._thread = ThreadPoolExecutor(1)

    def __enter__(self) -> DiskStallProbe:
        self._probing = self._thread.submit(self._probe)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._over.set()
        self._thread.shutdown()

    def syncs(self) -> Sequence[Sync]:
        """Return all samples. Call this after the probe has stopped.

        :raises OSError: if the probe could not write to the disk.
        """
        self._probing.result()
        return self._syncs

    def _probe(self) -> None:
        block = b"\xa5" * PROBE_BYTES
        with tempfile.TemporaryFile(dir=self._directory) as file:
            statistics_path = _statistics_path(file.fileno())
            while not self._over.wait(PROBE_INTERVAL_S):
                before = _written_bytes(statistics_path)
                begun_s = time.monotonic()
                os.pwrite(file.fileno(), block, 0)
                os.fdatasync(file.fileno())
                took_s = time.monotonic() - begun_s
                after = _written_bytes(statistics_path)
                written_bytes = None if before is None or after is None else after - before
                self._syncs.append(Sync(begun_s, took_s, written_bytes))


def _statistics_path(descriptor: int) -> Path:
    """Return the sysfs statistics path for a file's device. The path exists only for a block device."""
    device = os.fstat(descriptor).st_dev
    return Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")


def _written_bytes(path: Path) -> int | None:
    """Return the total number of bytes that the disk has written, or None if statistics are unavailable."""
    try:
        return int(path.read_text().split()[6]) * _SECTOR_BYTES
    except FileNotFoundError:
        return None


def find_stalls(syncs: Sequence[Sync]) -> list[Sync]:
    """Return the samples that indicate a disk stall: the sync was slow although the disk wrote little."""
    known = [(sync, sync.written_bytes) for sync in syncs if sync.written_bytes is not None]
    if not known:
        return []
    least_s = STALL_FACTOR * statistics.median(sync.took_s for sync, _ in known)
    bytes_per_s = sum(written_bytes for _, written_bytes in known) / sum(sync.took_s for sync, _ in known)
    most_per_s = STALL_RATE_FRACTION * bytes_per_s
    return [sync for sync, written_bytes in known if sync.took_s > least_s and written_bytes < most_per_s * sync.took_s]


def stopped_clock(stops: Sequence[Sync]) -> Callable[[float], float]:
    """Return a function that maps monotonic time to a clock that stops during disk stalls.

    :param stops: the stalls, in chronological order.
    """
    begins_s = [stop.begun_s for stop in stops]
    lost_s = list(accumulate((stop.took_s for stop in stops), initial=0.0))

    def own_s(time_s: float) -> float:
        last = bisect.bisect_right(begins_s, time_s) - 1
        if last < 0:
            return time_s
        return time_s - lost_s[last] - min(time_s - begins_s[last], stops[last].took_s)

    return own_s
