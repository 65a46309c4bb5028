"""The watch engine of all ports: it delivers the events of a key range in order and exactly once, or reports a gap.

A watch is either synced or behind. One dispatcher reads each new event once, and finds the synced watches that it
affects. A watch that cannot take its events at that moment falls behind, and reads the key history with its own cursor
until it has caught up; :mod:`txvbcast.kv.event_index` lets it skip the events of other keys. No events are buffered,
and the work per reactor turn is limited.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Protocol

import attrs
from twisted.internet.defer import Deferred
from twisted.logger import Logger

from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.range_index import RangeIndex
from txvbcast.kv.watch_cursor import ENTRY, REVISION, Batch, Cursor, Unit
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.wire.key_names import key_of
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv_values import KeyEvent

log = Logger()

#: Dispatching and catching up each yield to the reactor after examining this many events.
EVENTS_PER_TURN: Final = 10_000
#: Catching up also yields after this many batches with events, because encoding them takes longer than finding them.
BATCHES_PER_TURN: Final = 64
#: After this many events, every watch by log entry receives a batch, even an empty one, so that its client can advance
#: its position well before that position is dropped from the key history.
QUIET_CHANGES: Final = 10_000


class WatchSink(Protocol):
    """The port's side of a watch, which encodes and sends its events."""

    @property
    def is_full(self) -> bool:
        """Whether the client reads too slowly. If so, call :meth:`Watch.resume` when it can take more."""

    def on_batch(self, batch: Batch, /) -> None:
        """Send the next events. The batch may be empty, and the watch's cursor has already advanced past it."""

    def on_compacted(self, oldest: int, /) -> None:
        """Report that the watch has ended, because the key history now starts at ``oldest``, after its cursor."""


class WatchGate(Protocol):
    """Decides when there is memory for a watch's next batch."""

    @property
    def is_waiting(self) -> bool:
        """Whether a batch was refused, and the watch has not been resumed yet."""

    @property
    def is_collecting(self) -> bool:
        """Whether the watch holds memory for an incomplete response, which it must finish even for a slow client."""

    def admits(self, batch: Batch, resume: Callable[[], None], /) -> bool:
        """Return whether the watch may take ``batch`` now. If not, call ``resume`` when it may."""

    def release(self) -> None:
        """Free the watch's memory, or stop waiting for it."""


class _OpenGate:
    is_waiting = is_collecting = False

    def admits(self, batch: Batch, resume: Callable[[], None]) -> bool:
        return True

    def release(self) -> None:
        pass


@attrs.define(eq=False)
class Watch:
    """A subscription to the events of a key range. :meth:`Watches.add` creates it.

    :ivar cursor: no event before it remains to be delivered. It is not advanced by other keys' events while synced.
    :ivar is_behind: whether the watch reads the key history itself, instead of being served by the dispatcher.
    """

    _watches: Watches
    key_range: KeyRange
    cursor: Cursor
    sink: WatchSink
    is_behind: bool
    gate: WatchGate

    def resume(self) -> None:
        """Continue in a later reactor turn, if the watch is behind."""
        self._watches.schedule(self)

    def cancel(self) -> None:
        """End the watch, unless it has already ended."""
        self._watches.remove(self)


class Watches:
    """All watches on one key-value store.

    :param readable: returns a Deferred that fires when the store may be read.
    """

    def __init__(self, kv: KeyValueManager, clock: Clock, readable: Callable[[], Deferred[Any]]) -> None:
        self._kv = kv
        self._clock = clock
        self._readable = readable
        self._watches: set[Watch] = set()
        self._index: RangeIndex[Watch] = RangeIndex()
        self._due: dict[Watch, None] = {}  # behind, and waiting for their turn
        self._cursor = Cursor(REVISION, 0)  # the dispatcher's position
        self._last_seq = 0  # of the last dispatched event
        self._quiet_changes = 0
        self._is_dispatching = False
        self._has_backlog = False
        self._after_dispatch: dict[Callable[[], None], None] = {}
        self._timer: Timer | None = None
        self._unsubscribe: Callable[[], None] = lambda: None

    def __len__(self) -> int:
        return len(self._watches)

    def oldest(self, unit: Unit) -> int:
        """Return the earliest revision or seq at which a watch can start."""
        return unit.oldest(self._kv.store)

    def upcoming(self, unit: Unit) -> int:
        """Return the revision or seq at which a watch starts if it wants only future events."""
        return unit.latest(self._kv.store) + 1

    def may_be_lost(self, first: int, applied: int) -> bool:
        """Return whether a watch from seq ``first`` may be resuming after entries that a recovery has lost.

        In a cluster that has had no recovery, a watch from beyond the end of the log just waits.

        :param applied: the last seq that this node has applied, after a read barrier.
        """
        return first > applied + 1 and self._kv.store.jump_seq > 0

    def add(self, key_range: KeyRange, cursor: Cursor, sink: WatchSink, gate: WatchGate | None = None) -> Watch:
        """Add a watch that starts at ``cursor``. Past events are delivered once :meth:`start` is called."""
        if not self._watches:
            self._cursor, self._last_seq = Cursor(REVISION, self.upcoming(REVISION)), 0
            self._quiet_changes = 0
            self._unsubscribe = self._kv.subscribe(self._on_applied)
        watch = Watch(self, key_range, cursor, sink, cursor.next < self.upcoming(cursor.unit), gate or _OpenGate())
        self._watches.add(watch)
        self._index.add(key_range, watch)
        return watch

    def start(self, watch: Watch) -> None:
        """Deliver a new watch's first batch of past events. Do not call this while an entry is being applied."""
        if watch.is_behind:
            self._readable().addCallback(lambda _: self._catch_up(watch))

    def remove(self, watch: Watch) -> None:
        """Remove a watch, unless it has already ended."""
        if watch not in self._watches:
            return
        self._watches.remove(watch)
        self._index.remove(watch.key_range, watch)
        self._due.pop(watch, None)
        if not self._watches:
            self._unsubscribe()
            self._has_backlog = False
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
            if not self._is_dispatching:
                self._after_dispatch.clear()
        watch.gate.release()

    def next_change(self, key_ranges: Iterable[KeyRange]) -> Deferred[None]:
        """Return a Deferred that fires when a key in one of the ranges changes, or may have changed."""
        waiter = _Waiter()
        waiter.watches = [self.add(each, Cursor(REVISION, self.upcoming(REVISION)), waiter) for each in key_ranges]
        return waiter.changed

    # --- progress ---

    @property
    def is_current(self) -> bool:
        """Whether the synced watches have received every event up to the store's revision."""
        return not self._watches or not self._is_dispatching and self._cursor.next > self._kv.store.revision

    def when_current(self, call: Callable[[], None]) -> None:
        """Call ``call`` once, when the dispatcher next reaches the store's revision."""
        self._after_dispatch[call] = None
        if not self._is_dispatching:
            self._has_backlog = True
            self._arm()

    def delivered_seq(self, watch: Watch) -> int:
        """Return the seq up to which a watch by log entry has received all of its events."""
        is_synced = not watch.is_behind and self.is_current
        return max(watch.cursor.next - 1, self._last_seq if is_synced else 0)

    # --- synced watches ---

    def _on_applied(self) -> None:
        if not self._has_backlog:
            self._dispatch()

    def _dispatch(self) -> None:
        """Pass new events to the synced watches. A large backlog is continued in later reactor turns."""
        store, examined = self._kv.store, 0
        self._is_dispatching = True
        try:
            if self._cursor.next < store.watched_from:
                self._skip_gap()
            while self._watches and self._cursor.next <= store.revision and examined < EVENTS_PER_TURN:
                batch = self._cursor.read(store)
                examined += batch.examined
                if batch.events:
                    self._route(batch)
        finally:
            self._is_dispatching = False
        self._has_backlog = not self.is_current
        if self._has_backlog:
            self._arm()
        elif self._after_dispatch:
            calls, self._after_dispatch = self._after_dispatch, {}
            for call in calls:
                with log.failuresHandled("unexpected error while reporting the progress of a watch"):
                    call()

    def _skip_gap(self) -> None:
        """End the synced watches whose events were compacted before they were dispatched, as in a snapshot."""
        oldest = {unit: self.oldest(unit) for unit in (REVISION, ENTRY)}
        self._cursor = Cursor(REVISION, oldest[REVISION])
        for watch in tuple(self._index):
            if watch.is_behind or watch.cursor.next >= oldest[watch.cursor.unit]:
                continue
            if watch.cursor.unit is REVISION:
                self._end_compacted(watch)
            else:
                self._fall_behind(watch, 0)

    def _route(self, batch: Batch) -> None:
        affected: dict[int, tuple[dict[Watch, None], list[KeyEvent]]] = {}
        for event in batch.events:
            for group in self._index.groups(key_of(event.name)):
                affected.setdefault(id(group), (group, []))[1].append(event)
        self._last_seq = ENTRY.number_of(batch.events[-1])
        for group, events in affected.values():
            self._deliver(tuple(group), events, is_whole=not (batch.continued or batch.unfinished))
        self._quiet_changes += batch.examined
        if self._quiet_changes >= QUIET_CHANGES:
            self._quiet_changes = 0
            for watch in self._index:
                if watch.cursor.unit is ENTRY and not watch.is_behind:
                    self._fall_behind(watch, self._last_seq)

    def _deliver(self, watches: Sequence[Watch], events: Sequence[KeyEvent], is_whole: bool) -> None:
        """Deliver events to the watches of one key range. Watches with the same start share a batch.

        A watch by log entry falls behind instead, because the entry may have further transactions to apply.

        :param is_whole: whether the events are complete revisions.
        """
        batches: dict[int, Batch] = {}
        for watch in watches:
            cursor, number_of = watch.cursor, watch.cursor.unit.number_of
            last = number_of(events[-1])
            if watch.is_behind or cursor.next > last or watch not in self._watches:
                continue
            first = max(cursor.next, number_of(events[0]))
            if cursor.unit is ENTRY or not is_whole or watch.sink.is_full:
                self._fall_behind(watch, first)
                continue
            if first not in batches:
                batches[first] = Batch([event for event in events if number_of(event) >= first])
            if watch.gate.admits(batches[first], watch.resume):
                cursor.next = last + 1
                self._send(watch, batches[first])
            else:
                self._fall_behind(watch, first)

    # --- watches that are behind ---

    def _fall_behind(self, watch: Watch, first: int) -> None:
        if first > watch.cursor.next:
            watch.cursor.next, watch.cursor.skip = first, 0
        watch.is_behind = True
        self.schedule(watch)

    def schedule(self, watch: Watch) -> None:
        """Let a watch that is behind read its next batch in a later reactor turn."""
        if watch.is_behind and watch in self._watches:
            self._due[watch] = None
            self._arm()

    def _arm(self) -> None:
        if self._timer is None:
            self._timer = self._clock.callLater(0.0, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._readable().addCallback(lambda _: self._continue())

    def _continue(self) -> None:
        if self._has_backlog:
            self._dispatch()
        examined = sent = 0
        for _ in range(len(self._due)):
            if not self._due or examined >= EVENTS_PER_TURN or sent >= BATCHES_PER_TURN:
                break
            batch = self._catch_up(next(iter(self._due)))
            if batch is not None:
                examined, sent = examined + batch.examined, sent + bool(batch.events)
        if self._due:
            self._arm()

    def _catch_up(self, watch: Watch) -> Batch | None:
        """Read and return the next batch of a watch that is behind, and deliver it unless the watch has to wait."""
        self._due.pop(watch, None)
        if not watch.is_behind or watch not in self._watches or watch.gate.is_waiting:
            return None
        if not watch.gate.is_collecting and watch.sink.is_full:
            watch.gate.release()
            return None
        if watch.cursor.next < self.oldest(watch.cursor.unit):
            self._end_compacted(watch)
            return None
        cursor = Cursor(watch.cursor.unit, watch.cursor.next, watch.cursor.skip)
        batch = cursor.read(self._kv.store, watch.key_range)
        if watch.gate.admits(batch, watch.resume):
            watch.cursor, watch.is_behind = cursor, not batch.is_last
            self.schedule(watch)
            self._send(watch, batch)
        return batch

    def _send(self, watch: Watch, batch: Batch) -> None:
        try:
            watch.sink.on_batch(batch)
        except Exception:  # noqa: BLE001 - the other watches must not miss these events
            log.failure("unexpected error while sending events; ending the watch")
            self._end_compacted(watch)  # its client learns that it has missed events
        if not watch.gate.is_collecting:
            watch.gate.release()

    def _end_compacted(self, watch: Watch) -> None:
        if watch in self._watches:
            self.remove(watch)
            with log.failuresHandled("unexpected error while ending a watch"):
                watch.sink.on_compacted(self.oldest(watch.cursor.unit))


class _Waiter:
    """A sink that fires the Deferred ``changed`` at the first event or gap, and then cancels its watches."""

    is_full = False

    def __init__(self) -> None:
        self.watches: Sequence[Watch] = ()
        self.changed: Deferred[None] = Deferred(lambda _: self._cancel())

    def on_batch(self, batch: Batch) -> None:
        if batch.events:
            self.on_compacted(0)

    def on_compacted(self, oldest: int) -> None:
        self._cancel()
        self.changed.callback(None)

    def _cancel(self) -> None:
        for watch in self.watches:
            watch.cancel()
