"""Decide when to renew a lease and when to consider it lost. This module does no I/O."""

from typing import Final

from txvbcast.config.units import DURATION_S_MAX, format_duration
from txvbcast.wire import arguments

#: The time between renewal attempts after one has failed.
RETRY_DELAY_S: Final = 0.5
#: The bounds of one renewal's timeout, which is otherwise a sixth of the TTL so that several nodes can be tried.
ATTEMPT_S_MIN: Final = 1.0
ATTEMPT_S_MAX: Final = 5.0
#: The fraction of the TTL after which a holder that could not renew gives up.
GIVE_UP_AT: Final = 0.8
#: The fraction of the TTL by which the holder's work must have stopped. The rest allows for clock drift.
STOP_AT: Final = 0.95
#: A timer that is late by this fraction of the TTL indicates that the holder was paused.
PAUSE_MIN: Final = 0.1

#: The reason why a forked child sees a lease as lost.
INHERITED: Final = "this process is a forked child, and the lease belongs to its parent; get a new lease or lock here"


def check_ttl(ttl: object) -> int:
    """Validate a lease's TTL, and return it in seconds.

    :raises TypeError: ``ttl`` is not a number.
    :raises ValueError: ``ttl`` has a fraction, or is out of range.
    """
    if isinstance(ttl, bool) or not (isinstance(ttl, float) or hasattr(ttl, "__index__")):
        raise TypeError(f"ttl must be an int or a float, in whole seconds, got {type(ttl).__name__}")
    if isinstance(ttl, float) and not ttl.is_integer():
        raise ValueError(f"ttl must be a whole number of seconds, got {ttl}")
    time_s = int(ttl) if isinstance(ttl, float) else arguments.whole_number("ttl", ttl)
    if not 1 <= time_s <= DURATION_S_MAX:
        raise ValueError(f"ttl must be 1 to {DURATION_S_MAX:.0f} s, got {ttl}")
    return time_s


class LeaseKeepAlive:
    """The renewal schedule of a lease with a TTL of ``ttl_s`` seconds.

    The lease cannot expire until one TTL after the last successful renewal was sent. The holder gives up before then:
    no delay or timeout that this class returns ends later than :data:`GIVE_UP_AT` of the TTL.

    A holder that was itself paused had no chance to renew, and the cluster may have suspended its lease. It gets a
    third of the TTL for one more try.

    :ivar lost: the reason why the lease may have been lost, or an empty string if no loss has been detected.
    :ivar is_released: set by a holder that ends the lease. A request that is still outstanding then shows no loss.
    """

    def __init__(self, ttl_s: float, now_s: float) -> None:
        self._ttl_s = ttl_s
        self.lost = ""
        self.is_released = False
        self._give_up_s = now_s
        self._is_extended = False  # whether a pause has postponed giving up since the last renewal
        self.on_renewed(now_s)
        self._wake_s = self._next_s  # when the current delay or timeout should end

    def pause_s(self, now_s: float) -> float:
        """Return the time to wait before calling :meth:`begin_attempt`."""
        self._notice_pause(now_s)
        self._wake_s = max(now_s, min(self._next_s, self._give_up_s))
        return self._wake_s - now_s

    def begin_attempt(self, now_s: float) -> float | None:
        """Return the timeout for a renewal that is sent now, or None if the lease has to be given up."""
        self._notice_pause(now_s)
        if now_s >= self._give_up_s:
            self._lose(
                f"the lease could not be renewed within its TTL of {format_duration(self._ttl_s)}: {self._error}"
            )
            return None
        self._wake_s = min(now_s + min(max(self._ttl_s / 6, ATTEMPT_S_MIN), ATTEMPT_S_MAX), self._give_up_s)
        return self._wake_s - now_s

    def _notice_pause(self, now_s: float) -> None:
        retry_until_s = now_s + self._ttl_s / 3
        was_paused = now_s - self._wake_s > PAUSE_MIN * self._ttl_s
        if was_paused and not self._is_extended and retry_until_s > self._give_up_s:
            self._give_up_s, self._is_extended = retry_until_s, True

    def on_renewed(self, asked_s: float) -> None:
        """Record a successful renewal that was requested at ``asked_s``."""
        self._next_s = asked_s + self._ttl_s / 3
        self._give_up_s = asked_s + GIVE_UP_AT * self._ttl_s
        self._renewed_s: float | None = asked_s
        self._is_extended = False
        self._error = "no renewal was sent in time"

    def on_gone(self, reason: str) -> None:
        """Record that the cluster no longer has the lease, or the key of its lock."""
        self._renewed_s = None
        self._lose(reason)

    def on_stopped(self, error: BaseException) -> None:
        """Record that an exception has ended the renewals."""
        self._lose(f"the renewals of the lease were stopped by {error!r}")

    def _lose(self, reason: str) -> None:
        if not (self.lost or self.is_released):
            self.lost = reason

    def on_failed(self, asked_s: float, reason: str) -> None:
        """Record that a renewal sent at ``asked_s`` has failed, and schedule a retry."""
        self._next_s = asked_s + min(RETRY_DELAY_S, self._ttl_s / 10)
        self._error = reason

    def stop_within_s(self, now_s: float) -> float | None:
        """Return the time that the holder has left to stop its work, or None if the lease may have ended already."""
        if self._renewed_s is None or now_s >= self._renewed_s + self._ttl_s:
            return None
        return max(0.0, self._renewed_s + STOP_AT * self._ttl_s - now_s)
