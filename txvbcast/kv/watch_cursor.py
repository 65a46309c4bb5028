"""Read the key history in batches of limited size, from a revision or a log entry."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

import attrs

from txvbcast.kv.store import KvStore
from txvbcast.wire.key_names import key_of
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv_values import KeyEvent

#: A batch ends at the first unit boundary after it has examined this many key events, or collected this many bytes of
#: keys and values. A unit that exceeds either limit by itself is split across batches. The end of a split revision
#: also ends the batch, so that a watch that collects a revision's batches never holds two large ones.
CHANGES_AT_ONCE: Final = 2000
BYTES_AT_ONCE: Final = 1 << 20


@attrs.frozen(eq=False)
class Unit:
    """The numbering by which a watch's client names its position: revisions, or the seqs of log entries.

    :ivar number_of: returns the number of the unit that an event belongs to.
    :ivar oldest: returns the first number from which the key history is complete.
    :ivar latest: returns the last number that the key history covers.
    :ivar position_after: returns the history position after the events up to a number.
    """

    number_of: Callable[[KeyEvent], int]
    oldest: Callable[[KvStore], int]
    latest: Callable[[KvStore], int]
    position_after: Callable[[KvStore, int], int]


REVISION: Final = Unit(
    number_of=attrgetter("after.modified"),
    oldest=attrgetter("watched_from"),
    latest=attrgetter("revision"),
    position_after=lambda store, revision: store.history.position_after(revision),
)
ENTRY: Final = Unit(
    number_of=attrgetter("after.seq"),
    oldest=lambda store: store.watched_after + 1,
    latest=lambda store: max(store.watched_after, store.history.last_seq),
    position_after=lambda store, seq: store.history.position_after_entry(seq),
)


@attrs.frozen
class Batch:
    """Consecutive key events of one key range.

    :ivar continued: the number of the unit that an earlier batch began, or 0.
    :ivar unfinished: the number of the unit that a later batch continues, or 0.
    :ivar examined: how many events were examined, including those of other keys.
    :ivar is_last: whether the batch reaches the end of the key history.
    :ivar encoded: a cache in which the watches that receive this batch can share their messages.
    """

    events: Sequence[KeyEvent]
    continued: int = 0
    unfinished: int = 0
    examined: int = 0
    is_last: bool = True
    encoded: dict[Any, Any] = attrs.field(factory=dict)

    def entries(self) -> Iterator[tuple[int, list[KeyEvent]]]:
        """Yield the seq and the events of each log entry, for a batch that was read by :data:`ENTRY`.

        A continued entry that ends in this batch is included even if it has no further events in the key range.
        """
        first = ENTRY.number_of(self.events[0]) if self.events else 0
        if self.continued not in (0, first, self.unfinished):
            yield self.continued, []
        for seq, events in groupby(self.events, ENTRY.number_of):
            yield seq, list(events)


@attrs.define
class Cursor:
    """A position in the key history that is valid on every node.

    :ivar next: the number of the first unit that has not been read completely.
    :ivar skip: how many events of that unit have been examined.
    """

    unit: Unit
    next: int
    skip: int = 0

    def read(self, store: KvStore, key_range: KeyRange | None = None) -> Batch:
        """Return the next batch of events, and advance past it. The history must still contain this position.

        :param key_range: the keys to include, or None for all.
        """
        unit, continued = self.unit, self.next if self.skip else 0
        events: list[KeyEvent] = []
        examined = size_bytes = unit_begin = unit_begin_bytes = 0
        for event in store.history.since(unit.position_after(store, self.next - 1) + self.skip):
            number = unit.number_of(event)
            if number != self.next:
                self.next, self.skip, unit_begin, unit_begin_bytes = number, 0, examined, size_bytes
                if examined >= CHANGES_AT_ONCE or size_bytes >= BYTES_AT_ONCE or continued and unit is REVISION:
                    return Batch(events, continued, 0, examined, is_last=False)
            elif examined - unit_begin >= CHANGES_AT_ONCE or size_bytes - unit_begin_bytes >= BYTES_AT_ONCE:
                return Batch(events, continued, number, examined, is_last=False)
            examined += 1
            self.skip += 1
            if key_range is None or key_range.has(key_of(event.name)):
                events.append(event)
                size_bytes += len(event.name) + len(event.after.value)
                if unit is REVISION and event.before is not None:  # only etcd's events can carry previous values
                    size_bytes += len(event.before.value)
        self.next, self.skip = max(self.next, unit.latest(store) + 1), 0
        return Batch(events, continued, 0, examined)
