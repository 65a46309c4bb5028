"""A priority queue of deadlines that can be changed and removed."""

from collections.abc import Iterator
from heapq import heapify, heappop, heappush
from typing import Final

#: The number of outdated heap entries that is tolerated in addition to one for each key.
_SLACK: Final = 64


class DeadlineQueue:
    """A set of integer keys, each with a deadline. All operations take amortized logarithmic time.

    A changed or removed deadline stays in the heap until it reaches the top, or until such entries outnumber the keys.
    """

    def __init__(self) -> None:
        self._deadlines: dict[int, int] = {}
        self._heap: list[tuple[int, int]] = []

    def __len__(self) -> int:
        return len(self._deadlines)

    def __contains__(self, key: int) -> bool:
        return key in self._deadlines

    def __iter__(self) -> Iterator[int]:
        return iter(self._deadlines)

    def set(self, key: int, deadline: int) -> None:
        """Add a key, or change its deadline."""
        self._deadlines[key] = deadline
        heappush(self._heap, (deadline, key))
        if len(self._heap) > 2 * len(self._deadlines) + _SLACK:
            self._heap = list(zip(self._deadlines.values(), self._deadlines, strict=True))
            heapify(self._heap)

    def discard(self, key: int) -> None:
        """Remove a key, if it is present."""
        self._deadlines.pop(key, None)

    def pop_before(self, now: int, count_max: int) -> list[int]:
        """Remove and return up to ``count_max`` keys whose deadline is before ``now``, earliest first."""
        heap, keys = self._heap, list[int]()
        while heap and heap[0][0] < now and len(keys) < count_max:
            deadline, key = heappop(heap)
            if self._deadlines.get(key) == deadline:
                del self._deadlines[key]
                keys.append(key)
        return keys
