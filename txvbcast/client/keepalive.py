"""When a lease has to be kept, and whether it is lost: without I/O, for whoever keeps one."""

from __future__ import annotations

from typing import Final

from txvbcast.config.units import DURATION_S_MAX, format_duration
from txvbcast.wire import arguments

#: After nobody could say whether a lease is there, it is asked again so long after the last time.
AGAIN_S: Final = 0.5


def full_time_s(ttl: object) -> int:
    """``ttl``, which can be the full time of a lease.

    :raises TypeError: it is not a whole number.
    :raises ValueError: it is too short or too long.
    """
    time_s = arguments.whole_number("ttl", ttl)
    if not 1 <= time_s <= DURATION_S_MAX:
        raise ValueError(f"ttl must be 1 to {DURATION_S_MAX:.0f} s, got {time_s}")
    return time_s


class LeaseKeepAlive:
    """That of a lease which lasts ``ttl_s``.

    :ivar lost: why it is gone, or may be; empty as long as it is held.
    """

    def __init__(self, ttl_s: float, now_s: float) -> None:
        self._ttl_s = ttl_s
        self.lost = ""
        self.on_kept(now_s)

    @property
    def timeout_s(self) -> float:
        """How long to wait for an answer."""
        return self._ttl_s / 3

    def pause_s(self, now_s: float) -> float:
        """How long until it is to be kept again."""
        return max(0.0, self._next_s - now_s)

    def on_kept(self, asked_s: float) -> None:
        """It has its full time anew, since it was asked for."""
        self._kept_s, self._next_s = asked_s, asked_s + self._ttl_s / 3

    def on_gone(self, reason: str) -> None:
        """The cluster says that there is no such lease."""
        self.lost = reason

    def on_failed(self, asked_s: float, reason: str) -> None:
        """Nobody could say.

        It counts as lost only if that was asked after its time was over: a machine that stood still may find that the
        lease has waited for it.
        """
        self._next_s = asked_s + min(AGAIN_S, self._ttl_s / 3)
        if asked_s - self._kept_s > self._ttl_s:
            self.lost = f"no node has kept it for {format_duration(self._ttl_s)}: {reason}"
