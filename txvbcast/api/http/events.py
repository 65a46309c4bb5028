"""Stream a node's event log as server-sent events, and report any gap explicitly."""

from collections.abc import Callable

import msgspec
from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger
from twisted.web.server import Request

from txvbcast.api.http import parsing
from txvbcast.api.http.parsing import read_query
from txvbcast.api.http.problems import Problem
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import abort_connection, auth_of
from txvbcast.api.http.sse import CONTENT_TYPE, ServerSentEvents, gap, last_event_id
from txvbcast.api.interfaces import HttpLimits
from txvbcast.data_node import EventSource
from txvbcast.events import Event
from txvbcast.node.interfaces import AdminNode
from txvbcast.security.access import Access
from txvbcast.security.requirements import ANY
from txvbcast.security.visibility import Visibility
from txvbcast.wire.key_range import EVERYTHING
from txvbcast.wire.messages import INT64_MAX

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


class EventRequests:
    """The handler of ``GET /v1/events``."""

    def __init__(self, node: AdminNode, limits: HttpLimits, clock: IReactorTime, access: Access) -> None:
        self._node = node
        self._limits = limits
        self._clock = clock
        self._access = access
        self._streams: set[EventStream] = set()

    def close(self) -> None:
        """End all event streams."""
        for stream in tuple(self._streams):
            stream.close()

    @route("GET", "/v1/events", ANY)
    async def stream(self, request: Request) -> bytes | None:
        """Stream events, starting at ``from``, or after ``Last-Event-ID``, or with the next event."""
        query = read_query(request.uri, "from", "follow")
        follow = parsing.choice("follow", query.get("follow", "1"), ("0", "1")) == "1"
        last_id = self._last_id(request, query)
        if len(self._streams) >= self._limits.event_streams_max:
            raise Problem("overloaded", f"too many event streams ({len(self._streams)}); use another node")
        if request.method == b"HEAD":
            request.setHeader(b"Content-Type", CONTENT_TYPE)
            return b""
        visibility = Visibility(self._access, auth_of(request))
        stream = EventStream(request, self._node.events, last_id, self._limits, self._clock, visibility)
        release = self._access.hold(auth_of(request), None, EVERYTHING, lambda error: stream.close())
        self._streams.add(stream)
        try:
            stream.start(follow)
            await stream.done
        finally:
            release()
            self._streams.discard(stream)
        return None

    def _last_id(self, request: Request, query: dict[str, str]) -> int:
        """Return the ID of the event after which the stream starts."""
        first = parsing.number(query, "from", 0, INT64_MAX)
        if first == 0:
            return max(self._node.events.oldest_id - 1, 0)
        if first is not None:
            return first - 1
        last = last_event_id(request)
        return self._node.events.newest_id if last is None else last
