"""Read the key history in batches of limited size, from a revision or a log entry."""

from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, NamedTuple, Protocol

import attrs

from txvbcast.kv.history import KeyHistory
from txvbcast.wire.key_names import key_of, name_ranges
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv_values import KeyEvent

#: A batch ends at the first unit boundary after it has examined this many key events, or collected this many bytes of
#: keys and values. A unit that exceeds either limit by itself is split across batches. The end of a split revision
#: also ends the batch, so that a watch that collects a revision's batches never holds two large ones.
CHANGES_AT_ONCE: Final = 2000
BYTES_AT_ONCE: Final = 1 << 20
#: A stream's batch combines several units only up to this size. Even as JSON, it is then a small response, so a client
#: that stops reading holds little memory, and none of the budget for large responses.
MERGED_BYTES: Final = 90 << 10
#: The approximate size of an encoded event without its key and values, and what the names of JSON fields add to that.
EVENT_BYTES: Final = 32
MARKUP_BYTES: Final = 160
#: The limit on the batches that are kept for other watches. Each also counts a kilobyte.
SHARED_BYTES_MAX: Final = 8 << 20
#: Up to this many events are examined one by one, instead of being added to the index of the key history.
UNSORTED_EVENTS: Final = 128
#: Searching a segment of that index takes as long as examining this many events.
SEARCH_EVENTS: Final = 10


class EventSource(Protocol):
    """A store, or a :class:`txvbcast.kv.watches.event_buffer.EventBuffer` of its events."""

    history: KeyHistory
    revision: int

    @property
    def watched_from(self) -> int:
        """The earliest revision from which the key history is complete."""

    @property
    def watched_after(self) -> int:
        """The seq of the log entry after which the key history is complete."""


@attrs.frozen(eq=False)
class Unit:
    """The numbering by which a watch's client names its position: revisions, or the seqs of log entries.

    :ivar number_of: returns the number of the unit that an event belongs to.
    :ivar oldest: returns the first number from which the key history is complete.
    :ivar latest: returns the last number that the key history covers.
    :ivar position_after: returns the history position after the events up to a number.
    """

    number_of: Callable[[KeyEvent], int]
    oldest: Callable[[EventSource], int]
    latest: Callable[[EventSource], int]
    position_after: Callable[[EventSource, int], int]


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


@attrs.define
class Batch:
    """Consecutive key events of one key range.

    :ivar continued: the number of the unit that an earlier batch began, or 0.
    :ivar unfinished: the number of the unit that a later batch continues, or 0.
    :ivar examined: how many events were examined, including those of other keys and the work on their index.
    :ivar is_last: whether the batch reaches the end of the key history.
    :ivar encoded: a cache in which the watches that receive this batch can share their messages.
    :ivar revision: for watches by revision, the last one that this batch completes. The store may be further ahead.
    :ivar size_bytes: the approximate size of the encoded events, without and with their previous values.
    """

    events: Sequence[KeyEvent]
    continued: int = 0
    unfinished: int = 0
    examined: int = 0
    is_last: bool = True
    encoded: dict[Any, Any] = attrs.field(factory=dict)
    revision: int = 0
    size_bytes: tuple[int, int] = (0, 0)

    def measure(self) -> None:
        """Set :attr:`size_bytes`."""
        size_bytes = previous_bytes = 0
        for event in self.events:
            size_bytes += EVENT_BYTES + len(event.name) + len(event.after.value)
            if event.before is not None:
                previous_bytes += len(event.name) + len(event.before.value)
        self.size_bytes = size_bytes, size_bytes + previous_bytes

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
    :ivar skip: how many events of that unit have been passed, including those of other keys.
    """

    unit: Unit
    next: int
    skip: int = 0

    def read(
        self,
        store: EventSource,
        key_range: KeyRange | None = None,
        is_stream: bool = False,
        has_previous: bool = False,
        is_json: bool = False,
    ) -> Batch:
        """Return the next batch of events, and advance past it. The history must still contain this position.

        :param key_range: the keys to include, or None for all.
        :param is_stream: whether :data:`MERGED_BYTES` applies.
        :param has_previous: whether previous values count towards that limit.
        :param is_json: whether :data:`MARKUP_BYTES` counts towards it.
        """
        unit, continued = self.unit, self.next if self.skip else 0
        events: list[KeyEvent] = []
        begin = unit.position_after(store, self.next - 1) + self.skip
        search = _Search(store.history)
        size_bytes = unit_begin_bytes = stream_bytes = earlier = 0
        unit_begin, overhead_bytes = begin, EVENT_BYTES + (MARKUP_BYTES if is_json else 0)
        for position, event in search.events(begin, key_range):
            number = unit.number_of(event)
            if number != self.next:
                self.next, self.skip, unit_begin, unit_begin_bytes = number, 0, position, size_bytes
                earlier = len(events)
                if search.examined >= CHANGES_AT_ONCE or size_bytes >= BYTES_AT_ONCE or continued and unit is REVISION:
                    return Batch(events, continued, 0, search.examined, is_last=False)
            elif position - unit_begin >= CHANGES_AT_ONCE or size_bytes - unit_begin_bytes >= BYTES_AT_ONCE:
                self.skip = position - unit.position_after(store, number - 1)
                return Batch(events, continued, number, search.examined, is_last=False)
            search.examined += 1
            if key_range is None or key_range.has(key_of(event.name)):
                events.append(event)
                own_bytes = len(event.name) + len(event.after.value)
                size_bytes += own_bytes
                if unit is REVISION and event.before is not None:  # only etcd's events can carry previous values
                    size_bytes += len(event.before.value)
                    if has_previous:
                        own_bytes += len(event.name) + len(event.before.value)
                if is_stream:
                    stream_bytes += overhead_bytes + own_bytes
                    if stream_bytes > MERGED_BYTES and earlier:
                        return Batch(events[:earlier], continued, 0, search.examined, is_last=False)
        self.next, self.skip = max(self.next, unit.latest(store) + 1), 0
        return Batch(events, continued, 0, search.examined)


#: The key range, unit and start of a read, and its ``is_stream``, ``has_previous`` and ``is_json``.
ReadKey = tuple[KeyRange, Unit, int, bool, bool, bool]


class SharedRead(NamedTuple):
    """A batch, the number of the unit after it, and the store's revision when it was read."""

    batch: Batch
    end: int
    store_revision: int

    @property
    def size_bytes(self) -> int:
        """The size that counts towards :data:`SHARED_BYTES_MAX`."""
        return 1024 + self.batch.size_bytes[True] + MARKUP_BYTES * len(self.batch.events)


class SharedReads:
    """The latest batches, which other watches at the same position need not read and encode again."""

    def __init__(self) -> None:
        self._reads: OrderedDict[ReadKey, SharedRead] = OrderedDict()
        self._size_bytes = 0
        self.get = self._reads.get

    def add(self, key: ReadKey, batch: Batch, end: int, store_revision: int) -> None:
        """Keep a batch, and drop the oldest others that exceed the limit."""
        if replaced := self._reads.pop(key, None):
            self._size_bytes -= replaced.size_bytes
        read = self._reads[key] = SharedRead(batch, end, store_revision)
        self._size_bytes += read.size_bytes
        while self._size_bytes > SHARED_BYTES_MAX and len(self._reads) > 1:
            self._size_bytes -= self._reads.popitem(last=False)[1].size_bytes

    def clear(self) -> None:
        """Drop all batches."""
        self._reads.clear()
        self._size_bytes = 0


@attrs.define
class _Search:
    """One read of the key history.

    :ivar examined: the work so far, in events.
    """

    _history: KeyHistory
    examined: int = 0

    def events(self, begin: int, key_range: KeyRange | None) -> Iterator[tuple[int, KeyEvent]]:
        """Return the positions and events from ``begin`` on: all of the key range, and a few of other keys."""
        if key_range is None or self._history.end - begin <= UNSORTED_EVENTS:
            return enumerate(self._history.since(begin), begin)
        return self._history.at(self._positions(begin, key_range))

    def _positions(self, begin: int, key_range: KeyRange) -> Iterator[int]:
        history, ranges = self._history, name_ranges(key_range.key, key_range.end)
        while begin < history.end:
            yield begin  # lets the batch end here, however rare the events of the key range are
            segment, end = history.index.segment(begin, history.begin)
            end = min(end, history.end)
            self.examined += SEARCH_EVENTS
            if end - segment.end > UNSORTED_EVENTS:
                self.examined += (end - segment.end) // 3  # sorting is faster than examining
                segment.extend(history.names(segment.end, end))
            yield from segment.positions(ranges, begin + 1, end)
            yield from range(max(begin + 1, segment.end), end)
            begin = end
