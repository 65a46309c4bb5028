"""Sort a store's keys incrementally, so that no single step blocks for long.

A write only increments the count of unsorted keys. A listing sorts those keys into runs of a few thousand, and merges
the runs lazily. Runs are immutable, so a listing in progress is unaffected by later writes.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import Any, Final

#: Number of keys sorted per step, which takes a few milliseconds.
RUN_KEYS: Final = 8192
#: Number of keys read ahead in each run during a merge.
AHEAD_KEYS: Final = 64


class SortedKeys:
    """A lazily sorted view of a dictionary's keys.

    :param keys: the dictionary, which must yield its newest key last.
    """

    def __init__(self, keys: dict[str, Any]) -> None:
        self._keys = keys
        self._runs: list[list[str]] = []
        self._unsorted: list[str] = []
        self.added = len(keys)  #: the number of keys added since the last sort
        self.skipped = 0  #: how often commands have come across a deleted key since the runs were discarded
        self._is_frozen = False

    def frozen(self) -> SortedKeys:
        """Return a copy that keeps the current keys, even if they are deleted from the dictionary later."""
        other = SortedKeys({})
        other._runs, other._unsorted = self._runs.copy(), [*self._unsorted, *islice(reversed(self._keys), self.added)]
        other._is_frozen = True
        return other

    def include(self, keys: Iterable[str]) -> None:
        """Add keys to a copy that :meth:`frozen` returned."""
        self._unsorted += keys

    def forget_deleted(self) -> None:
        """Discard the sorted runs, so that listings no longer have to skip the keys that were deleted."""
        self._runs, self._unsorted, self.added, self.skipped = [], [], len(self._keys), 0

    @property
    def is_sorted(self) -> bool:
        """Whether :meth:`between` has at most one batch of keys to sort."""
        return self.added + len(self._unsorted) <= RUN_KEYS and not self._has_many_deleted

    @property
    def _has_many_deleted(self) -> bool:
        """Whether sorting all keys again is cheaper than continuing to skip the deleted ones."""
        listed = max(sum(map(len, self._runs)), self.skipped)
        return not self._is_frozen and listed > 1.25 * len(self._keys) + RUN_KEYS

    def sort_keys(self) -> Iterator[None]:
        """Sort the new keys in batches of RUN_KEYS, yielding after each batch. At most one batch is left unsorted."""
        if self._has_many_deleted:
            self.forget_deleted()
        while self.added + len(self._unsorted) > RUN_KEYS:
            self._sort()
            yield

    def _sort(self) -> None:
        """Sort one batch of new keys into a new sorted run, or merge it into the last run if it fits there."""
        self._unsorted += islice(reversed(self._keys), self.added)
        self.added = 0
        some = self._unsorted[-RUN_KEYS:]
        del self._unsorted[-RUN_KEYS:]
        if self._runs and len(self._runs[-1]) + len(some) <= RUN_KEYS:
            some += self._runs.pop()
        self._runs.append(sorted(some))

    def between(self, low: str, high: str | None, after: str, ahead: int = 0) -> Iterator[str]:
        """Return, in order, the keys that are at least ``low``, above ``after`` and below ``high``.

        The result may include keys that have been deleted, and omits keys that are added later.

        :param ahead: the number of keys merged from each sorted run at a time, or 0 for ``AHEAD_KEYS``. A lower number
            makes each merge step shorter.
        """
        for _ in self.sort_keys():
            pass
        if self.added or self._unsorted:
            self._sort()
        return _merged([_part(run, low, high, after) for run in self._runs], ahead or AHEAD_KEYS)


def _part(run: list[str], low: str, high: str | None, after: str) -> tuple[list[str], int, int]:
    begin = max(bisect_left(run, low), bisect_right(run, after))
    return run, begin, len(run) if high is None else bisect_left(run, high)


def _merged(parts: Collection[tuple[list[str], int, int]], ahead: int) -> Iterator[str]:
    """Merge slices of sorted runs of keys into one sorted sequence, without duplicates."""
    while parts := [part for part in parts if part[1] < part[2]]:
        last = min(run[min(begin + ahead, end) - 1] for run, begin, end in parts)
        ends = [bisect_right(run, last, begin, end) for run, begin, end in parts]
        some = {key for (run, begin, _), end in zip(parts, ends, strict=True) for key in run[begin:end]}
        yield from sorted(some)
        parts = [(run, begin, end) for (run, _, end), begin in zip(parts, ends, strict=True)]
