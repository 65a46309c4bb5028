"""Cache the keys of earlier revisions, so that each page of a listing does not undo the key history again.

The first range at an earlier revision undoes the later events on a copy of the index. Writes do not update the cache,
so each further page reads the events since the previous one. Reads of a single key are not cached.
"""

from sys import getsizeof
from typing import Final

import attrs

from txvbcast.kv.key_index import KeyIndex
from txvbcast.wire.kv_values import StoredValue

#: The limits on the cached revisions of one store. Their keys and values belong to the store and its key history.
REVISIONS_MAX: Final = 8
BYTES_MAX: Final = 64 << 20
#: The size of a key in an index that no longer shares any leaf with the store's.
INDEX_KEY_BYTES: Final = 10


@attrs.define(eq=False)
class PastRevision:
    """The keys that a store had at a history position.

    :ivar count: the number of keys in ``index``.
    :ivar before: the values at that position of all keys that changed between it and the position ``end``.
    """

    index: KeyIndex
    count: int
    before: dict[str, StoredValue | None]
    end: int

    @property
    def size_bytes(self) -> int:
        """The most memory that dropping this revision would free."""
        return INDEX_KEY_BYTES * self.count + getsizeof(self.before)


class PastCache:
    """The most recently read earlier revisions of one key history, by history position."""

    def __init__(self) -> None:
        self._revisions: dict[int, PastRevision] = {}
        self._begin = 0

    @property
    def size_bytes(self) -> int:
        """The size of all cached revisions."""
        return sum([each.size_bytes for each in self._revisions.values()])

    def get(self, position: int) -> PastRevision | None:
        """Return the revision at a history position, if it is cached."""
        return self._revisions.get(position)

    def put(self, position: int, revision: PastRevision) -> None:
        """Add a revision, or mark it as recently read."""
        self._revisions.pop(position, None)
        self._revisions[position] = revision
        self.trim(self._begin)

    def trim(self, begin: int) -> None:
        """Drop the revisions before history position ``begin``, and the least recently read ones above the limits."""
        self._begin = begin
        self._revisions = {position: each for position, each in self._revisions.items() if position >= begin}
        while len(self._revisions) > REVISIONS_MAX or self.size_bytes > BYTES_MAX:
            del self._revisions[next(iter(self._revisions))]
