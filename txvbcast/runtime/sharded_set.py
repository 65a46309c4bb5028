"""Many keys, which come and go without holding the node up."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

#: In how many sets they are.
SETS: Final = 256
#: So many are let go of at a time.
FORGOTTEN_KEYS: Final = 2000


class ShardedSet:
    """Many keys, in many sets: a large one takes long to grow, and to go."""

    def __init__(self) -> None:
        self.sets: list[set[str]] = [set() for _ in range(SETS)]

    def add(self, keys: Iterable[str]) -> None:
        """Have these, too."""
        for key in keys:
            self.sets[hash(key) % SETS].add(key)

    def forget_some(self) -> None:
        """It is needed no longer; all are gone when there are no sets."""
        count = FORGOTTEN_KEYS
        while self.sets and count > 0:
            count -= len(self.sets.pop())

    def without(self, keys: Iterable[str]) -> tuple[str, ...]:
        """Those of ``keys`` that are not here."""
        return tuple([key for key in keys if key not in self.sets[hash(key) % SETS]])
