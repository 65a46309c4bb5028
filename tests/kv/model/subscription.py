"""Check everything that one watch receives, on whichever port and node, against the reference model."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Sequence
from operator import attrgetter

import attrs

from tests.kv.model.reference import Event, KeyState, Mismatch, Reference


@attrs.define(eq=False)
class Subscription:
    """A client's position in the events of a key prefix, which it keeps when it moves to another node.

    :ivar counts: the run's statistics.
    :ivar unit: how the port numbers events: ``revision`` or ``seq``.
    :ivar next: the first number that has not been received, or 0 until the node has chosen where the watch starts.
    :ivar omits_puts: whether the watch has asked for deletions only.
    :ivar part: the events received so far of a response or a log entry that arrives in parts.
    """

    reference: Reference = attrs.field(repr=False)
    counts: Counter[str] = attrs.field(repr=False)
    port: str
    unit: str
    prefix: bytes
    next: int
    omits_puts: bool = False
    part: list[KeyState] = attrs.field(factory=list, repr=False)

    def due(self, last: int | None = None) -> list[Event]:
        """Return the events that the watch has yet to receive, up to the number ``last`` if that is given."""
        events, number_of = self.reference.events, attrgetter(self.unit)
        end = None if last is None else bisect_left(events, last + 1, key=number_of)
        return [
            event
            for event in events[bisect_left(events, self.next, key=number_of) : end]
            if event.after.key.startswith(self.prefix) and not (self.omits_puts and event.after.writes)
        ]

    def on_events(self, last: int, states: Sequence[KeyState], is_complete: bool = True) -> list[Event]:
        """Check the events up to the number ``last``, and return the model's.

        They must equal all events that are due, so none is reordered, lost, repeated or parted from its revision.

        :param is_complete: false if further parts follow, in which case the check waits for them.
        """
        self.part += states
        if not is_complete:
            self.counts[f"{self.port} parts"] += 1
            return []
        received, self.part, expected = self.part, [], self.due(last)
        if received != [event.after for event in expected]:
            missing = [event.after for event in expected if event.after not in received]
            unexpected = [state for state in received if state not in [event.after for event in expected]]
            kind = "lost deletion" if missing and not any(state.writes for state in missing) else "wrong events"
            raise Mismatch(f"{kind}: {self} received {received}; missing: {missing}; unexpected: {unexpected}")
        self.counts[f"{self.port} events"] += len(received)
        self.next = max(self.next, last + 1)
        return expected

    def on_progress(self, last: int) -> None:
        """Check the node's claim that the watch has received everything up to the number ``last``."""
        if self.due(last) or last > getattr(self.reference, self.unit):
            raise Mismatch(f"early progress: {self} was notified of {last} before {self.due(last)}")
        if last < self.next - 1:
            raise Mismatch(f"backward progress: {self} was notified of {last}")
        self.counts[f"{self.port} progress"] += 1
        self.next = last + 1

    def on_gap(self, oldest: int) -> None:
        """Check the node's claim that the events before the number ``oldest`` are gone, and continue from there."""
        kept_from = self.reference.kept_from(self.unit)
        if not self.next < oldest <= kept_from:
            raise Mismatch(f"false gap: {self} was sent to {oldest}, but the history is complete from {kept_from}")
        self.counts[f"{self.port} gaps"] += 1
        self.next, self.part = oldest, []
