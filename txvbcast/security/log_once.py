"""Rate limiting for log messages: report each distinct problem once, however often it occurs."""

import time
from collections.abc import Callable, Hashable
from typing import Final

#: After this interval, every key may be logged again.
RESET_INTERVAL_S: Final = 3600.0

#: The maximum number of distinct keys per interval, so that a client cannot flood the log by varying the key.
KEYS_MAX: Final = 256


class LogOnce:
    """A rate limiter for log messages. Each message has a key, and each key is logged at most once per interval.

    :param seconds: a monotonic clock.
    """

    def __init__(self, seconds: Callable[[], float] = time.monotonic) -> None:
        self._seconds = seconds
        self._logged: set[Hashable] = set()
        self._since_s = seconds()

    def __call__(self, key: Hashable) -> bool:
        """Return whether ``key`` should be logged now, and if so, record it as logged."""
        now_s = self._seconds()
        if now_s - self._since_s >= RESET_INTERVAL_S:
            self._logged.clear()
            self._since_s = now_s
        if key in self._logged or len(self._logged) >= KEYS_MAX:
            return False
        self._logged.add(key)
        return True
