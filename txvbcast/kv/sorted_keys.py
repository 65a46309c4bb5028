"""Sort a store's keys into its index lazily and in short steps.

A put only increments the count of new keys. The next read of a key range adds them to the index.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from itertools import filterfalse, islice
from typing import Any, Final

from txvbcast.kv.key_index import KeyIndex

#: Number of keys sorted per step, which takes a few milliseconds.
RUN_KEYS: Final = 2048
#: While keys are being created, a step also sorts up to this many runs of those, so that sorting overtakes the writes.
EXTRA_RUNS: Final = 3


class SortedKeys:
    """A lazily updated index of a dictionary's keys.

    :param keys: the dictionary, which must yield its newest key last.
    """

    def __init__(self, keys: dict[str, Any]) -> None:
        self._keys = keys
        self._existing: Container[str] = keys
        self._index = KeyIndex()
        self._unsorted: list[str] = []  # the keys that the index may wrongly lack or have
        self.added = len(keys)  #: the number of keys added since the last sort

    def frozen(self, keys: Container[str]) -> SortedKeys:
        """Return an index of ``keys``, which must equal the current keys apart from those given to :meth:`recheck`."""
        other = SortedKeys({})
        other._existing, other._index = keys, self._index.copy()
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
        """Whether :meth:`index` has at most one run of keys to sort."""
        return self.added + len(self._unsorted) <= RUN_KEYS

    def sort_keys(self) -> Iterator[None]:
        """Sort the new keys in runs, yielding between them. At most one run is left unsorted."""
        extra = 0
        while not self.is_sorted:
            self._sort(RUN_KEYS + extra)
            if self._unsorted:
                yield
                extra = min(self.added, EXTRA_RUNS * RUN_KEYS)

    def index(self) -> KeyIndex:
        """Sort all remaining keys, and return the index. It has exactly the existing keys until the next write."""
        while self.added or self._unsorted:
            self._sort(RUN_KEYS)
        return self._index

    def _sort(self, count: int) -> None:
        self._unsorted += islice(reversed(self._keys), self.added)
        self.added = 0
        some, self._unsorted[-count:] = sorted(self._unsorted[-count:]), ()
        existing = [*filter(self._existing.__contains__, some)]
        self._index.add(existing)
        if len(existing) < len(some):
            self._index.discard(filterfalse(self._existing.__contains__, some))
