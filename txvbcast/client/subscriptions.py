"""Buffer events until their subscriber reads them."""

from collections import deque
from typing import Final

import msgspec

from txvbcast.client.effects import Event
from txvbcast.errors import SubmissionError

#: The maximum number of buffered events. Beyond it, the oldest are dropped and counted in ``Event.missed``.
EVENTS_WAITING_MAX: Final = 10_000


def take_first[T](queue: deque[T]) -> T | None:
    """Remove and return the first item, or return None if there is none.

    A signal handler can raise an exception right after a call of ``popleft``, which would lose the item. None runs
    between the step of a ``for`` statement and its body, or when a Python function returns to another.
    """
    try:
        for item in map(deque.popleft, (queue,)):
            return item
    except IndexError:
        pass
    return None


class EventBuffer:
    """The events that a subscription has received and the application has not read yet. A reader needs no lock.

    :ivar error: the error that ended the subscription, or None while it is active.
    :ivar newest: the last event that was added.
    """

    def __init__(self) -> None:
        self.error: SubmissionError | None = None
        self.newest: Event | None = None
        self._events: deque[Event] = deque()

    def add(self, event: Event) -> None:
        """Append an event, and drop the oldest if the buffer is full."""
        events, self.newest = self._events, event
        events.append(event)
        if len(events) > EVENTS_WAITING_MAX:
            dropped, first = events[0], events[1]
            merged = msgspec.structs.replace(first, missed=dropped.missed + 1 + first.missed)
            if events[0] is dropped:  # otherwise a reader has just taken it
                del events[0]
                events[0] = merged

    def end(self, error: SubmissionError) -> None:
        """End the subscription with ``error``, unless it has ended."""
        self.error = self.error or error

    @property
    def ready(self) -> bool:
        """Whether :meth:`take` would return an event or raise an error."""
        return bool(self._events) or self.error is not None

    def take(self) -> Event | None:
        """Remove and return the next event, or return None if the buffer is empty.

        :raises SubmissionError: the buffer is empty and the subscription has ended.
        """
        error = self.error
        event = take_first(self._events)
        if event is None and error is not None:
            raise error.with_traceback(None)  # otherwise each call would extend it
        return event
