"""Find the managers in memory that would stall their node in a snapshot."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from txvbcast.runtime.clock import Clock

#: A manager that blocks the reactor for longer than this risks a failover with the default heartbeat settings.
STALL_S: Final = 0.25


class ManagerStalls:
    """The duration of each manager's latest ``snapshot()``. After a start, that of ``restore()`` is the estimate.

    :ivar clock: the node's clock. Nothing is timed without it.
    """

    def __init__(self) -> None:
        self.clock: Clock | None = None
        self._took_s: dict[str, float] = {}

    @property
    def names(self) -> list[str]:
        """The names of the managers whose latest call has stalled the node."""
        return [name for name, took_s in self._took_s.items() if took_s > STALL_S]

    @contextmanager
    def timing(self, name: str) -> Iterator[None]:
        """Time a call of the named manager."""
        began_s = self._now_s()
        try:
            yield
        finally:
            self._took_s[name] = self._now_s() - began_s

    def _now_s(self) -> float:
        return 0.0 if self.clock is None else self.clock.seconds()
