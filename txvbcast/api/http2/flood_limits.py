"""Frames of HTTP/2 that lead to nothing: pings, settings, calls that are taken back at once.

A client needs some, and more the more it asks.  One that sends nothing else keeps the node busy for nothing.
"""

from __future__ import annotations

from typing import Final

from txvbcast.api.http2.frames import ErrorCode, H2ConnectionError
from txvbcast.runtime.clock import Clock

#: So many may come in a row without a call that is answered.
OVERHEAD_MAX: Final = 10_000

#: And so many a second besides, for clients that only listen.
OVERHEAD_PER_S: Final = 1_000


class ControlFrameLimiter:
    """Of one connection.

    :ivar count: since the last call that was answered, less what is forgiven with time.
    """

    __slots__ = ("_clock", "_counted_s", "count")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._counted_s = clock.seconds()
        self.count = 0.0

    def add(self) -> None:
        """One more has come.

        :raises H2ConnectionError: that is one too many.
        """
        now_s = self._clock.seconds()
        self.count = max(0.0, self.count - (now_s - self._counted_s) * OVERHEAD_PER_S) + 1
        self._counted_s = now_s
        if self.count > OVERHEAD_MAX:
            raise H2ConnectionError(
                ErrorCode.ENHANCE_YOUR_CALM,
                f"more than {OVERHEAD_MAX} pings, settings, resets and empty frames came, and no call was answered",
            )
