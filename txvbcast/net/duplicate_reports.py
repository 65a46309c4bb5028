"""Remember the duplicate nodes that the members have rejected, for the node's status.

Often only one member meets a duplicate, and only once. Each member therefore reports its own rejections to the others.
"""

from collections.abc import Callable, Sequence
from typing import Final

from txvbcast.wire.messages import RejectedDuplicate
from txvbcast.wire.status import DuplicateStatus

#: How long a rejection stays in the status. No node learns that a copy was deleted, so a longer time prolongs a
#: needless warning, and a shorter one hides last night's copy.
DUPLICATE_EXPIRY_S: Final = 86400.0
#: A duplicate that keeps connecting is recorded and reported again only after this time, which is a rough choice.
REPEAT_S: Final = 10.0
#: The most duplicates that the status or a report lists. The latest ones are kept.
DUPLICATES_MAX: Final = 64
#: Longer than any IP address with a scope.
_HOST_CHARS_MAX: Final = 64

#: The time of the latest rejection, by node ID and IP address.
_Times = dict[tuple[int, str], float]


class DuplicateReports:
    """The duplicates that this node and the other members have recently rejected."""

    def __init__(self, seconds: Callable[[], float]) -> None:
        self._seconds = seconds
        self._own: _Times = {}
        self._all: _Times = {}

    def rejected(self, node_id: int, host: str) -> bool:
        """Record that this node has rejected a duplicate. Return whether to report that to the other members."""
        now_s, last_s = self._seconds(), self._own.get((node_id, host))
        if last_s is not None and now_s - last_s < REPEAT_S:
            return False
        for times in (self._own, self._all):
            _add(times, node_id, host, now_s)
        return True

    def reported(self, duplicates: Sequence[RejectedDuplicate]) -> None:
        """Record the rejections of another member."""
        for each in duplicates[:DUPLICATES_MAX]:
            _add(self._all, each.node_id, each.host[:_HOST_CHARS_MAX], self._seconds() - each.since_ms / 1000)

    def own(self) -> tuple[RejectedDuplicate, ...]:
        """Return this node's rejections, for the other members."""
        return tuple(RejectedDuplicate(**each) for each in self._recent(self._own))

    def to_json(self) -> list[DuplicateStatus]:
        """Return the ``duplicates`` field of the node's status."""
        return self._recent(self._all)

    def _recent(self, times: _Times) -> list[DuplicateStatus]:
        now_s = self._seconds()
        return [
            {"node_id": node_id, "host": host, "since_ms": max(0, round(1000 * (now_s - at_s)))}
            for (node_id, host), at_s in sorted(times.items())
            if now_s - at_s < DUPLICATE_EXPIRY_S
        ]


def _add(times: _Times, node_id: int, host: str, at_s: float) -> None:
    times[node_id, host] = max(at_s, times.get((node_id, host), at_s))
    if len(times) > DUPLICATES_MAX:
        del times[min(times, key=times.__getitem__)]
