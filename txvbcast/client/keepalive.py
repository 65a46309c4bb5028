"""Decide when to renew a lease and when to consider it lost. This module does no I/O."""

from __future__ import annotations

from typing import Final

from txvbcast.config.units import DURATION_S_MAX, format_duration
from txvbcast.wire import arguments

#: The time between renewal attempts after one has failed.
RETRY_DELAY_S: Final = 0.5


def check_ttl(ttl: object) -> int:
    """Validate a lease's TTL, and return it in seconds.

    :raises TypeError: ``ttl`` is not an integer.
    :raises ValueError: ``ttl`` is out of range.
    """
    time_s = arguments.whole_number("ttl", ttl)
    if not 1 <= time_s <= DURATION_S_MAX:
        raise ValueError(f"ttl must be 1 to {DURATION_S_MAX:.0f} s, got {time_s}")
    return time_s


class LeaseKeepAlive:
    """The renewal schedule of a lease with a TTL of ``ttl_s`` seconds.

    :ivar lost: the reason why the lease may have been lost, or an empty string if no loss has been detected.
    """

    def __init__(self, ttl_s: float, now_s: float) -> None:
        self._ttl_s = ttl_s
        self.lost = ""
        self.on_renewed(now_s)

    @property
    def timeout_s(self) -> float:
        """The timeout for one renewal request."""
        return self._ttl_s / 3

    def pause_s(self, now_s: float) -> float:
        """Return the time until the next renewal is due."""
        return max(0.0, self._next_s - now_s)

    def on_renewed(self, asked_s: float) -> None:
        """Record a successful renewal that was requested at ``asked_s``."""
        self._renewed_s, self._next_s = asked_s, asked_s + self._ttl_s / 3

    def on_gone(self, reason: str) -> None:
        """Record that the cluster no longer has the lease."""
        self.lost = reason

    def on_failed(self, asked_s: float, reason: str) -> None:
        """Record that a renewal sent at ``asked_s`` has failed, and schedule a retry.

        The lease is considered lost only if that renewal was sent after the TTL had passed. A client whose machine was
        paused thus gets one more try, because the cluster may have suspended the lease during the pause.
        """
        self._next_s = asked_s + min(RETRY_DELAY_S, self._ttl_s / 3)
        if asked_s - self._renewed_s > self._ttl_s:
            self.lost = f"the lease could not be renewed for {format_duration(self._ttl_s)}: {reason}"
