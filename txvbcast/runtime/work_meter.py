"""Tell whether a timer is late because the process was busy or short of CPU, or because it was paused."""

import os
import weakref
from collections.abc import Callable
from functools import lru_cache
from math import inf, nan
from threading import get_native_id
from typing import Final

#: The part of a delay that must have been spent computing. It is low because other threads and guests share the CPU.
BUSY_FRACTION: Final = 0.2
#: A longer delay always counts as a pause, because a guest's kernel may charge a VM pause to the running thread.
BUSY_S_MAX: Final = 5.0
SCHEDSTAT: Final = "/proc/thread-self/schedstat"


class _OpenFile:
    """A file descriptor that is closed with this object."""

    def __init__(self, path: str) -> None:
        self.fd = os.open(path, os.O_RDONLY)
        weakref.finalize(self, os.close, self.fd)


@lru_cache(maxsize=1)
def _opened(path: str, thread_id: int) -> _OpenFile:
    """Keep the file open between ticks. It describes the thread that opened it, so a fork needs its own."""
    return _OpenFile(path)


def run_queue_s() -> float:
    """Return the total time for which the calling thread has waited for a CPU, or NaN if that is unknown."""
    try:
        file = _opened(SCHEDSTAT, get_native_id())
        return int(os.pread(file.fd, 128, 0).split()[1]) / 1e9
    except OSError, IndexError, ValueError:
        _opened.cache_clear()
        return nan


def unmeasured_s() -> float:
    """Return 0 in place of a CPU time or waiting time that is not measured."""
    return 0.0


class WorkMeter:
    """The time that the reactor thread has spent on a CPU, and waiting for one, since a timer was set.

    :param cpu_s: returns the thread's CPU time.
    :param queued_s: returns the thread's waiting time, as :func:`run_queue_s` does.
    :param seconds: the timer's clock.
    """

    def __init__(self, cpu_s: Callable[[], float], queued_s: Callable[[], float], seconds: Callable[[], float]) -> None:
        self._cpu_s = cpu_s
        self._queued_s = queued_s
        self._seconds = seconds
        self._due_s = self._cpu_when_due_s = inf
        self._queued_when_set_s = 0.0

    def expect(self, now_s: float, delay_s: float) -> None:
        """Record that the timer was set at ``now_s``."""
        self._due_s, self._cpu_when_due_s = now_s + delay_s, self._cpu_s() + delay_s
        # The thread may have lost the CPU since now_s, and that wait delays the new timer. max() keeps a leading NaN.
        self._queued_when_set_s = max(self._queued_s() - (self._seconds() - now_s), self._queued_when_set_s)

    def waited_s(self) -> float:
        """Return how long the thread has waited for a CPU since the timer was set, or 0 if that is unknown."""
        waited_s = self._queued_s() - self._queued_when_set_s
        return waited_s if waited_s > 0 else 0.0

    def was_busy(self, now_s: float, paused_after_s: float) -> bool:
        """Return whether the timer is overdue, and the thread's own work or its wait for a CPU explains that.

        :param paused_after_s: the time up to which the delay is too short for a pause.
        """
        if not 0 < now_s - self._due_s <= BUSY_S_MAX:
            return False
        with_free_cpu_s = now_s - self.waited_s()
        worked_s = self._cpu_s() - self._cpu_when_due_s
        return with_free_cpu_s < paused_after_s or worked_s >= BUSY_FRACTION * (with_free_cpu_s - self._due_s)
