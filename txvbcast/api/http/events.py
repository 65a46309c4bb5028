"""Stream a node's event log as server-sent events, and report any gap explicitly."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.web.server import Request

from txvbcast.api.http.site import abort_connection
from txvbcast.api.http.sse import ServerSentEvents, gap
from txvbcast.api.interfaces import Event, EventSource, HttpLimits
from txvbcast.security.visibility import Visibility

_log = Logger()


def frame(event: Event) -> bytes:
    """Encode a node event as a server-sent event."""
    return b"id: %d\nevent: %s\ndata: %s\n\n" % (event["id"], event["kind"].encode(), msgspec.json.encode(event))


class EventStream(ServerSentEvents):
    """Streams the node's events after ``last_id`` to one client.

    A slow client catches up from the event log when it resumes reading. It is disconnected if its unread events exceed
    ``event_backlog_bytes_max``.
    """

    def __init__(
        self,
        request: Request,
        log: EventSource,
        last_id: int,
        limits: HttpLimits,
        clock: IReactorTime,
        visibility: Visibility,
    ) -> None:
        super().__init__(request, limits.keep_alive_s, clock)
        self._events = log
        self._last_id = last_id
        self._limits = limits
        self._visibility = visibility
        self._unread_bytes = 0

    def resumeProducing(self) -> None:
        """Reset the count of unread bytes, and continue writing."""
        self._unread_bytes = 0
        super().resumeProducing()

    def _begin(self) -> None:
        self._request.write(b": events\n\n")
        if self._last_id > self._events.newest_id:  # an ID from an earlier incarnation of this node
            self._request.write(gap(self._last_id + 1, self._events.oldest_id))
            self._last_id = 0

    def _subscribe(self) -> Callable[[], None]:
        return self._events.subscribe(self._on_event)

    def _on_event(self, event: Event) -> None:
        if self._may_write():
            self._pump()
            return
        self._unread_bytes += len(frame(event))
        if self._unread_bytes > self._limits.event_backlog_bytes_max:
            _log.info(
                "closing the event stream of {client}: more than {bytes_max} bytes are unread",
                client=self._request.getClientAddress(),
                bytes_max=self._limits.event_backlog_bytes_max,
            )
            self._stop()
            abort_connection(self._request)

    def _pump(self) -> None:
        if not self._may_write():
            return
        oldest = self._events.oldest_id
        if self._events.newest_id > self._last_id and self._last_id + 1 < oldest:
            self._request.write(gap(self._last_id + 1, oldest))
            self._last_id = oldest - 1
        for event in self._events.since(self._last_id):
            if not self._may_write():
                return
            self._last_id = event["id"]
            self._request.write(frame(self._visibility.event(event)))
        if not self._follow:
            self.close()
