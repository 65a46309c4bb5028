"""The keys of a store in their order, without ever sorting many of them in one go.

Keys that are new are only counted.  A listing sorts them in runs of some thousands, and merges the runs as far
as somebody reads.  No run changes once it is made, so a listing that has begun goes on whatever is written.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Any, Final

#: Keys that are sorted in one go: some milliseconds.
RUN_KEYS: Final = 8192
#: So far each run is looked ahead when runs are merged.
AHEAD_KEYS: Final = 64


class SortedKeys:
    """Of a dictionary.

    :param keys: the dictionary, which yields its latest key last.
    """

    def __init__(self, keys: dict[str, Any]) -> None:
        self._keys = keys
        self._runs: list[list[str]] = []
        self._unsorted: list[str] = []
        self.added = len(keys)  #: how many keys have come since they were looked at last

    def sort_keys(self) -> Iterator[None]:
        """Sort what is new, one run at each step, until no more than a run is left."""
        if sum(map(len, self._runs)) > 1.25 * len(self._keys) + RUN_KEYS:  # many are gone: listings pass over them
            self._runs, self._unsorted, self.added = [], [], len(self._keys)
        while self.added + len(self._unsorted) > RUN_KEYS:
            self._sort()
            yield

    def _sort(self) -> None:
        """Make a run of what is new, or add it to the last run if that has room."""
        self._unsorted += islice(reversed(self._keys), self.added)
        self.added = 0
        some = self._unsorted[-RUN_KEYS:]
        del self._unsorted[-RUN_KEYS:]
        if self._runs and len(self._runs[-1]) + len(some) <= RUN_KEYS:
            some += self._runs.pop()
        self._runs.append(sorted(some))

    def between(self, low: str, high: str | None, after: str, ahead: int = 0) -> Iterator[str]:
        """The keys from ``low`` on, above ``after`` and below ``high``; some may be gone, and some came since.

        :param ahead: replaces ``AHEAD_KEYS``. A lower number makes the pauses between keys shorter and more frequent.
        """
        for _ in self.sort_keys():
            pass
        if self.added or self._unsorted:
            self._sort()
        return _merged([_part(run, low, high, after) for run in self._runs], ahead or AHEAD_KEYS)


def _part(run: list[str], low: str, high: str | None, after: str) -> tuple[list[str], int, int]:
    """A run, and from where to where it is wanted."""
    begin = max(bisect_left(run, low), bisect_right(run, after))
    return run, begin, len(run) if high is None else bisect_left(run, high)


def _merged(parts: Collection[tuple[list[str], int, int]], ahead: int) -> Iterator[str]:
    """All of these in order, each once."""
    while parts := [part for part in parts if part[1] < part[2]]:
        last = min(run[min(begin + ahead, end) - 1] for run, begin, end in parts)
        ends = [bisect_right(run, last, begin, end) for run, begin, end in parts]
        some = {key for (run, begin, _), end in zip(parts, ends, strict=True) for key in run[begin:end]}
        yield from sorted(some)
        parts = [(run, begin, end) for (run, _, end), begin in zip(parts, ends, strict=True)]
