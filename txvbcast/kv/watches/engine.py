"""The watch engine of all ports: it delivers the events of a key range in order and exactly once, or reports a gap.

One dispatcher reads each new event once, and finds the groups of watches that it affects. A group has all watches of
one key range. The dispatcher never waits for a watch, because there are three ways to deliver events:

- The dispatcher itself serves a group if that takes little work.
- A costly group gets a *feed*, which passes one batch to all its watches before it reads the next from the key history.
  The entries that are applied meanwhile share one response per watch.
- A watch that cannot take a batch at that moment falls *behind*, and reads the key history with its own cursor until it
  has caught up. All other watches are *synced*.

Feeds and watches that are behind take turns in a fair queue, whose work per reactor turn is limited.
:mod:`txvbcast.kv.watches.delivery` serves that queue. :mod:`txvbcast.kv.watches.event_buffer` keeps its events. Before
the buffer overflows, this node's writers wait for the delivery of their events. Other nodes' writers can outrun it.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any, Final, NamedTuple

from twisted.internet.defer import Deferred

from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.range_index import STEP_LOOKUPS, RangeIndex
from txvbcast.kv.rewrites import ALL_KINDS
from txvbcast.kv.watches.cursor import ENTRY, REVISION, Batch, Cursor, EventSource, Unit
from txvbcast.kv.watches.delivery import ENCODE_WORK, Delivery, Feed, report, work_to_send
from txvbcast.kv.watches.event_buffer import EventBuffer
from txvbcast.kv.watches.gap import may_cross_gap
from txvbcast.kv.watches.subscription import ChangeWaiter, OpenGate, Watch, WatchGate, WatchSet, WatchSink
from txvbcast.kv.watches.turns import WriterDebts
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.runtime.pacer import SEND_WORK, Job, Pacer
from txvbcast.wire.key_names import key_of
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv_values import KeyEvent

#: The dispatcher yields to the reactor after examining this many events, and the queue after as much work.
EVENTS_PER_TURN: Final = 10_000
#: The queue also yields after reading this many batches with events, because they also have to be encoded.
BATCHES_PER_TURN: Final = 64
#: After this many events, every watch by log entry receives a batch, even an empty one, so that its client can advance
#: its position well before that position is dropped from the key history.
QUIET_CHANGES: Final = 10_000
#: The dispatcher serves a group that takes at most this much work even if that delays the next events.
CHEAP_WORK: Final = 4 * SEND_WORK
#: When the buffer fills up, each new event pays for this much work at once. It does not depend on the event's size or
#: on the number of its watches, which must not decide how fast the node follows the log.
HURRY_WORK: Final = 8 * SEND_WORK
#: The most work that writes pay at once in one reactor turn. It takes about a quarter of the default heartbeat timeout.
HURRY_WORK_MAX: Final = 120_000


class _Cost(NamedTuple):
    """New events, and the work of delivering them to a costly group."""

    events: Sequence[KeyEvent]
    work: int


class Watches:
    """All watches on one key-value store.

    :param readable: returns a Deferred that fires when the store may be read.
    :ivar pacer: runs the ports' own work on many watches, such as ending them.
    :ivar debts: the work for which the ports hold back their responses to writes.
    :ivar version_of: returns the version to report for the value of a key event.
    """

    def __init__(self, kv: KeyValueManager, clock: Clock, readable: Callable[[], Deferred[Any]]) -> None:
        self.pacer = Pacer(clock)
        self.debts = WriterDebts()
        self.version_of = kv.version_of
        self._kv = kv
        self._clock = clock
        self._readable = readable
        self._watches: dict[Watch, None] = {}
        self._index: RangeIndex[Watch] = RangeIndex()
        self._waiters: RangeIndex[Watch] = RangeIndex()  # of locks and elections, which share no group with clients
        self._waiter_count = 0
        self._delivery = Delivery(kv, self._watches, self.debts, self._source, self._keep_events, self._arm)
        self._starting, self._routing = Pacer(clock), Pacer(clock)
        self._buffer: EventBuffer | None = None
        self._costs: list[_Cost] = []  # since the last entry, while the buffer is half full
        self._hurried = 0  # in this reactor turn
        self._cursor = Cursor(REVISION, 0)  # after the batch that is being dispatched
        self._dispatched = 0  # the last revision before that batch
        self._last_seq = 0  # of the last dispatched event
        self._quiet_changes = 0
        self._is_dispatching = False
        self._is_postponed = False
        self._after_dispatch: OrderedDict[Callable[[], None], int] = OrderedDict()  # with the awaited revision
        self._timer: Timer | None = None
        self._unsubscribe: Callable[[], None] = lambda: None

    def __len__(self) -> int:
        return len(self._watches)

    def oldest(self, unit: Unit) -> int:
        """Return the earliest revision or seq from which the key history is complete."""
        return unit.oldest(self._kv.store)

    def is_compacted(self, key_range: KeyRange, revision: int) -> bool:
        """Return whether a watch from ``revision`` is certain to end with a gap."""
        return revision < self.oldest(REVISION) and not may_cross_gap(self._kv.store, key_range, revision)

    def upcoming(self, unit: Unit) -> int:
        """Return the revision or seq at which a watch starts if it wants only future events."""
        return unit.latest(self._kv.store) + 1

    def may_be_lost(self, first: int, applied: int) -> bool:
        """Return whether a watch from seq ``first`` may be resuming after entries that a recovery has lost.

        In a cluster that has had no recovery, a watch from beyond the end of the log just waits.

        :param applied: the last seq that this node has applied, after a read barrier.
        """
        return first > applied + 1 and self._kv.store.jump_seq > 0

    def add(
        self,
        key_range: KeyRange,
        cursor: Cursor,
        sink: WatchSink,
        gate: WatchGate | None = None,
        watch_set: WatchSet | None = None,
        is_stream: bool = True,
        kinds: int = ALL_KINDS,
    ) -> Watch:
        """Add a watch that starts at ``cursor``. Past events are delivered once :meth:`start` is called."""
        if not self._watches:
            self._cursor, self._last_seq = Cursor(REVISION, self.upcoming(REVISION)), 0
            self._dispatched, self._quiet_changes, self._hurried = self._kv.store.revision, 0, 0
            self._unsubscribe = self._kv.subscribe(self._on_applied)
        watch = Watch(self, key_range, cursor, sink, gate or OpenGate(), watch_set, is_stream, kinds)
        if cursor.next < self.upcoming(cursor.unit):
            watch.starts_in_gap = cursor.next < self.oldest(cursor.unit)
            self._delivery.set_behind(watch, True)
        self._watches[watch] = None
        is_waiter = type(sink) is ChangeWaiter
        self._waiter_count += is_waiter
        watch.group = id((self._waiters if is_waiter else self._index).add(key_range, watch))
        if watch_set is not None:
            watch_set.groups[watch.group] += 1
        return watch

    def start(self, watch: Watch) -> None:
        """Begin to deliver a new watch's past events. Do not call this while an entry is being applied."""
        if watch.is_behind:
            self._readable().addCallback(lambda _: self._start(watch))

    def _start(self, watch: Watch) -> None:
        if not self._starting.is_busy:
            self._starting.run(SEND_WORK + ENCODE_WORK * self._delivery.catch_up(each) for each in (watch,))
            if not self._delivery.queue.waiting:
                self._delivery.reads.clear()
        if self._starting.is_busy and watch.is_behind:
            self._keep_events()
            self.schedule(watch)

    def schedule(self, watch: Watch) -> None:
        """Let a watch that is behind read its next batch when it is its turn."""
        self._delivery.schedule(watch)

    def remove(self, watch: Watch) -> None:
        """Remove a watch, unless it has already ended."""
        if watch not in self._watches:
            return
        del self._watches[watch]
        is_waiter = type(watch.sink) is ChangeWaiter
        self._waiter_count -= is_waiter
        (self._waiters if is_waiter else self._index).remove(watch.key_range, watch)
        self._delivery.behind.discard(watch)
        if watch in self._delivery.queue.waiting:
            self._delivery.queue.remove(watch)
        if (watch_set := watch.watch_set) is not None:
            watch_set.behind.discard(watch)
            watch_set.groups[watch.group] -= 1
            if not watch_set.groups[watch.group]:
                del watch_set.groups[watch.group]
        if not self._watches:
            self._unsubscribe()
            self._is_postponed = False
            if self._timer is not None and not (self._delivery.feeds or self.debts.claimed or self.debts.unclaimed):
                self._timer.cancel()
                self._timer = None
                self._delivery.reads.clear()
            if self._after_dispatch:
                self._clock.callLater(0.0, self._routing.run, self._report_progress())
        self._release_events()
        watch.gate.release()

    def next_change(self, key_ranges: Iterable[KeyRange]) -> Deferred[None]:
        """Return a Deferred that fires when a key in one of the ranges changes, or may have changed."""
        waiter = ChangeWaiter()
        waiter.watches = [self.add(each, Cursor(REVISION, self.upcoming(REVISION)), waiter) for each in key_ranges]
        return waiter.changed

    # --- progress ---

    @property
    def is_current(self) -> bool:
        """Whether the dispatcher has passed on every event up to the store's revision. Feeds may still have some."""
        return self.dispatched_revision == self._kv.store.revision

    @property
    def dispatched_revision(self) -> int:
        """The revision up to which the dispatcher has passed on all events. Some watches may have later ones."""
        revision = self._kv.store.revision
        return min(self._dispatched, revision) if self._watches else revision

    def synced_revision(self, watch_set: WatchSet) -> int:
        """Return the revision up to which a watch set's synced watches have their events. Some may have later ones."""
        feed = self._slowest_feed(watch_set) if self._delivery.feeds else None
        return self.dispatched_revision if feed is None else feed.delivered

    def _slowest_feed(self, watch_set: WatchSet) -> Feed | None:
        """Return the feed of a watch set that lags the dispatcher the most, or None if no feed lags it."""
        feeds = self._delivery.feeds
        groups = feeds.keys() & watch_set.groups.keys()
        feed = min([feeds[group] for group in groups], key=attrgetter("delivered", "number"), default=None)
        return feed if feed is not None and feed.delivered < self.dispatched_revision else None

    def when_current(self, call: Callable[[], None]) -> None:
        """Call ``call`` once, between two batches, when the store's present revision has been dispatched.

        The store may have advanced by then: under steady writes, the dispatcher might never reach its latest revision.
        """
        self._after_dispatch.setdefault(call, self._kv.store.revision)
        if not self._is_dispatching:
            self._postpone()

    def when_advanced(self, watch_set: WatchSet, call: Callable[[], None]) -> None:
        """Call ``call`` once, when the feed or the dispatcher that limits :meth:`synced_revision` has advanced."""
        if (feed := self._slowest_feed(watch_set)) is not None:
            feed.waiting.append(call)
        else:
            self.when_current(call)

    def delivered_revision(self, watch: Watch) -> int:
        """Return the revision up to which a watch by revision has received all of its events, and no others."""
        synced = 0 if watch.is_behind else self.dispatched_revision
        if watch.group in self._delivery.feeds:
            synced = min(synced, self._delivery.feeds[watch.group].delivered)
        return max(watch.cursor.next - 1, synced)

    def delivered_seq(self, watch: Watch) -> int:
        """Return the seq up to which a watch by log entry has received all of its events."""
        is_current = not watch.is_behind and watch.group not in self._delivery.feeds and self.is_current
        return max(watch.cursor.next - 1, self._last_seq if is_current else 0)

    def _report_progress(self) -> Job:
        waiting = self._after_dispatch
        while waiting and next(iter(waiting.values())) <= self.dispatched_revision:
            yield report(waiting.popitem(last=False)[0])

    # --- the buffer ---

    def _keep_events(self) -> None:
        if self._buffer is None and self._watches:
            self._buffer = EventBuffer(self._kv.store, self._clock, self._is_late, self._on_expired)

    def _release_events(self) -> None:
        is_needed = self._is_postponed or self._delivery.behind or self._delivery.feeds
        if self._buffer is not None and not is_needed and self.is_current:
            self._buffer.close()
            self._buffer, self._costs = None, []

    def _is_late(self) -> bool:
        """Return whether a feed or watch in the queue is waiting for events that have left the key history."""
        oldest = {unit: self.oldest(unit) for unit in (REVISION, ENTRY)}
        return any(each.cursor.next < oldest[each.cursor.unit] for each in self._delivery.queue.waiting)

    def _on_expired(self) -> None:
        """Keep no further events for the watches that have stalled until the buffer dropped their position."""
        assert self._buffer is not None
        oldest = {unit: unit.oldest(self._buffer) for unit in (REVISION, ENTRY)}
        delivery = self._delivery
        delivery.behind = {watch for watch in delivery.behind if watch.cursor.next >= oldest[watch.cursor.unit]}
        self._release_events()

    def _source(self, cursor: Cursor) -> EventSource:
        """Return the buffer if the store may have dropped the events at ``cursor``, or their previous values."""
        buffer = self._buffer
        if buffer is not None and cursor.next <= self.oldest(cursor.unit):
            buffer.update()
            if cursor.next >= cursor.unit.oldest(buffer):
                buffer.is_needed = True
                return buffer
        return self._kv.store

    # --- new entries ---

    def _on_applied(self) -> None:
        self._delivery.resume_crossings()
        work_max = 0
        if self._buffer is not None:
            work_max = min(self._hurried + HURRY_WORK * self._buffer.update(), HURRY_WORK_MAX)
            if self._buffer.is_half_full and self._dispatched < self._kv.store.history.dropped:
                work = max(0, work_max - self._hurried)
                self._hurried += work
                self._routing.hurry(work)
                self._is_postponed = False
                self._arm()
        if not self._is_postponed:
            self._dispatch()
        if self._costs:
            self._charge_writers(work_max)

    def _charge_writers(self, work_max: int) -> None:
        """Make the latest writes pay for their delivery, if the queue has to serve events that only the buffer has.

        They pay at once until this reactor turn's payments reach ``work_max``, and their responses wait for the rest.
        A watch whose client does not read is not in the queue, so it costs them nothing.
        """
        costs, self._costs = self._costs, []
        if not self._is_late():
            return
        owed, self._delivery.unfinished = sum([each.work for each in costs]), []
        while self._delivery.queue.waiting and owed > 0 and self._hurried < work_max:
            work = self._delivery.take_turns(min(owed, work_max - self._hurried), BATCHES_PER_TURN)
            owed, self._hurried = owed - work, self._hurried + work
        unfinished, self._delivery.unfinished = self._delivery.unfinished, None
        for watch in unfinished:
            self.schedule(watch)
        if owed > 0:
            self.debts.add((event for each in costs for event in each.events), owed)
            self._arm()

    # --- synced watches ---

    def _dispatch(self) -> None:
        """Pass new events to the synced watches. If there are many, continue in later reactor turns."""
        store, examined, was_busy = self._source(self._cursor), 0, self._routing.is_busy
        if was_busy:
            self._postpone()
            return
        self._is_dispatching = True
        try:
            if self._cursor.next < store.watched_from:
                self._skip_gap()
            while self._watches and self._cursor.next <= store.revision and examined < EVENTS_PER_TURN:
                batch = self._cursor.read(store)
                examined += batch.examined
                self._routing.run(self._route(batch, self._cursor.next - 1))
                if self._routing.is_busy:
                    break
        finally:
            self._is_dispatching = False
        self._is_postponed = False
        if self._dispatched < self._kv.store.revision:
            self._postpone()
        elif self._after_dispatch:
            self._routing.run(self._report_progress())

    def _postpone(self) -> None:
        if self._watches:
            self._is_postponed = True
            self._keep_events()
            self._arm()

    def _skip_gap(self) -> None:
        """Handle events that were dropped before their dispatch, as by a snapshot. Feeds detect their own gaps."""
        first, self._cursor = self._cursor.next, Cursor(REVISION, self.oldest(REVISION))

        def job(end: int) -> Job:
            watches = [watch for watch in self._watches if watch.group not in self._delivery.feeds]
            yield from self._delivery.leave_in_gap(watches, first, end)
            self._dispatched = max(self._dispatched, end - 1)

        self._routing.run(job(self._cursor.next))

    def _route(self, batch: Batch, revision: int) -> Job:
        """Pass on a batch of all keys' events, which completes the revisions up to ``revision``."""
        events, is_whole = batch.events, not (batch.continued or batch.unfinished)
        keys = [key_of(event.name) for event in events]
        for index in (self._waiters, self._index) if self._waiter_count else (self._index,):
            for found in index.search(keys):
                if found is None:
                    yield STEP_LOOKUPS // 4
                    continue
                group, offsets = found
                own = batch if len(offsets) == len(events) else Batch([events[offset] for offset in offsets])
                own.revision = revision
                own.measure()
                send_work = work_to_send(own, True)
                work = send_work * len(group)
                if work > CHEAP_WORK and self._buffer is not None and self._buffer.is_half_full:
                    self._costs.append(_Cost(own.events, work))
                if id(group) not in self._delivery.feeds:
                    if work <= CHEAP_WORK or work <= self._routing.spare_work:
                        yield from self._delivery.deliver(tuple(group), own, is_whole)
                    else:
                        self._delivery.add_feed(group, REVISION.number_of(own.events[0]), send_work)
                yield 1 + len(offsets) // 2
        if events:
            self._last_seq = ENTRY.number_of(events[-1])
        if revision > self._dispatched:
            self._dispatched = revision
        if self._after_dispatch:
            yield from self._report_progress()
        self._quiet_changes += batch.examined
        if self._quiet_changes >= QUIET_CHANGES:
            self._quiet_changes = 0
            for watch in tuple(self._watches):
                if watch.cursor.unit is ENTRY and not watch.is_behind and watch.group not in self._delivery.feeds:
                    self._delivery.fall_behind(watch, self._last_seq)
                yield 1
        yield batch.examined

    # --- reactor turns ---

    def _arm(self) -> None:
        if self._timer is None:
            self._timer = self._clock.callLater(0.0, self._on_timer)

    def _on_timer(self) -> None:
        self._timer, self._hurried = None, 0
        self._readable().addCallback(lambda _: self._continue())

    def _continue(self) -> None:
        if self._is_postponed:
            self._dispatch()
        self._delivery.take_turns(EVENTS_PER_TURN, BATCHES_PER_TURN)
        if self._delivery.queue.waiting:
            self._keep_events()
            self._arm()
        else:
            self._delivery.reads.clear()
            self._release_events()
        if self.debts.claimed or self.debts.unclaimed:
            writers = self.debts.settle(not self._delivery.queue.waiting)
            self.pacer.for_each(writers, lambda writer: writer.callback(None))
            if self.debts.claimed:
                self._arm()
