"""Limit the time for which an adapter extends an absence, in case the platform never reports its end."""

from collections.abc import Callable, Iterable

import attrs
from twisted.logger import Logger

from txvbcast.config.units import format_duration
from txvbcast.interfaces import IChangeSink

log = Logger("txvbcast.adapters.management")


@attrs.define
class OperationLimit:
    """The ages of a platform's running operations."""

    _limit_s: float
    _seconds: Callable[[], float]
    _first_seen_s: dict[str, float] = attrs.field(factory=dict, init=False)

    def enforce(self, sink: IChangeSink, running: Iterable[str]) -> list[str]:
        """End the absences of the ``running`` operations that have exceeded the limit, and return the others."""
        now_s, within = self._seconds(), []
        self._first_seen_s = {source_id: self._first_seen_s.get(source_id, now_s) for source_id in running}
        for source_id, since_s in self._first_seen_s.items():
            if now_s - since_s <= self._limit_s:
                within.append(source_id)
            elif source_id in sink.in_progress():
                log.warn(
                    "ending the absence for operation {operation!r}, which has lasted more than {limit}",
                    operation=source_id,
                    limit=format_duration(self._limit_s),
                )
                sink.end(source_id, "failed")
        return within
