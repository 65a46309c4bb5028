"""Finds who watches a key, among many: what it takes does not grow with the number of keys and prefixes watched."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Generic, TypeVar

from txvbcast.wire.key_range import KeyRange

T = TypeVar("T")


class RangeIndex(Generic[T]):
    """Members by the span that they watch; those of one span form a group, in the order in which they came."""

    def __init__(self) -> None:
        self._single: dict[bytes, dict[T, None]] = {}
        self._prefixes: dict[int, dict[bytes, dict[T, None]]] = {}
        self._others: dict[KeyRange, dict[T, None]] = {}

    def __bool__(self) -> bool:
        return bool(self._single or self._prefixes or self._others)

    def __iter__(self) -> Iterator[T]:
        homes: list[dict[Any, dict[T, None]]] = [self._single, *self._prefixes.values(), self._others]
        for home in homes:
            for group in home.values():
                yield from group

    def _home(self, span: KeyRange) -> tuple[dict[Any, dict[T, None]], object]:
        if span.is_single:
            return self._single, span.key
        if span.is_prefix:
            return self._prefixes.setdefault(len(span.key), {}), span.key
        return self._others, span

    def add(self, span: KeyRange, member: T) -> None:
        """It watches that span."""
        groups, place = self._home(span)
        groups.setdefault(place, {})[member] = None

    def remove(self, span: KeyRange, member: T) -> None:
        """It does no more."""
        groups, place = self._home(span)
        groups[place].pop(member, None)
        if not groups[place]:
            del groups[place]
        if not groups and groups is self._prefixes.get(len(span.key)):
            del self._prefixes[len(span.key)]

    def groups(self, key: bytes) -> Iterator[dict[T, None]]:
        """All groups that watch ``key``."""
        if key in self._single:
            yield self._single[key]
        for length, prefixes in self._prefixes.items():
            found = prefixes.get(key[:length])
            if found is not None:
                yield found
        for span, group in self._others.items():
            if span.has(key):
                yield group
