"""Track which members have announced an absence, for a leader."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from txvbcast.client.failures import PERMANENT_ERRORS
from txvbcast.client.keepalive import RETRY_DELAY_S
from txvbcast.client.lead_requests import LeadRequests
from txvbcast.client.lead_rules import MemberView, outdates_status
from txvbcast.client.tasks import EventLoop, Task, Wakeup
from txvbcast.errors import SubmissionError

#: The longest time between two status requests. It limits the delay after a lost event, or after the end of a fault,
#: which has no event. A rough choice: a shorter time costs the nodes more.
POLL_INTERVAL_S: Final = 5.0


class AbsenceMonitor:
    """Keeps a view of the members current. Events prompt it to read the status, because they can be lost or replayed.

    All ``lead`` calls of a client share one monitor, since a node limits the subscriptions of a connection.

    :ivar failure: the error of the latest status request before the first response, or None.
    """

    def __init__(self, requests: LeadRequests, loop: EventLoop) -> None:
        self.members = MemberView()
        self.failure: SubmissionError | None = None
        self._requests = requests
        self._loop = loop
        self._listeners: list[Callable[[], None]] = []
        self._tasks: list[Task] = []
        self._is_stale = False
        self._poll_due = Wakeup(loop)

    @property
    def error(self) -> BaseException | None:
        """The error that has stopped the monitor, or None."""
        return next((task.error for task in self._tasks if task.error is not None), None)

    def add(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` after each change. The first listener starts the monitor."""
        if not self._listeners:
            self.members, self.failure = MemberView(), None
            self._tasks = [Task(self._loop, each, self._notify) for each in (self._follow_events, self._poll)]
        self._listeners.append(listener)

    def remove(self, listener: Callable[[], None]) -> list[Task]:
        """Remove a listener. Return the tasks that are no longer needed, which the caller must cancel."""
        self._listeners.remove(listener)
        return [] if self._listeners else self._tasks

    def _notify(self) -> None:
        for listener in tuple(self._listeners):
            listener()

    async def _follow_events(self) -> None:
        while True:
            with suppress(SubmissionError):
                await self._requests.follow_events(self._on_event, self._refresh)
            await self._loop._sleep(RETRY_DELAY_S)
            self._refresh()

    def _on_event(self, document: Mapping[str, Any], age_s: float) -> None:
        if self.members.on_event(document, age_s):
            self._notify()
        if outdates_status(document):
            self._refresh()

    def _refresh(self) -> None:
        self._is_stale = True
        self._poll_due.notify()

    async def _poll(self) -> None:
        while True:
            self._is_stale = False
            try:
                status = await self._requests.status()
            except SubmissionError as error:
                if not self.members.names:
                    if isinstance(error, PERMANENT_ERRORS):
                        raise
                    self.failure = error
                    self._notify()
                await self._loop._sleep(RETRY_DELAY_S)
                continue
            if self._is_stale:  # the response may be older than an event
                continue
            self.members.on_status(status)
            self._notify()
            cancel_timer = self._loop._call_later(POLL_INTERVAL_S, self._refresh)
            try:
                await self._poll_due.wait()
            finally:
                cancel_timer()
