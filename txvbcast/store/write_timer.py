"""Measure the duration of the store's writes, without blaming the disk for a pause of the whole node."""

import math

from txvbcast.node.metrics import DISK_BOUNDS_S
from txvbcast.runtime.histogram import Histogram


class WriteTimer:
    """Records the writer thread's writes, except those during which the reactor thread hardly ran either.

    :ivar durations: the durations of the writes.
    :ivar running_s: the time for which the node has run, as counted by :meth:`tick`.
    """

    def __init__(self) -> None:
        self.durations = Histogram(DISK_BOUNDS_S)
        self.running_s = 0.0
        self._interval_s = math.inf

    def tick(self, interval_s: float) -> None:
        """Note that the node is running. A periodic timer with this interval calls this."""
        self._interval_s = interval_s
        self.running_s += interval_s

    def record(self, duration_s: float, since_running_s: float) -> None:
        """Record a write that began when :attr:`running_s` had the value ``since_running_s``."""
        if duration_s <= 2 * (self.running_s - since_running_s + self._interval_s):
            self.durations.observe(duration_s)
