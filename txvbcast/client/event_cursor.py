"""Track an event subscriber's position, so that another node can resume the stream after a failover.

The position does not depend on wall clocks. Cluster-wide events are identified by a log entry (``seq``) or an epoch,
and local events by the reporting node's own counter.
"""

from typing import Final

import attrs
import msgspec
from msgspec.structs import replace

from txvbcast.client.effects import Event
from txvbcast.events import as_event
from txvbcast.wire.client_messages import Following, Place
from txvbcast.wire.messages import Count, Standing

#: A subscriber that knows no log position at a failover deduplicates events by timestamp. The clocks of two nodes may
#: differ by this much without an event being lost.
CLOCK_SKEW_S: Final = 1.0


class EventDetails(msgspec.Struct, frozen=True):
    """The fields of an event that the client interprets."""

    id: Count
    kind: str
    time_s: float
    node_id: Count = 0
    standing: str = ""
    seq: Count = 0
    epoch: Count = 0


@attrs.define
class EventCursor:
    """The position of one subscriber in the event stream.

    :ivar place: the position of the last delivered event. It names no node incarnation until the connected node has
        confirmed the subscription.
    :ivar since: the position at which the connected node resumed the stream. Older events are duplicates.
    :ivar by_clock: whether duplicates must be detected by timestamp, because no log position was known at the last
        failover.
    :ivar reported_by: the node that reported the last delivered event.
    :ivar last_event_s: the timestamp of the last delivered event, or initially the time of subscribing.
    """

    place: Place = Place()
    since: Place = Place()
    by_clock: bool = False
    reported_by: int = 0
    last_event_s: float = 0.0

    def move(self) -> Place:
        """Prepare for a failover, and return the position from which the next node should resume."""
        self.since, self.place, self.by_clock = self.place, replace(self.place, life=""), True
        return self.since

    def on_following(self, message: Following) -> None:
        """Record the position at which the node has resumed the event stream.

        If no log position was known at the failover, duplicate events are still detected by their timestamps.
        """
        self.by_clock = self.by_clock and not self.place.seq
        self.place = message.place
        if self.place.seq < self.since.seq:  # the log was truncated, so seqs and epochs will recur
            self.since = self.place

    def on_event(self, event: Event) -> bool:
        """Advance the cursor past ``event``.

        Return False if the event is a duplicate that another node has already reported.
        """
        details = msgspec.convert(event.document, EventDetails)
        is_new_master = as_event(event.document)["kind"] == "master_changed"
        if self.place.life:
            self.place = replace(self.place, event=details.id)
        if self._is_earlier(event) if self.by_clock else self._is_duplicate(details, is_new_master):
            return False
        self.by_clock = False
        self.reported_by, self.last_event_s = event.reported_by, event.time_s
        self._advance(details, is_new_master)
        return True

    def _is_earlier(self, event: Event) -> bool:
        overlap_s = 0.0 if event.reported_by == self.reported_by else CLOCK_SKEW_S
        return event.time_s <= self.last_event_s - overlap_s

    def _is_duplicate(self, details: EventDetails, is_new_master: bool) -> bool:
        """Return whether this event was already delivered before the failover.

        The new node may report such an event again if it is lagging.
        """
        if is_new_master:
            return details.epoch < self.since.epoch
        return 0 < details.seq < self.since.seq

    def _advance(self, details: EventDetails, is_new_master: bool) -> None:
        inactive = set(self.place.inactive)
        if details.standing == Standing.INACTIVE.value:
            inactive.add(details.node_id)
        elif details.standing:
            inactive.discard(details.node_id)
        self.place = replace(
            self.place,
            seq=max(self.place.seq, details.seq + 1) if details.seq else self.place.seq,
            epoch=details.epoch + 1 if is_new_master else self.place.epoch,
            inactive=tuple(sorted(inactive)),
        )
