"""Find the subscribers of a key. The lookup time does not grow with the number of watched keys and prefixes."""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, Final

from txvbcast.wire.key_range import KeyRange

#: A search can be paused after this many lookups of a key, or comparisons with a range.
STEP_LOOKUPS: Final = 256


class RangeIndex[T]:
    """Subscribers indexed by key range. Those of one range form a group, in the order in which they were added."""

    def __init__(self) -> None:
        self._single: dict[bytes, dict[T, None]] = {}
        self._prefixes: dict[int, dict[bytes, dict[T, None]]] = {}
        self._others: dict[KeyRange, dict[T, None]] = {}

    def _bucket(self, key_range: KeyRange) -> tuple[dict[Any, dict[T, None]], object]:
        if key_range.is_single:
            return self._single, key_range.key
        if key_range.is_prefix:
            return self._prefixes.setdefault(len(key_range.key), {}), key_range.key
        return self._others, key_range

    def add(self, key_range: KeyRange, subscriber: T) -> dict[T, None]:
        """Add a subscriber of a key range, and return its group, which stays the same object until it is empty."""
        groups, group_key = self._bucket(key_range)
        group = groups.setdefault(group_key, {})
        group[subscriber] = None
        return group

    def remove(self, key_range: KeyRange, subscriber: T) -> None:
        """Remove a subscriber of a key range."""
        groups, group_key = self._bucket(key_range)
        groups[group_key].pop(subscriber, None)
        if not groups[group_key]:
            del groups[group_key]
        if not groups and groups is self._prefixes.get(len(key_range.key)):
            del self._prefixes[len(key_range.key)]

    def search(self, keys: Sequence[bytes]) -> Iterator[tuple[dict[T, None], list[int]] | None]:
        """Yield the group of each key range that contains some of ``keys``, with their offsets in ascending order.

        None is yielded after each step of a long search. The index may change meanwhile, but the results for
        subscribers that are added then are incomplete.
        """
        found: dict[int, tuple[dict[T, None], list[int]]] = {}
        lookups = 0
        for offset, key in enumerate(keys):
            if group := self._single.get(key):
                found.setdefault(id(group), (group, []))[1].append(offset)
            for length, prefixes in self._prefixes.items():
                if group := prefixes.get(key[:length]):
                    found.setdefault(id(group), (group, []))[1].append(offset)
            lookups += 1 + len(self._prefixes)
            while lookups >= STEP_LOOKUPS:
                lookups -= STEP_LOOKUPS
                yield None
        yield from found.values()
        if self._others and keys:
            yield from self._search_others(keys)

    def _search_others(self, keys: Sequence[bytes]) -> Iterator[tuple[dict[T, None], list[int]] | None]:
        offsets = sorted(range(len(keys)), key=keys.__getitem__)
        ordered, ranges = sorted(keys), iter(self._others.copy().items())
        for _ in range(0, len(self._others), STEP_LOOKUPS):
            for key_range, group in islice(ranges, STEP_LOOKUPS):
                if key_range.key <= ordered[-1] and (key_range.end is None or ordered[0] < key_range.end):
                    end = None if key_range.end is None else bisect_left(ordered, key_range.end)
                    if inside := offsets[bisect_left(ordered, key_range.key) : end]:
                        yield group, sorted(inside)
            yield None
