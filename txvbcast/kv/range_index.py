"""Find the watchers of a key. The lookup time does not grow with the number of watched keys and prefixes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Generic, TypeVar

from txvbcast.wire.key_range import KeyRange

T = TypeVar("T")


class RangeIndex(Generic[T]):
    """Watchers indexed by key range. The watchers of one range form a group, in the order in which they were added."""

    def __init__(self) -> None:
        self._single: dict[bytes, dict[T, None]] = {}
        self._prefixes: dict[int, dict[bytes, dict[T, None]]] = {}
        self._others: dict[KeyRange, dict[T, None]] = {}

    def __bool__(self) -> bool:
        return bool(self._single or self._prefixes or self._others)

    def __iter__(self) -> Iterator[T]:
        buckets: list[dict[Any, dict[T, None]]] = [self._single, *self._prefixes.values(), self._others]
        for bucket in buckets:
            for group in bucket.values():
                yield from group

    def _bucket(self, key_range: KeyRange) -> tuple[dict[Any, dict[T, None]], object]:
        if key_range.is_single:
            return self._single, key_range.key
        if key_range.is_prefix:
            return self._prefixes.setdefault(len(key_range.key), {}), key_range.key
        return self._others, key_range

    def add(self, key_range: KeyRange, watcher: T) -> None:
        """Add a watcher of a key range."""
        groups, group_key = self._bucket(key_range)
        groups.setdefault(group_key, {})[watcher] = None

    def remove(self, key_range: KeyRange, watcher: T) -> None:
        """Remove a watcher of a key range."""
        groups, group_key = self._bucket(key_range)
        groups[group_key].pop(watcher, None)
        if not groups[group_key]:
            del groups[group_key]
        if not groups and groups is self._prefixes.get(len(key_range.key)):
            del self._prefixes[len(key_range.key)]

    def groups(self, key: bytes) -> Iterator[dict[T, None]]:
        """Yield the group of watchers of each key range that contains ``key``."""
        if key in self._single:
            yield self._single[key]
        for length, prefixes in self._prefixes.items():
            found = prefixes.get(key[:length])
            if found is not None:
                yield found
        for key_range, group in self._others.items():
            if key_range.has(key):
                yield group
