"""Keep the events that leave the key history while their delivery to watches is postponed.

A node with many watches delivers events over several reactor turns. A compaction in between, or further writes that
displace those events, must not end the watches that were only waiting for the node.
"""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Final

from txvbcast.kv.history import HistoryPart, KeyHistory
from txvbcast.kv.store import KvStore
from txvbcast.runtime.clock import Clock

#: The limits on the events that only the buffer holds. Larger limits of the key history replace them.
EVENTS_MAX: Final = 100_000
BYTES_MAX: Final = 64 << 20
#: The buffer's events are dropped after a whole interval in which none of them was needed.
IDLE_INTERVAL_S: Final = 10.0


class EventBuffer:
    """A store's key history, with the events that the store has dropped since. The two share their parts.

    Implements :class:`txvbcast.kv.watches.cursor.EventSource`.

    :param is_awaited: returns whether a reader of dropped events is only waiting for its turn, which keeps them too.
    :param on_expired: called after events were dropped because no reader had needed them.
    :ivar is_needed: set by a reader of dropped events, to keep them for another interval.
    :ivar is_half_full: whether the dropped events take more than half of a limit.
    """

    def __init__(
        self, store: KvStore, clock: Clock, is_awaited: Callable[[], bool], on_expired: Callable[[], None]
    ) -> None:
        self.is_needed = False
        self._is_awaited = is_awaited
        self._on_expired = on_expired
        self._store = store
        self._clock = clock
        self._restart()
        self._schedule_expiry()

    def _restart(self) -> None:
        store = self._store
        self.history = KeyHistory(store.history.parts.copy(), origin=store.history.origin)
        self.revision, self.watched_from, self.watched_after = store.revision, store.watched_from, store.watched_after
        self.is_half_full = False
        self._store_begin, self._end = store.history.begin, store.history.end

    def close(self) -> None:
        """Cancel the buffer's timer."""
        self._timer.cancel()

    def update(self) -> int:
        """Add the store's new events, and return their number. Call this after each entry, and before reading."""
        store, parts = self._store, self.history.parts
        if self.revision + 1 < store.watched_from or self.history.origin != store.history.origin:
            self._restart()  # a snapshot or a revision jump has left a gap
            return 0
        newer = store.history.parts[_index_of(store.history.parts, parts[-1].first) :]
        index = _index_of(parts, newer[0].first)
        if parts[index].first < newer[0].first:
            newer.insert(0, parts[index].between(parts[index].first, newer[0].first))
        parts[index:] = newer
        added = store.history.end - self._end
        self.revision, self._end = store.revision, store.history.end
        if self._store_begin != store.history.begin:
            self._store_begin = store.history.begin
            self._enforce_limits()
        return added

    def _enforce_limits(self) -> None:
        stored, parts = self._store.history, self.history.parts
        events_max, bytes_max = max(EVENTS_MAX, stored.changes), max(BYTES_MAX, stored.bytes_max)
        size_bytes, used = 0, 0.0
        for part in reversed(parts[: _index_of(parts, stored.begin)]):
            size_bytes += part.size_bytes
            used = max(size_bytes / bytes_max, (stored.begin - part.first) / events_max)
            if used > 1:
                self._drop(part.after[-1].modified + 1, part.after[-1].seq)
                break
        self.is_half_full = used > 0.5

    def _drop(self, watched_from: int, watched_after: int) -> None:
        history = self.history
        self.watched_from = max(self.watched_from, watched_from)
        self.watched_after = max(self.watched_after, watched_after)
        del history.parts[: _index_of(history.parts, history.position_after(watched_from - 1))]
        history.index.trim(history.begin)

    def _schedule_expiry(self) -> None:
        store = self._store
        self._timer = self._clock.callLater(IDLE_INTERVAL_S, self._expire, store.watched_from, store.watched_after)

    def _expire(self, watched_from: int, watched_after: int) -> None:
        self._schedule_expiry()
        if not self.is_needed and not self._is_awaited():
            self._drop(watched_from, watched_after)
            self._enforce_limits()
            self._on_expired()
        self.is_needed = False


def _index_of(parts: Sequence[HistoryPart], position: int) -> int:
    return max(0, bisect_right(parts, position, key=attrgetter("first")) - 1)
