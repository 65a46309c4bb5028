"""When the disk of the nodes stood still by itself, so that they are not blamed for it.

A virtual disk does that for some milliseconds every few seconds, and now and then for a tenth of a second, also while
nobody writes.  Then no node can commit.  A node that writes very much makes the others wait as well; what the disk
writes meanwhile tells one from the other.
"""

from __future__ import annotations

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

#: What is written again and again, and how long the watch rests between two writes.
WATCH_BYTES = 512
WATCH_S = 0.002
#: The disk stood still when making that durable took so many times as long as it usually does ...
STANDSTILL_TIMES = 10
#: ... and by itself when it wrote less than this part of what it writes on average in such a time. Somebody who keeps
#: it busy has it write more than that.
STANDSTILL_SHARE = 0.5

_SECTOR_BYTES = 512


@attrs.frozen
class Sync:
    """A small write that was made durable.

    :ivar written_bytes: what the disk wrote meanwhile, for everybody; None if the system does not say.
    """

    begun_s: float
    took_s: float
    written_bytes: int | None


class DiskStallProbe:
    """Writes a little again and again beside a load, and notes how long it takes until that is durable.

    :param directory: on that disk.
    """

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._syncs: list[Sync] = []
        self._over = threading.Event()
        self._thread = ThreadPoolExecutor(1)

    def __enter__(self) -> DiskStallProbe:
        self._watching = self._thread.submit(self._watch)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._over.set()
        self._thread.shutdown()

    def syncs(self) -> Sequence[Sync]:
        """All of them, once the watch is over.

        :raises OSError: the disk could not be written to.
        """
        self._watching.result()
        return self._syncs

    def _watch(self) -> None:
        block = b"\xa5" * WATCH_BYTES
        with tempfile.TemporaryFile(dir=self._directory) as file:
            statistics_path = _statistics_path(file.fileno())
            while not self._over.wait(WATCH_S):
                before = _written_bytes(statistics_path)
                begun_s = time.monotonic()
                os.pwrite(file.fileno(), block, 0)
                os.fdatasync(file.fileno())
                took_s = time.monotonic() - begun_s
                after = _written_bytes(statistics_path)
                written_bytes = None if before is None or after is None else after - before
                self._syncs.append(Sync(begun_s, took_s, written_bytes))


def _statistics_path(descriptor: int) -> Path:
    """Where Linux says what became of the disk that a file is on; there is nothing if that is none."""
    device = os.fstat(descriptor).st_dev
    return Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")


def _written_bytes(path: Path) -> int | None:
    """What the disk has written so far; None if the system does not say."""
    try:
        return int(path.read_text().split()[6]) * _SECTOR_BYTES
    except FileNotFoundError:
        return None


def standstills(syncs: Sequence[Sync]) -> list[Sync]:
    """Those during which the disk stood still by itself."""
    known = [(sync, sync.written_bytes) for sync in syncs if sync.written_bytes is not None]
    if not known:
        return []
    least_s = STANDSTILL_TIMES * statistics.median(sync.took_s for sync, _ in known)
    bytes_per_s = sum(written_bytes for _, written_bytes in known) / sum(sync.took_s for sync, _ in known)
    most_per_s = STANDSTILL_SHARE * bytes_per_s
    return [sync for sync, written_bytes in known if sync.took_s > least_s and written_bytes < most_per_s * sync.took_s]


def stopped_clock(stops: Sequence[Sync]) -> Callable[[float], float]:
    """A clock that stands still while the disk does: gives its time at a time of the monotonic clock.

    :param stops: one after the other.
    """
    begins_s = [stop.begun_s for stop in stops]
    lost_s = list(accumulate((stop.took_s for stop in stops), initial=0.0))

    def own_s(time_s: float) -> float:
        last = bisect.bisect_right(begins_s, time_s) - 1
        if last < 0:
            return time_s
        return time_s - lost_s[last] - min(time_s - begins_s[last], stops[last].took_s)

    return own_s
