"""Remember the keys that a dropped revision has changed several times.

A value proves that its key had a put at some revision, but not that this was the key's only event there. A watch that
resumes at a dropped revision needs to know; see :mod:`txvbcast.kv.watches.gap`. Events are examined as they leave the
key history, so that the table describes exactly the values at the start of the history.

A single counter would be smaller than the table, but one key's writes would then cancel the watches of all others.
"""

from bisect import bisect_left
from collections.abc import Iterator, Sequence
from itertools import zip_longest
from operator import attrgetter
from typing import Final, Protocol

from txvbcast.kv.table import Table
from txvbcast.wire.kv_values import StoredValue

#: The kinds of key events, as the bits of a mask. Snapshots hold these numbers.
PUTS: Final = 1
DELETES: Final = 2
ALL_KINDS: Final = PUTS | DELETES

_modified = attrgetter("modified")


class EventColumns(Protocol):
    """Consecutive key events; see :class:`txvbcast.kv.history.HistoryPart`."""

    first: int
    names: Sequence[str]
    after: Sequence[StoredValue]


class Rewrites(Table[int]):
    """The keys whose last dropped event is a put that followed other events of the same key and revision.

    A row has the kinds of those other events. There is at most one for each key that existed at the start of the key
    history.

    :ivar known_from: the first revision that the table covers, or 0 if the feature level has no such table.
    :ivar position: the history position that the table describes. It can be ahead of a view of the store.
    """

    def __init__(self) -> None:
        super().__init__(int)
        self.known_from = self.position = 0

    @property
    def is_compared(self) -> bool:
        """Whether checksums include the table. Until it is used, they stay comparable with those of older versions."""
        return self.known_from > 0

    def overwritten(self, name: str, revision: int) -> int:
        """Return the kinds of a key's events that may have preceded its last dropped one, a put at ``revision``."""
        return ALL_KINDS if revision < self.known_from else self.now.get(name, 0)

    def examine(self, parts: Sequence[EventColumns]) -> Iterator[None]:
        """Update the table for whole revisions that are about to be dropped. Yield after each part that was costly."""
        if not self.known_from:
            return
        self.position = parts[-1].first + len(parts[-1].names)
        revision = 0
        seen: dict[str, int] = {}  # the kinds of each key's events in that revision
        for part, following in zip_longest(parts, parts[1:]):
            names, after = part.names, part.after
            first, last, begin = after[0].modified, after[-1].modified, 0
            has_single_events = last - first == len(after) - 1
            has_repeats = not has_single_events and len(set(names)) < len(names)
            if not has_repeats and (first != revision or seen.keys().isdisjoint(names)):
                # Nothing is rewritten, so only a revision that continues in the next part needs the slow loop.
                for name in sorted(self.now.keys() & names) if self.now else ():
                    self.remove(name)
                is_continued = following is not None and following.after[0].modified == last
                begin = bisect_left(after, last, key=_modified) if is_continued else len(after)
            for name, value in zip(names[begin:], after[begin:], strict=True):
                if value.modified != revision:
                    revision, seen = value.modified, {}
                earlier = seen.get(name, 0)
                seen[name] = earlier | (PUTS if value.writes else DELETES)
                if earlier and value.writes:
                    self.put(name, earlier)
                elif name in self.now:
                    self.remove(name)
            if not has_single_events:
                yield

    def clear(self, position: int) -> None:
        """Remove all rows, because no watch can resume before the history position ``position`` any more."""
        self._changed.update(dict.fromkeys(self.now))
        self.now, self.position = {}, position

    def restore_rows(self, rows: dict[str, int], seq: int) -> None:
        """Replace all rows with ``rows``."""
        super().restore_rows(rows, seq)
        self.position = 0
