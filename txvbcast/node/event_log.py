"""An in-memory log of a node's recent cluster events, such as elections and absences."""

from collections import deque
from collections.abc import Callable
from typing import cast

from twisted.logger import Logger

from txvbcast.events import Event

log = Logger()

#: Number of recent events that are kept for later queries.
EVENTS_KEPT = 10_000


class EventLog:
    """A log of events with increasing IDs, which notifies subscribers of each new event."""

    def __init__(self) -> None:
        self._events: deque[Event] = deque(maxlen=EVENTS_KEPT)
        self._subscribers: list[Callable[[Event], None]] = []
        self.newest_id = 0

    @property
    def oldest_id(self) -> int:
        """The ID of the oldest event that is kept, or the next ID if there is none."""
        return self.newest_id - len(self._events) + 1

    def add(self, emitted: Event, time_s: float) -> Event:
        """Assign the next ID to an event, store it, notify the subscribers, and return it.

        :param time_s: the wall-clock time in Unix seconds.
        """
        self.newest_id += 1
        order = dict.fromkeys(("id", "kind", "node_id", "reason", "time_s"))
        event = cast(Event, {**order, **emitted, "id": self.newest_id, "time_s": time_s})
        self._events.append(event)
        for subscriber in tuple(self._subscribers):
            try:
                subscriber(event)
            except Exception:  # noqa: BLE001
                # Observers take no part in the protocol, so their bugs must not stop the node.
                log.failure(
                    "an observer failed to handle event {event_id} ({kind})", event_id=event["id"], kind=event["kind"]
                )
        return event

    def since(self, event_id: int) -> list[Event]:
        """Return the kept events whose ID is greater than ``event_id``."""
        skipped = max(0, event_id - self.oldest_id + 1)
        return list(self._events)[skipped:]

    def subscribe(self, callback: Callable[[Event], None]) -> Callable[[], None]:
        """Call ``callback`` with every future event. Return a function that unsubscribes."""
        self._subscribers.append(callback)

        def unsubscribe() -> None:
            if callback in self._subscribers:
                self._subscribers.remove(callback)

        return unsubscribe
