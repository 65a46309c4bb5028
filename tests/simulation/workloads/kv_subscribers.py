"""Simulated clients of the watch engine, and invariant 42: a watch misses nothing and repeats nothing."""

from bisect import bisect_left
from collections.abc import Iterator
from itertools import islice, takewhile, zip_longest
from typing import Final

from tests.simulation.checks.kv_store import KvCheck
from txvbcast.kv.service import KeyValueService
from txvbcast.kv.watches.cursor import ENTRY, REVISION, Batch, Cursor, Unit
from txvbcast.kv.watches.subscription import OpenGate, WatchSet
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.wire.key_names import key_of
from txvbcast.wire.key_range import KeyRange
from txvbcast.wire.kv_values import KeyEvent

POLL_INTERVAL_S: Final = 0.3
#: A reading client must receive an event within this many polls of its node's clock after that node has applied it.
STALLED_POLLS_MAX: Final = 8


class Subscriber:
    """One watch on one node, which compares everything that it receives with the model.

    Implements :class:`txvbcast.kv.watches.subscription.WatchSink`.

    :param has_previous: whether the client asks for previous values.
    :ivar next: the revision or seq from which a client would resume, given the events and the progress it has seen.
    :ivar has_ended: whether the watch was cancelled, or has reported a gap.
    """

    def __init__(
        self,
        check: KvCheck,
        node: SimNode,
        service: KeyValueService,
        keys: KeyRange,
        unit: Unit,
        first: int,
        has_previous: bool = False,
    ) -> None:
        self.node, self.keys, self.unit, self.next = node, keys, unit, first
        self.is_full = self.has_ended = False
        self._check = check
        self._service = service
        self._first = first
        self._has_previous = has_previous
        self._position = bisect_left(check.model.events, first, key=unit.number_of)
        self._stalled_polls = 0
        self._watch_set = WatchSet()
        gate = OpenGate()
        gate.has_previous = has_previous
        self._watch = service.watches.add(keys, Cursor(unit, first), self, gate, self._watch_set)
        service.watches.start(self._watch)
        self._poll()

    @property
    def is_open(self) -> bool:
        """Whether the watch has not ended, and its node is running."""
        return self.node.running and not self.has_ended

    @property
    def missing(self) -> KeyEvent | None:
        """The first committed event that the watch has yet to receive."""
        self._position, event = next(self._expected(), (len(self._check.model.events), None))
        return event

    def set_full(self, is_full: bool) -> None:
        """Stop or continue reading."""
        was_full, self.is_full = self.is_full, is_full
        if was_full and not is_full:
            self._watch.resume()

    def cancel(self) -> None:
        """End the watch."""
        self.has_ended = True
        self._watch.cancel()

    def on_batch(self, batch: Batch) -> None:
        """Check that a batch holds exactly the next events, and that it splits no unit without saying so."""
        if self.has_ended:
            self._fail("received a batch after its end")
        expected = list(islice(self._expected(), len(batch.events)))
        for event, due in zip_longest(batch.events, [event for _, event in expected]):
            if event != due and not self._lacks_compacted_value(event, due):
                self._fail(f"received {event} instead of {due}")
                return
        if expected:
            self._position, self._stalled_polls = expected[-1][0] + 1, 0
            last = self.unit.number_of(batch.events[-1])
            self._on_progress(last - 1 if last == batch.unfinished else last)
            if self.unit is REVISION:
                self._on_progress(batch.revision)
        self.request_progress()

    def on_compacted(self, oldest: int) -> None:
        """Check that the history from the client's position on is really incomplete, and leaves the watch in doubt."""
        self.has_ended, events = True, self._check.model.events
        position = bisect_left(events, self.next, key=self.unit.number_of)
        next_revision = events[position - 1].after.modified + 1 if position else self._check.first_revision + 1
        if not self._check.is_compacted(self.next if self.unit is REVISION else next_revision):
            self._fail(f"was ended at {self.next}, although the history from there on is complete")
        elif self._watch.starts_in_gap and self._can_resume(oldest):
            self._fail(f"was ended, although its key's value before revision {oldest} shows that it misses nothing")

    def request_progress(self) -> None:
        """Obtain progress notifications in the ways of the ports, and check that they overtake no event."""
        self._check_progress()
        if self.is_open and self._service.watches.synced_revision(self._watch_set) < self._service.revision:
            self._service.watches.when_advanced(self._watch_set, self._check_progress)

    def _check_progress(self) -> None:
        watches = self._service.watches
        if self.is_open:
            delivered = watches.delivered_seq if self.unit is ENTRY else watches.delivered_revision
            self._on_progress(delivered(self._watch))
            if self.unit is REVISION and not self._watch_set.behind:  # as for a stream with several watches
                self._on_progress(watches.synced_revision(self._watch_set))

    def _can_resume(self, oldest: int) -> bool:
        """Return whether the key's value before revision ``oldest`` has all that the watch needs of the gap."""
        model, first = self._check.model, self._first
        if self.unit is not REVISION or not self.keys.is_single or self._check.is_explicitly_compacted(first):
            return False
        if not model.rows(self.keys, model.position_after(oldest - 1)):
            return False
        missed = [event for _, event in takewhile(lambda each: each[1].after.modified < oldest, self._expected())]
        if [event.after.modified for event in missed] == [first]:
            if self._check.lacks_rewrites(first):
                return False  # the node cannot know that this put was the key's only event in its revision
            return missed[0].before is None or not self._has_previous
        return not missed

    def _lacks_compacted_value(self, event: KeyEvent, due: KeyEvent | None) -> bool:
        """Return whether an event differs only in a previous value that the watch cannot expect any more."""
        is_same_write = due is not None and (event.name, event.after) == (due.name, due.after)
        is_gone = self._check.is_explicitly_compacted if self._has_previous else self._check.is_compacted
        return is_same_write and is_gone(event.after.modified - 1)

    def _on_progress(self, number: int) -> None:
        self.next = max(self.next, number + 1)
        if (event := self.missing) is not None and self.unit.number_of(event) <= number:
            self._fail(f"was reported as complete up to {number}, but has not received {event}")

    def _expected(self) -> Iterator[tuple[int, KeyEvent]]:
        events = self._check.model.events
        for position in range(self._position, len(events)):
            event = events[position]
            if self.unit.number_of(event) >= self._first and self.keys.has(key_of(event.name)):
                yield position, event

    def _poll(self) -> None:
        if self.has_ended:
            return
        self.node.clock.callLater(POLL_INTERVAL_S, self._poll)
        event = self.missing
        is_due = event is not None and event.after.modified <= self._service.revision and not self.is_full
        self._stalled_polls = self._stalled_polls + 1 if is_due else 0
        if self._stalled_polls > STALLED_POLLS_MAX:
            self._fail(f"does not receive {event}, which its node has applied")

    def _fail(self, problem: str) -> None:
        start = f"{'seq' if self.unit is ENTRY else 'revision'} {self._first}"
        watch = f"the watch of {self.keys} from {start} on node {self.node.node_id}"
        self._check.world.violated(Violation(f"invariant 42: {watch} {problem}"))
