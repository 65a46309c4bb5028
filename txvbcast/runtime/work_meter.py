"""Tell whether a timer is late because the process was busy or because it was paused."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

#: The part of a delay that must have been spent computing. It is low because other processes may share the CPU.
BUSY_FRACTION: Final = 0.2
#: A longer delay always counts as a pause, because a guest's kernel may charge a VM pause to the running thread.
BUSY_S_MAX: Final = 5.0


class WorkMeter:
    """The CPU time that the reactor thread has used since a timer was set.

    :param cpu_s: returns the thread's CPU time.
    """

    def __init__(self, cpu_s: Callable[[], float]) -> None:
        self._cpu_s = cpu_s
        self._due_s = self._cpu_when_due_s = float("inf")

    def expect(self, now_s: float, delay_s: float) -> None:
        """Record that the timer was set."""
        self._due_s, self._cpu_when_due_s = now_s + delay_s, self._cpu_s() + delay_s

    def was_busy(self, now_s: float) -> bool:
        """Return whether the timer is overdue, and the thread's own work explains that."""
        late_s = now_s - self._due_s
        return 0 < late_s <= BUSY_S_MAX and self._cpu_s() - self._cpu_when_due_s >= BUSY_FRACTION * late_s
