"""Limit HTTP/2 frames that do no useful work, such as pings, settings and immediately reset streams.

A legitimate client sends some of these, in proportion to its requests. A client that sends nothing else only wastes the
node's CPU time.
"""

from typing import Final

from txvbcast.api.http2.frames import ErrorCode, H2ConnectionError
from txvbcast.runtime.clock import Clock

#: The maximum number of control frames (pings, settings, resets, empty frames) since the last completed response.
CONTROL_FRAMES_MAX: Final = 10_000

#: The number of additional control frames allowed per second, for clients that only read long-lived streams.
CONTROL_FRAMES_PER_S: Final = 1_000


class ControlFrameLimiter:
    """Limits the rate of HTTP/2 control frames, such as pings, settings and resets, on one connection.

    :ivar count: the number of control frames since the last completed response. It decays over time.
    """

    __slots__ = ("_clock", "_counted_s", "count")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._counted_s = clock.seconds()
        self.count = 0.0

    def add(self) -> None:
        """Count one control frame.

        :raises H2ConnectionError: if the limit is exceeded.
        """
        now_s = self._clock.seconds()
        self.count = max(0.0, self.count - (now_s - self._counted_s) * CONTROL_FRAMES_PER_S) + 1
        self._counted_s = now_s
        if self.count > CONTROL_FRAMES_MAX:
            raise H2ConnectionError(
                ErrorCode.ENHANCE_YOUR_CALM,
                f"received over {CONTROL_FRAMES_MAX} pings, settings, resets or empty frames without a completed call",
            )
