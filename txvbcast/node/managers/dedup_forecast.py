"""Predict that the next log entries hold no duplicate, so that a database may commit them early."""

from __future__ import annotations

from collections.abc import Iterable

from txvbcast.node.managers.dedup import DedupTable
from txvbcast.wire.messages import Label


class DedupForecast:
    """A test of the entries that follow the one which a table has last taken. It does not change the table."""

    def __init__(self, table: DedupTable) -> None:
        self._table = table
        self._free_sessions, self._free_results = table.free_space
        self._numbers: dict[str, set[int]] = {}
        self._floors: dict[str, int] = {}

    def is_new(self, labels: Iterable[Label], voted: int) -> bool:
        """Return whether the table is certain to find no duplicate in the next entry. After a no, ask no further.

        Any possible eviction gives a no, because a request that may have been forgotten counts as a duplicate.
        """
        return all(self._is_new(label, voted) for label in labels)

    def _is_new(self, label: Label, voted: int) -> bool:
        if (name := self._table.session_name(label)) is None:
            return True
        self._free_sessions -= name not in self._numbers and not self._table.has_session(name)
        self._free_results -= label.count
        numbers, floor = range(label.first, label.first + label.count), self._floors.get(name, 0)
        earlier = self._numbers.setdefault(name, set())
        if min(self._free_sessions, self._free_results) < 0 or 0 < label.first <= floor:
            return False
        if (
            not earlier.isdisjoint(numbers)
            or self._table.duplicates((label,), voted)
            or self._table.has_fingerprint(label)
        ):
            return False
        earlier.update(numbers)
        self._floors[name] = max(floor, label.done)
        return True
