"""Measure stops of the whole machine with a thread that only sleeps.

A guest's CPU clock keeps running while its hypervisor withholds the CPU, so a throttled process seems to compute. A
sleeping thread is not delayed by the work of others, except that it needs the GIL when it wakes. CPython retries for
the GIL at least once per switch interval, and the kernel counts each of these waits as a voluntary context switch. A
late thread with many switches was therefore running on a working machine, and one with few was stopped.
"""

import resource
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from txvbcast.runtime.threads import start_thread

#: The GIL explains a whole delay if its waits cover this part. Each wait overruns a little, which adds up.
GIL_FRACTION: Final = 0.5
#: A sleeper keeps this many wakeups until they are taken, and drops the oldest.
WAKEUPS_MAX: Final = 256


class Wakeup(NamedTuple):
    """The end of one sleep or timer.

    :ivar elapsed_s: the time since it began.
    :ivar overdue_s: the time since it was due.
    :ivar late_s: the part of ``overdue_s`` that counts as a lack of CPU.
    """

    at_s: float
    elapsed_s: float
    overdue_s: float
    late_s: float


class Sleeper(Protocol):
    """A timer that a stop of the machine delays, but the work of the process does not.

    :ivar wakeups: the latest wakeups, which the caller takes from the left.
    """

    wakeups: deque[Wakeup]

    def start(self, delays_s: Iterator[float]) -> None:
        """Sleep for each of the endless ``delays_s`` in turn, unless the sleeper has already started."""

    def stop(self) -> None:
        """Stop sleeping, if the sleeper has started."""


def stopped_s(overdue_s: float, switches: int) -> float:
    """Return the part of a sleep's delay that the GIL does not explain.

    :param switches: the thread's voluntary context switches, of which the sleep itself is one. Without any, the
        platform does not count them, and the cause of the delay is unknown.
    """
    gil_s = (switches - 1) * sys.getswitchinterval()
    return overdue_s - gil_s if 0 <= gil_s < GIL_FRACTION * overdue_s else 0.0


def _switches() -> int:
    return resource.getrusage(resource.RUSAGE_THREAD).ru_nvcsw if sys.platform == "linux" else 0


class ThreadSleeper:
    """The :class:`Sleeper` of a real machine. Its thread exists only between :meth:`start` and :meth:`stop`."""

    def __init__(self, seconds: Callable[[], float]) -> None:
        self.wakeups: deque[Wakeup] = deque(maxlen=WAKEUPS_MAX)
        self._seconds = seconds
        self._thread: threading.Thread | None = None
        self._stopping = threading.Event()

    def start(self, delays_s: Iterator[float]) -> None:
        """Start the thread, unless it runs."""
        if self._thread is not None and self._thread.is_alive():  # a fork has no other threads
            return
        self._stopping = threading.Event()
        thread = threading.Thread(target=self._run, args=(delays_s,), name="txvbcast-sleeper", daemon=True)
        with suppress(RuntimeError):  # the process is at its limit of threads, and the next call tries again
            start_thread(thread)
            self._thread = thread

    def stop(self) -> None:
        """End the thread, without waiting for the end of its sleep."""
        if self._thread is not None and self._thread.is_alive():
            self._stopping.set()
            self._thread.join()
        self._thread = None

    def _run(self, delays_s: Iterator[float]) -> None:
        for delay_s in delays_s:
            # The switches are counted around the clock readings, so that they include every wait between those.
            switches, began_s = _switches(), self._seconds()
            if self._stopping.wait(delay_s):
                return
            now_s = self._seconds()
            overdue_s = now_s - began_s - delay_s
            self.wakeups.append(Wakeup(now_s, now_s - began_s, overdue_s, stopped_s(overdue_s, _switches() - switches)))
