"""Server-sent events: one client's view of the node's event log, gap-free or with the gap named."""

from __future__ import annotations

from collections.abc import Callable

import msgspec
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.web.server import Request

from txvbcast.api.http.site import cut_off
from txvbcast.api.http.sse import ServerSentEvents, gap
from txvbcast.api.interfaces import Event, EventSource, HttpLimits

_log = Logger()


def frame(event: Event) -> bytes:
    """An event as its lines on the stream."""
    return b"id: %d\nevent: %s\ndata: %s\n\n" % (event["id"], event["kind"].encode(), msgspec.json.encode(event))


class EventStream(ServerSentEvents):
    """Writes the events after ``last_id`` to one request.

    A client that reads slowly gets the events from the log when it is ready for more.  When the
    events that it has left unread since then are more than the limit it is disconnected.
    """

    def __init__(
        self, request: Request, log: EventSource, last_id: int, limits: HttpLimits, clock: IReactorTime
    ) -> None:
        super().__init__(request, limits.keep_alive_s, clock)
        self._events = log
        self._last_id = last_id
        self._limits = limits
        self._unread_bytes = 0

    def resumeProducing(self) -> None:
        """The client has read what was under way."""
        self._unread_bytes = 0
        super().resumeProducing()

    def _begin(self) -> None:
        self._request.write(b": events\n\n")
        if self._last_id > self._events.newest_id:  # numbers of an earlier life of this node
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
                "disconnecting {client} from the events: it has left more than {bytes_max} bytes unread",
                client=self._request.getClientAddress(),
                bytes_max=self._limits.event_backlog_bytes_max,
            )
            self._stop()
            cut_off(self._request)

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
            self._request.write(frame(event))
        if not self._follow:
            self.close()
