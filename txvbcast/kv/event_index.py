"""Find the events of a key range in the key history, without examining the events of other keys.

The first watch that passes a segment of the history sorts its events by key, and every later watch searches that
segment. Watches thus share one pass over the history, even if they resume one after another.
"""

from array import array
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from typing import Final

#: The number of consecutive events that are sorted together.
SEGMENT_EVENTS: Final = 4096


class Segment:
    """The keys of consecutive events, starting at the history position ``first``. Each event takes 10 bytes."""

    def __init__(self, first: int) -> None:
        self.first = first
        self._names: tuple[str, ...] = ()
        self._by_name = array("H")  # offsets into the names

    @property
    def end(self) -> int:
        """The history position after the last sorted event."""
        return self.first + len(self._names)

    def extend(self, names: Iterable[str]) -> None:
        """Add the keys of the next events."""
        self._names += tuple(names)
        offsets = [*self._by_name, *range(len(self._by_name), len(self._names))]
        self._by_name = array("H", sorted(offsets, key=self._names.__getitem__))

    def positions(self, ranges: Iterable[tuple[str, str | None]], begin: int, end: int) -> Sequence[int]:
        """Return the history positions from ``begin`` up to ``end`` whose key names are in one of the ranges."""
        by_name, name_at = self._by_name, self._names.__getitem__
        offsets: list[int] = []
        for low, high in ranges:
            last = None if high is None else bisect_left(by_name, high, key=name_at)
            offsets += by_name[bisect_left(by_name, low, key=name_at) : last]
        offsets.sort()
        wanted = offsets[bisect_left(offsets, begin - self.first) : bisect_left(offsets, end - self.first)]
        return [self.first + offset for offset in wanted]


class EventIndex:
    """The segments of one key history that watches have passed."""

    def __init__(self) -> None:
        self._segments: dict[int, Segment] = {}

    def segment(self, position: int, begin: int) -> tuple[Segment, int]:
        """Return the segment for a position in a history that starts at ``begin``, and where the next one starts."""
        aligned = position - position % SEGMENT_EVENTS
        first = max(aligned, begin)
        if first not in self._segments:
            self._segments[first] = Segment(first)
        return self._segments[first], aligned + SEGMENT_EVENTS

    def trim(self, begin: int) -> None:
        """Drop the segments with events before history position ``begin``."""
        self._segments = {first: segment for first, segment in self._segments.items() if first >= begin}
