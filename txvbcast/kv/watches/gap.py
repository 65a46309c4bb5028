"""Let a watch on one key pass the revisions that the key history has dropped, if it provably misses nothing.

etcd's clients resume after their last event, however old it is. The proof is the key's value at the start of the
history: if that was written at or before the watch's revision, no dropped event has followed it. An absent key proves
nothing, and neither does a range, because a deletion leaves no trace. The proof uses only replicated state.

If the key was last put at exactly the requested revision, that put is delivered, because etcd's Go client resumes at
the revision of an idle watch's creation. The watch ends instead if it needs the value that the put has replaced, or an
earlier event of the key in that revision; see :mod:`txvbcast.kv.rewrites`.
"""

import attrs

from txvbcast.kv.rewrites import PUTS
from txvbcast.kv.store import KvStore
from txvbcast.kv.watches.cursor import REVISION, Batch, Cursor
from txvbcast.wire.key_names import name_of
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv_values import KeyEvent, StoredValue


def may_cross_gap(store: KvStore, key_range: KeyRange, revision: int) -> bool:
    """Return whether a watch from a ``revision`` before the key history might resume without missing an event."""
    return key_range.is_single and revision >= store.uncompacted_from


@attrs.define
class GapCrossing:
    """One watch's search for its key's value at the start of the key history.

    :ivar kinds: the kinds of events that the watch's client receives.
    :ivar has_previous: whether it receives previous values.
    :ivar examined: the work of the latest read, in events.
    :ivar _searched: the key has no retained event before this position.
    """

    kinds: int
    has_previous: bool
    examined: int = 0
    _searched: Cursor = attrs.field(factory=lambda: Cursor(REVISION, 0))

    def read(self, store: KvStore, key_range: KeyRange, cursor: Cursor) -> Batch | None:
        """Like :meth:`Cursor.read`, for a cursor before the key history. Return None if it may have missed an event.

        A long search returns empty batches, and leaves ``cursor`` unchanged until it is complete.
        """
        if cursor.unit is not REVISION or not may_cross_gap(store, key_range, cursor.next):
            return None
        name, oldest = name_of(key_range.key), store.watched_from
        value, next_change, self.examined = store.values.get(name), store.revision + 1, 0
        if value is None or value.modified >= oldest:
            search = attrs.evolve(self._searched) if self._searched.next >= oldest else Cursor(REVISION, oldest)
            found = search.read(store, key_range)
            self.examined = found.examined
            if not found.events:
                self._searched = search
                return None if found.is_last else Batch((), is_last=False)
            value, next_change = found.events[0].before, found.events[0].after.modified
        if value is None or value.modified > cursor.next:
            return None
        events = []
        if value.modified == cursor.next:
            if cursor.skip:
                return None  # the watch has read a part of this revision, which may or may not include the put
            if store.history.is_being_trimmed:
                return Batch((), is_last=False)  # wait for the end of that entry
            if not self._is_complete(store, name, value):
                return None
            events.append(KeyEvent(name, value, None))
        cursor.next, cursor.skip = next_change, 0
        return Batch(events, is_last=next_change > store.revision, revision=next_change - 1)

    def _is_complete(self, store: KvStore, name: str, value: StoredValue) -> bool:
        """Return whether the dropped put of ``value``, by itself, is all that the watch needs of its revision."""
        if self.kinds & store.history.rewrites.overwritten(name, value.modified):
            return False
        # As in etcd, the events of the compaction revision have no previous values anyway.
        had_previous = value.writes > 1 and value.modified > store.compacted_at
        return not (had_previous and self.has_previous and self.kinds & PUTS)
