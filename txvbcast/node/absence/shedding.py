"""Decide when a node that is severely starved of CPU may send its etcd clients' calls to other members.

A drain can hold off a client that it mistakes for one with another member. It therefore lasts only while the node is
too slow to serve that client anyway. The clients' own load may cause the shortage, which would then follow them from
node to node, so a node waits ever longer between its drains.

A milder shortage moves no client, because a slow response harms a client less than such a mistake.
"""

import statistics
from collections import deque
from math import inf
from typing import Final

from twisted.logger import Logger

from txvbcast.node.slowness import SEVERE_LATE_S, STARVED_LATE_S
from txvbcast.runtime.clock import Clock

log = Logger()

#: A node is severely starved once this many timers in a row were later than ``SEVERE_LATE_S``, and until as many
#: were not. With so little CPU, each reactor turn is longer than the one before, and a later drain would take seconds.
SEVERE_SAMPLES: Final = 3
#: A node takes no clients from a starved member for this long after it was starved itself, even mildly. One punctual
#: timer interrupts the monitor's verdict, and after one long stop, the monitor needs about 7 s for a new one.
RECOVERED_AFTER_S: Final = 10.0
#: The wait after a drain, which doubles with each further one. It is reset after twice the maximum without a drain.
BACKOFF_S_MIN, BACKOFF_S_MAX = 10.0, 600.0


class Shedding:
    """A node's lack of CPU, and the wait between the drains that it causes."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._delays_s: deque[float] = deque(maxlen=SEVERE_SAMPLES)
        self._is_severe = False
        self._starved_at_s = -inf
        self._has_begun = False
        self._ended_s = -inf
        self._backoff_s = 0.0

    @property
    def has_cpu(self) -> bool:
        """Whether this node is known not to be starved. That is unknown just after its start."""
        return bool(self._delays_s) and self._clock.seconds() >= self._starved_at_s + RECOVERED_AFTER_S

    @property
    def is_late(self) -> bool:
        """Whether most of the latest timers were as late as a starved node's."""
        return statistics.median_low(self._delays_s or [0.0]) > STARVED_LATE_S

    @property
    def is_due(self) -> bool:
        """Whether this node is severely starved, and has waited long enough since its last drain."""
        return self._is_severe and self._clock.seconds() >= self._ended_s + self._backoff_s

    def on_sample(self, late_s: float, is_starved: bool) -> None:
        """Take a timer's delay, and the slowness monitor's verdict."""
        self._delays_s.append(late_s)
        severe_count = sum(each > SEVERE_LATE_S for each in self._delays_s)
        self._is_severe = severe_count >= (1 if self._is_severe else SEVERE_SAMPLES)
        if is_starved or self._is_severe:
            self._starved_at_s = self._clock.seconds()

    def begin(self) -> None:
        """Record that a client has been sent away, unless a drain is already in progress."""
        if not self._has_begun:
            self._has_begun = True
            log.warn("sending the calls of etcd clients to other members: this node is starved of CPU")

    def end(self) -> None:
        """Record that all clients are served again. If some were sent away, the next drain has to wait."""
        if not self._has_begun:
            return
        now_s = self._clock.seconds()
        is_repeated = now_s - self._ended_s < 2 * BACKOFF_S_MAX
        self._backoff_s = min(2 * self._backoff_s, BACKOFF_S_MAX) if is_repeated else BACKOFF_S_MIN
        self._has_begun, self._ended_s = False, now_s
        log.info(
            "serving all etcd clients again; a lack of CPU sends none away for {wait_s:.0f} s", wait_s=self._backoff_s
        )
