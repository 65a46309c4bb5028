"""Pass batches of events to watches: at once, through the feed of a costly group, or from a watch's own cursor.

:mod:`txvbcast.kv.watches.engine` explains the three ways, and decides when each of them runs.
"""

from collections.abc import Callable, Collection, Iterable, Sequence
from itertools import count
from operator import attrgetter
from typing import Final

import attrs
from twisted.logger import Logger

from txvbcast.kv.manager import KeyValueManager
from txvbcast.kv.watches import cursor as watch_cursor
from txvbcast.kv.watches.cursor import ENTRY, MARKUP_BYTES, REVISION, Batch, Cursor, EventSource, SharedReads
from txvbcast.kv.watches.gap import GapCrossing
from txvbcast.kv.watches.subscription import Watch
from txvbcast.kv.watches.turns import FairQueue, WriterDebts
from txvbcast.runtime.pacer import SEND_WORK, VISIT_WORK, Job
from txvbcast.wire.key_range import KeyRange

log = Logger("txvbcast.kv.watches")

#: The work of encoding one event, and the number of bytes that are sent for one unit of work.
ENCODE_WORK: Final = 3
BYTES_PER_WORK: Final = 256
#: The work of a feed's turn in the queue. New events whose delivery takes less get a head start.
TURN_WORK: Final = 1000


@attrs.define(eq=False)
class Feed:
    """A reader that serves a costly group in place of the dispatcher, until it has reached the store's revision.

    :ivar number: orders feeds reproducibly.
    :ivar cursor: the position after the batch that is being delivered.
    :ivar delivered: the last revision before that batch.
    :ivar steps: the remaining work.
    :ivar waiting: the functions to call when that batch has been delivered.
    """

    number: int
    group: dict[Watch, None]
    key_range: KeyRange
    cursor: Cursor
    delivered: int
    steps: Job = attrs.field(init=False)
    waiting: list[Callable[[], None]] = attrs.field(factory=list)


class Delivery:
    """The feeds and the watches that are behind, and the fair queue in which they take turns.

    :param watches: the watches that have not ended.
    :param source: returns the store or the buffer, whichever has the events at a cursor.
    :param keep_events: makes the buffer keep the events that leave the key history from now on.
    :param arm: arranges for :meth:`take_turns` to be called in a later reactor turn.
    :ivar feeds: the feeds, by the ID of their group.
    :ivar behind: the watches that are behind, without those whose events the buffer has dropped.
    :ivar unfinished: while an entry is being applied, the watches that must wait for its end.
    """

    def __init__(
        self,
        kv: KeyValueManager,
        watches: Collection[Watch],
        debts: WriterDebts,
        source: Callable[[Cursor], EventSource],
        keep_events: Callable[[], None],
        arm: Callable[[], None],
    ) -> None:
        self.feeds: dict[int, Feed] = {}
        self.behind: set[Watch] = set()
        self.queue: FairQueue[Watch | Feed] = FairQueue()
        self.reads = SharedReads()
        self.unfinished: list[Watch] | None = None
        self._awaits_trimming = False
        self._kv = kv
        self._watches = watches
        self._debts = debts
        self._source = source
        self._keep_events = keep_events
        self._arm = arm
        self._numbers = count()
        self._batches_read = 0

    # --- synced watches ---

    def leave_in_gap(self, watches: Iterable[Watch], first: int, end: int) -> Job:
        """Let the synced watches that need a revision from ``first`` up to ``end`` fall behind, to end or cross it."""
        oldest_seq = ENTRY.oldest(self._kv.store)
        for watch in watches:
            is_entry = watch.cursor.unit is ENTRY
            if not watch.is_behind and watch.cursor.next < (oldest_seq if is_entry else end):
                self.fall_behind(watch, 0 if is_entry else first)
            yield VISIT_WORK

    def deliver(self, watches: Sequence[Watch], own: Batch, is_whole: bool) -> Job:
        """Deliver events to the watches of one key range. Watches with the same start share a batch.

        A watch by log entry falls behind instead, because the entry may have further transactions to apply.

        :param is_whole: whether the events are complete revisions.
        """
        events, (plain_bytes, full_bytes) = own.events, own.size_bytes
        first, last = events[0].after, events[-1].after
        send_work = SEND_WORK + plain_bytes // BYTES_PER_WORK, SEND_WORK + full_bytes // BYTES_PER_WORK
        wait_work = min(send_work[False] * len(watches) - TURN_WORK, send_work[False])
        is_merged = first.modified < last.modified
        limit_bytes = watch_cursor.MERGED_BYTES, watch_cursor.MERGED_BYTES - MARKUP_BYTES * len(events)
        latest, latest_first = own, 0  # the last batch for a watch that starts among the events
        for watch in watches:
            cursor, has_previous = watch.cursor, watch.gate.has_previous
            is_entry = cursor.unit is ENTRY
            if watch.is_behind or cursor.next > (last.seq if is_entry else last.modified) or watch not in self._watches:
                yield 1
                continue
            is_too_large = is_merged and own.size_bytes[has_previous] > limit_bytes[watch.gate.is_json]
            if is_entry or not is_whole or is_too_large or watch.sink.is_full:
                if is_whole and is_too_large:
                    self._keep_events()  # the watch waits for the node, and not for its client
                self.fall_behind(watch, first.seq if is_entry else first.modified, wait_work)
                yield VISIT_WORK
                continue
            if first.modified < cursor.next != latest_first:
                wanted = [each for each in events if each.after.modified >= cursor.next]
                latest, latest_first = Batch(wanted, revision=own.revision), cursor.next
                latest.measure()
            batch = latest if first.modified < cursor.next else own
            if watch.gate.admits(batch, watch.resume):
                cursor.next = last.modified + 1
                yield send_work[has_previous] + self._send(watch, batch)
            else:
                self.fall_behind(watch, first.modified, wait_work)
                yield VISIT_WORK

    # --- feeds ---

    def add_feed(self, group: dict[Watch, None], first: int, send_work: int) -> None:
        """Let a group's events from revision ``first`` on wait for their turn."""
        key_range = next(iter(group)).key_range
        feed = Feed(next(self._numbers), group, key_range, Cursor(REVISION, first), first - 1)
        self.feeds[id(group)], feed.steps = feed, self._feed(feed)
        self._keep_events()
        self.queue.add(feed, min(send_work * len(group) - TURN_WORK, send_work / len(group)))
        self._arm()

    def _feed(self, feed: Feed) -> Job:
        while feed.group and feed.cursor.next <= self._kv.store.revision:
            source, watches = self._source(feed.cursor), tuple(feed.group)
            if feed.cursor.next < source.watched_from:
                first, feed.cursor = feed.cursor.next, Cursor(REVISION, source.watched_from)
                yield from self.leave_in_gap(watches, first, feed.cursor.next)
            else:
                has_previous = any(map(attrgetter("gate.has_previous"), watches))
                is_json = any(map(attrgetter("gate.is_json"), watches))
                batch = feed.cursor.read(source, feed.key_range, True, has_previous, is_json)
                batch.revision = feed.cursor.next - 1
                if batch.events:
                    batch.measure()
                    yield from self.deliver(watches, batch, not (batch.continued or batch.unfinished))
                yield batch.examined
            feed.delivered = feed.cursor.next - 1
            calls, feed.waiting = feed.waiting, []
            yield from map(report, calls)
        del self.feeds[id(feed.group)]
        yield from map(report, feed.waiting)

    def _run_feed(self, feed: Feed, allowance: int) -> int:
        """Give a feed its turn, and return the work done. Its share of the queue is that of all its watches."""
        work = 0
        for step in feed.steps:
            work += step
            if work >= allowance:
                self.queue.add(feed, work / max(1, len(feed.group)))
                break
        return work

    # --- watches that are behind ---

    def set_behind(self, watch: Watch, is_behind: bool) -> None:
        """Record whether a watch reads the key history itself."""
        watch.is_behind = is_behind
        for watches in (self.behind,) if watch.watch_set is None else (self.behind, watch.watch_set.behind):
            (watches.add if is_behind else watches.discard)(watch)

    def fall_behind(self, watch: Watch, first: int, work: int = 0) -> None:
        """Let a watch read the key history itself, from ``first`` on, in a turn of about ``work``."""
        if watch in self._watches:
            if first > watch.cursor.next:
                watch.cursor.next, watch.cursor.skip = first, 0
            watch.work = work
            self.set_behind(watch, True)
            self.schedule(watch)

    def schedule(self, watch: Watch) -> None:
        """Let a watch that is behind read its next batch when it is its turn."""
        if watch.is_behind and watch in self._watches:
            self.queue.add(watch, watch.work)
            self._arm()

    def take_turns(self, allowance: int, batches_max: int) -> int:
        """Serve the queue until it is empty or has used ``allowance``. Return the work done.

        :param batches_max: the most batches with events to read.
        """
        queue, work, self._batches_read = self.queue, 0, 0
        while queue.waiting and work < allowance and self._batches_read < batches_max:
            due = queue.pop()
            if isinstance(due, Watch):
                work += self.catch_up(due)
            else:
                work += self._run_feed(due, min(TURN_WORK, allowance - work))
        self._debts.pay(work)
        return work

    def catch_up(self, watch: Watch) -> int:
        """Deliver the next batch of a watch that is behind, unless the watch has to wait. Return the work done."""
        if not watch.is_behind or watch not in self._watches or watch.gate.is_waiting:
            return VISIT_WORK
        if not watch.gate.is_collecting and watch.sink.is_full:
            watch.gate.release()
            return VISIT_WORK
        cursor = Cursor(watch.cursor.unit, watch.cursor.next, watch.cursor.skip)
        has_previous, store = watch.gate.has_previous, self._kv.store
        start = watch.key_range, cursor.unit, cursor.next, watch.is_stream, has_previous, watch.gate.is_json
        shared = None if cursor.skip or watch.starts_in_gap else self.reads.get(start)
        if shared and (shared.store_revision == store.revision or not shared.batch.is_last):
            batch, cursor.next = shared.batch, shared.end
        else:
            shared, source = None, store if watch.starts_in_gap else self._source(cursor)
            if source is store and cursor.next < cursor.unit.oldest(store):
                return self._cross_gap(watch, cursor)
            batch = cursor.read(source, watch.key_range, watch.is_stream, has_previous, watch.gate.is_json)
            batch.revision = cursor.next - 1
            batch.measure()
        send_work = work_to_send(batch, has_previous)
        if self.unfinished is not None and cursor.unit is ENTRY and batch.is_last:
            self.unfinished.append(watch)
            return VISIT_WORK + (0 if shared else batch.examined)
        read_work = 0 if shared else batch.examined
        if not shared and batch.events and not (batch.continued or batch.unfinished):
            self.reads.add(start, batch, cursor.next, store.revision)
            self._batches_read += 1
            read_work -= SEND_WORK  # batches_max limits that part
        waited_work, watch.work = max(0, watch.work), send_work + batch.examined
        if send_work > waited_work + TURN_WORK and self.queue.waiting:  # it was queued for a smaller batch
            self.schedule(watch)
            return SEND_WORK + VISIT_WORK + read_work
        encode_work = self._advance(watch, cursor, batch)
        return read_work + send_work + (encode_work if shared else 0)

    def _cross_gap(self, watch: Watch, cursor: Cursor) -> int:
        """Continue or end a watch whose position has left the key history. Return the work done."""
        watch.crossing = watch.crossing or GapCrossing(watch.kinds, watch.gate.has_previous)
        batch = watch.crossing.read(self._kv.store, watch.key_range, cursor)
        if batch is None:
            self._end_compacted(watch)
            return SEND_WORK + watch.crossing.examined
        batch.measure()
        work = watch.work = work_to_send(batch, False) + watch.crossing.examined
        if cursor != watch.cursor:
            self._advance(watch, cursor, batch)
        elif self._kv.store.history.is_being_trimmed:
            self._awaits_trimming = True
        else:
            self.schedule(watch)
        return work

    def resume_crossings(self) -> None:
        """Continue the watches that have waited for the end of an entry which was trimming the key history."""
        if self._awaits_trimming:
            self._awaits_trimming = False
            for watch in self._watches:
                if watch.crossing:
                    self.schedule(watch)

    def _advance(self, watch: Watch, cursor: Cursor, batch: Batch) -> int:
        """Send a batch that ends at ``cursor``, unless it has to wait for memory. Return the work of encoding it."""
        if not watch.gate.admits(batch, watch.resume):
            return 0
        watch.cursor, watch.starts_in_gap = cursor, False
        self.set_behind(watch, not batch.is_last)
        if watch.is_behind:
            self.schedule(watch)
        return self._send(watch, batch)

    def _send(self, watch: Watch, batch: Batch) -> int:
        """Pass a batch to a watch. Return the work of encoding it, which is 0 if another watch has done that."""
        encodings = len(batch.encoded)
        try:
            watch.sink.on_batch(batch)
        except Exception:  # noqa: BLE001 - the other watches must not miss these events
            log.failure("unexpected error while sending events; ending the watch")
            self._end_compacted(watch)  # its client learns that it has missed events
        if not watch.gate.is_collecting:
            watch.gate.release()
        return 0 if 0 < encodings == len(batch.encoded) else ENCODE_WORK * len(batch.events)

    def _end_compacted(self, watch: Watch) -> None:
        if watch in self._watches:
            watch.cancel()
            with log.failuresHandled("unexpected error while ending a watch"):
                watch.sink.on_compacted(watch.cursor.unit.oldest(self._kv.store))


def work_to_send(batch: Batch, has_previous: bool) -> int:
    """Return the work of sending an encoded batch to one watch."""
    return SEND_WORK + batch.size_bytes[has_previous] // BYTES_PER_WORK


def report(call: Callable[[], None]) -> int:
    """Call a function that waits for the progress of watches, and return its work."""
    with log.failuresHandled("unexpected error while reporting the progress of a watch"):
        call()
    return SEND_WORK
