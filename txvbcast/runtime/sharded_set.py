"""A large set of keys that can grow and be freed without blocking the reactor."""

from collections.abc import Iterable
from typing import Final

#: Number of shards.
SHARDS: Final = 256
#: Number of keys freed per step.
KEYS_FREED_PER_STEP: Final = 2000


class ShardedSet:
    """A set of keys split into shards, because resizing or freeing one large set takes too long.

    The shards are dictionaries, which need less memory than sets of the same strings.
    """

    def __init__(self) -> None:
        self.shards: list[dict[str, None]] = [{} for _ in range(SHARDS)]

    def add(self, keys: Iterable[str]) -> None:
        """Add ``keys`` to the set."""
        for key in keys:
            self.shards[hash(key) % SHARDS][key] = None

    def free_some(self) -> None:
        """Free some shards of a set that is no longer needed. Call this repeatedly until ``shards`` is empty."""
        count = KEYS_FREED_PER_STEP
        while self.shards and count > 0:
            count -= len(self.shards.pop())

    def without(self, keys: Iterable[str]) -> tuple[str, ...]:
        """Return the keys from ``keys`` that are not in this set."""
        return tuple([key for key in keys if key not in self.shards[hash(key) % SHARDS]])
