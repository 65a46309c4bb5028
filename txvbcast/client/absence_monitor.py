"""Track which members have announced an absence, for the client's ``lead`` method."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final

from txvbcast.client import results
from txvbcast.client.async_base import LoopClient
from txvbcast.client.effects import Event
from txvbcast.client.failures import PERMANENT_ERRORS
from txvbcast.client.keepalive import RETRY_DELAY_S
from txvbcast.client.tasks import EventLoop, Task, Wakeup
from txvbcast.errors import SubmissionError
from txvbcast.events import as_event
from txvbcast.wire.client_messages import AskStatus

#: The longest time between two status requests, and their timeout. It limits the delay after a lost event, or after the
#: end of a fault, which has no event. A rough choice: a shorter time costs the nodes more.
POLL_INTERVAL_S: Final = 5.0
#: The age up to which an announcement counts before the status confirms it, which saves a round trip in the race with
#: the pause. An older event may be the replay of a finished absence. A wrong clock usually costs only that round trip.
FRESH_S: Final = 0.5


class AbsenceMonitor:
    """A client's view of the members. Events prompt it to read the status, because they can be lost or replayed.

    All ``lead`` calls of a client share one monitor, since a node limits the subscriptions of a connection.

    :ivar names: the members' names by ID. It is empty until a node has responded.
    :ivar absent: the members whose current absence has, or once had, no fault.
    """

    def __init__(self, client: LoopClient, loop: EventLoop) -> None:
        self.names: dict[int, str] = {}
        self.absent: set[int] = set()
        self._client = client
        self._loop = loop
        self._listeners: list[Callable[[], None]] = []
        self._tasks: list[Task] = []
        self._is_stale = False
        self._poll_due = Wakeup(loop)

    @property
    def error(self) -> BaseException | None:
        """The error that has stopped the monitor, or None."""
        return next((task.error for task in self._tasks if task.error is not None), None)

    def find(self, member: str | int | None) -> int:
        """Return the ID of the member with this name or ID, or 0 if there is none."""
        by_id = {str(node_id): node_id for node_id in self.names}
        by_name: dict[object, int] = {name: node_id for node_id, name in self.names.items()}
        return by_name.get(member) or by_id.get(str(member), 0)

    def add(self, listener: Callable[[], None]) -> None:
        """Call ``listener`` after each change. The first listener starts the monitor."""
        if not self._listeners:
            self.names, self.absent = {}, set()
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
            events = self._client.events()
            try:
                with suppress(SubmissionError):
                    async for event in events:
                        self._on_event(event)
            except self._loop._cancellation:
                events.close()
                raise
            await self._client._sleep(RETRY_DELAY_S)
            self._refresh()

    def _on_event(self, event: Event) -> None:
        document, is_fresh = as_event(event.document), abs(self._client._wall_s() - event.time_s) < FRESH_S
        if document["kind"] == "node_inactive" and "fault" not in document and is_fresh:
            self.absent.add(document["node_id"])
            self._notify()
        if event.missed or "standing" in document or document["kind"] == "member_removed":
            self._refresh()

    def _refresh(self) -> None:
        self._is_stale = True
        self._poll_due.notify()

    async def _poll(self) -> None:
        while True:
            self._is_stale = False
            try:
                status = results.status_document(await self._client._ask(AskStatus(1), POLL_INTERVAL_S))
            except SubmissionError as error:
                if isinstance(error, PERMANENT_ERRORS) and not self.names:
                    raise
                await self._client._sleep(RETRY_DELAY_S)
                continue
            if self._is_stale:  # the response may be older than an event
                continue
            self.names = {member["node_id"]: member["name"] for member in status["members"]}
            self.absent = {member["node_id"] for member in status["members"] if self._is_absent(member)}
            self._notify()
            cancel_timer = self._loop._call_later(POLL_INTERVAL_S, self._refresh)
            try:
                await self._poll_due.wait()
            finally:
                cancel_timer()

    def _is_absent(self, member: Mapping[str, Any]) -> bool:
        # The status omits the fault of a member without a link.
        has_fault = member.get("fault") or member.get("unplanned") and not member["linked"]
        return member["standing"] == "inactive" and (not has_fault or member["node_id"] in self.absent)
