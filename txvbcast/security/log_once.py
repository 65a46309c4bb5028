"""What an operator is told of once, however often it happens."""

from __future__ import annotations

import time
from collections.abc import Callable, Hashable
from typing import Final

#: Whatever has been told may be told again after so many seconds.
AGAIN_S: Final = 3600.0

#: So many different things are told of in that time: whoever thinks of ever new ones fills no log.
THINGS_MAX: Final = 256


class LogOnce:
    """Says of each thing whether it is to be told now.

    :param seconds: the time, of a clock that nobody sets.
    """

    def __init__(self, seconds: Callable[[], float] = time.monotonic) -> None:
        self._seconds = seconds
        self._told: set[Hashable] = set()
        self._since_s = seconds()

    def __call__(self, thing: Hashable) -> bool:
        """Whether it has not been told lately; it counts as told from now on."""
        now_s = self._seconds()
        if now_s - self._since_s >= AGAIN_S:
            self._told.clear()
            self._since_s = now_s
        if thing in self._told or len(self._told) >= THINGS_MAX:
            return False
        self._told.add(thing)
        return True
