"""Sort a store's keys into its index lazily and in short steps.

A put only increments the count of new keys. The next read of a key range adds them to the index. It sorts
them into small blocks first, and adds the lowest blocks together, so that each step changes only a few leaves.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from heapq import heappop, heappush
from itertools import filterfalse, islice
from typing import Any, Final

from txvbcast.kv.key_index import KeyIndex

#: Number of keys sorted per step, which takes a few milliseconds.
RUN_KEYS: Final = 8192
#: Adding a key to the index takes about this many times as long as sorting it.
ADDING_COST: Final = 4
BLOCKS_PER_RUN: Final = 512


class SortedKeys:
    """A lazily updated index of a dictionary's keys.

    :param keys: the dictionary, which must yield its newest key last.
    """

    def __init__(self, keys: dict[str, Any]) -> None:
        self._keys = keys
        self._existing: Container[str] = keys
        self._index = KeyIndex()
        self._unsorted: list[str] = []  # the keys that the index may wrongly lack or have
        self._blocks: list[tuple[str, ...]] = []  # a heap of further such keys
        self.added = len(keys)  #: the number of keys added since the last sort

    def frozen(self, keys: Container[str]) -> SortedKeys:
        """Return an index of ``keys``, which must equal the current keys apart from those given to :meth:`recheck`."""
        other = SortedKeys({})
        other._existing, other._index, other._blocks = keys, self._index.copy(), self._blocks.copy()
        other._unsorted = [*self._unsorted, *islice(reversed(self._keys), self.added)]
        return other

    def recheck(self, keys: Iterable[str]) -> None:
        """Record that keys may have been added or deleted."""
        self._unsorted += keys

    def on_deleted(self, keys: Iterable[str]) -> None:
        """Remove keys that were deleted from the dictionary."""
        self._index.discard(keys)

    @property
    def is_sorted(self) -> bool:
        """Whether :meth:`index` has at most one step of work to do."""
        return not self._blocks and ADDING_COST * (self.added + len(self._unsorted)) <= RUN_KEYS

    def sort_keys(self) -> Iterator[None]:
        """Sort the new keys in steps, until :attr:`is_sorted`."""
        extra = 0
        while not self.is_sorted:
            self._step(extra)
            if self._unsorted or self._blocks:
                yield
                extra = min(self.added, RUN_KEYS)  # to overtake the writes

    def index(self) -> KeyIndex:
        """Sort all remaining keys, and return the index. It has exactly the existing keys until the next write."""
        while self.added or self._unsorted or self._blocks:
            self._step(0)
        return self._index

    def _step(self, extra: int) -> None:
        self._unsorted += islice(reversed(self._keys), self.added)
        self.added, count, size = 0, RUN_KEYS + extra, max(1, RUN_KEYS // BLOCKS_PER_RUN)
        run, self._unsorted[-count:] = tuple(sorted(self._unsorted[-count:])), ()
        for begin in range(0, len(run), size):
            heappush(self._blocks, run[begin : begin + size])
        if self._unsorted:
            return
        some: list[str] = []
        while self._blocks and ADDING_COST * (len(some) - extra) < RUN_KEYS:
            some += heappop(self._blocks)
        existing = sorted(filter(self._existing.__contains__, some))
        self._index.add(existing)
        if len(existing) < len(some):
            self._index.discard(filterfalse(self._existing.__contains__, some))
