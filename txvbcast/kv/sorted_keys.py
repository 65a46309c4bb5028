"""Sort a store's keys into its index lazily and in short steps.

A put only increments the count of new keys, and a delete only records its keys. The next read of a key range updates
the index. It sorts the changed keys into small blocks first, and takes the lowest blocks together, so that each step
changes only a few leaves.
"""

from collections.abc import Collection, Container, Iterable, Iterator
from heapq import heappop, heappush
from itertools import filterfalse, islice
from typing import Any, Final

from txvbcast.kv.key_index import KeyIndex

#: Number of keys sorted per step, which takes a few milliseconds.
RUN_KEYS: Final = 8192
BLOCKS_PER_RUN: Final = 512
#: Adding a key to the index takes about this many times as long as sorting it, if its neighbours are added too.
ADDING_COST: Final = 4
#: The same for a key that is the only one to change its leaf.
SCATTERED_COST: Final = 32
#: Within the limits that these costs set, a step takes this share of the changed keys, because many keys lie closer.
STEP_SHARE: Final = 1 / 16
#: To free their names, the index is dropped when a run and this share of the keys are deleted without a read.
DELETED_SHARE_MAX: Final = 1 / 4


class SortedKeys:
    """A lazily updated index of a dictionary's keys.

    :param keys: the dictionary, which must yield its newest key last.
    """

    def __init__(self, keys: dict[str, Any]) -> None:
        self._keys = keys
        self._existing: Container[str] = keys
        self._reset()

    def _reset(self) -> None:
        self._index = KeyIndex()
        self._unsorted: list[str] = []  # the keys that the index may wrongly lack or have
        self._blocks: list[tuple[str, ...]] = []  # a heap of further such keys
        self._deleted = 0  # the number of keys deleted since the last sort
        self.added = len(self._keys)  #: the number of keys added since the last sort

    def frozen(self, keys: Container[str]) -> SortedKeys:
        """Return an index of ``keys``, which must equal the current keys apart from those given to :meth:`recheck`."""
        other = SortedKeys({})
        other._existing, other._index, other._blocks = keys, self._index.copy(), self._blocks.copy()
        other._unsorted = [*self._unsorted, *islice(reversed(self._keys), self.added)]
        return other

    def recheck(self, keys: Iterable[str]) -> None:
        """Record that keys may have been added or deleted."""
        self._unsorted += keys

    def on_deleted(self, keys: Collection[str]) -> None:
        """Record that keys were deleted from the dictionary."""
        if self._index.is_empty:
            return
        self._unsorted += keys
        self._deleted += len(keys)
        if self._deleted > DELETED_SHARE_MAX * len(self._keys) + RUN_KEYS:
            self._reset()

    @property
    def is_sorted(self) -> bool:
        """Whether :meth:`index` has at most one step of work to do."""
        return not self._blocks and self.added + len(self._unsorted) <= RUN_KEYS / SCATTERED_COST

    def sort_keys(self) -> Iterator[None]:
        """Sort the changed keys in steps, until :attr:`is_sorted`."""
        extra = 0
        while not self.is_sorted:
            self._step(extra)
            if self._unsorted or self._blocks:
                yield
                extra = min(self.added + self._deleted, RUN_KEYS)  # to overtake the writes

    def index(self) -> KeyIndex:
        """Sort all remaining keys, and return the index. It has exactly the existing keys until the next write."""
        while self.added or self._unsorted or self._blocks:
            self._step(0)
        return self._index

    def _step(self, extra: int) -> None:
        self._unsorted += islice(reversed(self._keys), self.added)
        self.added = self._deleted = 0
        count, size = RUN_KEYS + extra, max(1, RUN_KEYS // BLOCKS_PER_RUN)
        run, self._unsorted[-count:] = tuple(sorted(self._unsorted[-count:])), ()
        for begin in range(0, len(run), size):
            heappush(self._blocks, run[begin : begin + size])
        if self._unsorted:
            return
        some: list[str] = []
        goal = min(max(STEP_SHARE * size * len(self._blocks), RUN_KEYS / SCATTERED_COST), RUN_KEYS / ADDING_COST)
        while self._blocks and len(some) < goal + extra:
            some += heappop(self._blocks)
        existing = sorted(filter(self._existing.__contains__, some))
        self._index.add(existing)
        if len(existing) < len(some):
            self._index.discard(filterfalse(self._existing.__contains__, some))
