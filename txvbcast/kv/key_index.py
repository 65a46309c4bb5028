"""A sorted set of key names whose ranges can be counted, and are unaffected by later changes.

The names are kept in sorted leaves of a few hundred. Copies and ranges share the leaves, and a shared leaf is copied
before it is changed. The sorted containers of other libraries would have to copy every name for that.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from heapq import merge
from itertools import chain
from math import ceil
from typing import Final

import attrs

from txvbcast.wire.key_names import key_of, name_ranges

#: A leaf is split above this many names, and joined with a neighbour at a quarter of it.
LEAF_KEYS: Final = 256

_Leaves = Sequence[Sequence[str]]


@attrs.define
class Names:
    """The names of a key range, in the byte order of their keys.

    Text names and marked names (see :mod:`txvbcast.wire.key_names`) are sorted separately, and merged when read.
    """

    _texts: _Leaves
    _marked: _Leaves = ()

    def __len__(self) -> int:
        return sum(map(len, chain(self._texts, self._marked)))

    def __iter__(self) -> Iterator[str]:
        texts = chain.from_iterable(self._texts)
        return merge(chain.from_iterable(self._marked), texts, key=key_of) if any(self._marked) else texts

    def __reversed__(self) -> Iterator[str]:
        kinds = (chain.from_iterable(map(reversed, reversed(leaves))) for leaves in (self._marked, self._texts))
        return merge(*kinds, key=key_of, reverse=True)


class KeyIndex:
    """A sorted set of key names."""

    def __init__(self) -> None:
        self._leaves: list[list[str]] = [[]]
        self._bounds: list[str] = []  # the lower bound of each leaf but the first
        self._unshared: set[int] = set()  # the IDs of the leaves that may be changed in place

    @property
    def is_empty(self) -> bool:
        """Whether the index has no names."""
        return not (self._bounds or self._leaves[0])

    def copy(self) -> KeyIndex:
        """Return an independent copy, which costs two references per leaf."""
        other = KeyIndex()
        other._leaves, other._bounds = self._leaves.copy(), self._bounds.copy()
        self._unshared.clear()
        return other

    def add(self, names: list[str]) -> None:
        """Add those of the sorted names that are missing."""
        leaves, bounds, unshared = self._leaves, self._bounds, self._unshared
        begin, many = 0, ceil(LEAF_KEYS / 16)  # from that many names on, merging is faster than inserting each
        while begin < len(names):
            name = names[begin]
            number = bisect_right(bounds, name)
            leaf, is_last = leaves[number], number == len(bounds)
            if begin + many < len(names) and (is_last or names[begin + many] < bounds[number]):
                end = len(names) if is_last else bisect_left(names, bounds[number], begin)
                self._replace(number, number + 1, [*dict.fromkeys(sorted(leaf + names[begin:end]))])
                begin = end
                continue
            begin, offset = begin + 1, bisect_left(leaf, name)
            if offset == len(leaf) or leaf[offset] != name:
                if id(leaf) not in unshared:
                    leaf = self._unshare(number)
                leaf.insert(offset, name)
                if len(leaf) > LEAF_KEYS:
                    self._replace(number, number + 1, leaf)

    def discard(self, names: Iterable[str]) -> None:
        """Remove those of the names that are present."""
        leaves, bounds, unshared = self._leaves, self._bounds, self._unshared
        for name in names:
            number = bisect_right(bounds, name)
            leaf = leaves[number]
            offset = bisect_left(leaf, name)
            if offset < len(leaf) and leaf[offset] == name:
                if id(leaf) not in unshared:
                    leaf = self._unshare(number)
                del leaf[offset]
                if bounds and len(leaf) <= LEAF_KEYS // 4:
                    first = min(number, len(bounds) - 1)
                    self._replace(first, first + 2, leaves[first] + leaves[first + 1])

    def _unshare(self, number: int) -> list[str]:
        leaf = self._leaves[number] = self._leaves[number].copy()
        self._unshared.add(id(leaf))
        return leaf

    def _replace(self, begin: int, end: int, names: list[str]) -> None:
        """Replace consecutive leaves with as few as can hold ``names``."""
        count = max(1, ceil(len(names) / LEAF_KEYS))
        new = [names[len(names) * each // count : len(names) * (each + 1) // count] for each in range(count)]
        self._unshared.difference_update(map(id, self._leaves[begin:end]))
        self._unshared.update(map(id, new))
        self._leaves[begin:end] = new
        self._bounds[begin : end - 1] = [leaf[0] for leaf in new[1:]]

    def names(self, key: bytes, end: bytes | None) -> Names:
        """Return the names of the keys from ``key`` up to but excluding ``end``, which is None for no upper limit."""
        texts, marked = name_ranges(key, end)
        return Names(self.between(*texts), self.between(*marked))

    def between(self, low: str, high: str | None) -> _Leaves:
        """Return the names that are at least ``low`` and below ``high``, in sorted pieces."""
        if high is not None and high <= low:
            return ()
        end = None if high is None else bisect_right(self._bounds, high) + 1
        leaves = self._leaves[bisect_right(self._bounds, low) : end]
        leaves[-1] = leaves[-1][: None if high is None else bisect_left(leaves[-1], high)]
        leaves[0] = leaves[0][bisect_left(leaves[0], low) :]
        if len(leaves) > 2:
            self._unshared.clear()
        return leaves
