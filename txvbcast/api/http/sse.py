"""The base class for server-sent event streams, with back-pressure and keep-alive messages."""

import re
from abc import ABC, abstractmethod
from collections.abc import Callable

import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IPushProducer, IReactorTime
from twisted.internet.task import LoopingCall
from twisted.web.server import Request
from zope.interface import implementer

from txvbcast.api.http.problems import bad_field

CONTENT_TYPE = b"text/event-stream"


def gap(asked: int, oldest: int) -> bytes:
    """Encode a gap event, which reports that the IDs from ``asked`` to ``oldest - 1`` are no longer available.

    If ``asked`` is greater than ``oldest``, the client asked for an ID beyond the newest one.
    """
    data = msgspec.json.encode({"kind": "gap", "asked": asked, "oldest": oldest})
    return b"event: gap\ndata: %s\n\n" % data


def last_event_id(request: Request) -> int | None:
    """Return the ``Last-Event-ID`` header of a reconnecting client, or None if it is absent.

    :raises Problem: if it is not a number.
    """
    header = request.getHeader("last-event-id")
    if header is None:
        return None
    if not re.fullmatch("[0-9]{1,19}", header):
        raise bad_field("Last-Event-ID", f"expected a numeric event ID, got {header[:40]!r}")
    return int(header)


@implementer(IPushProducer)
class ServerSentEvents(ABC):
    """A server-sent event stream that runs until the client disconnects or :meth:`close` is called.

    The stream buffers nothing.  A slow client receives the remaining events when it reads again.

    :ivar done: fires when the server has closed the stream.
    """

    def __init__(self, request: Request, keep_alive_s: float, clock: IReactorTime) -> None:
        self._request = request
        self._keep_alive_s = keep_alive_s
        self._follow = True
        self._paused = False
        self._unsubscribe: Callable[[], None] = lambda: None
        self._keep_alive = LoopingCall(self._send_keep_alive)
        self._keep_alive.clock = clock
        self.done: Deferred[None] = Deferred(lambda done: self._stop())

    def start(self, follow: bool) -> None:
        """Write the available events.  Then keep streaming new ones if ``follow`` is true, or close the stream."""
        self._follow = follow
        self._request.setHeader(b"Content-Type", CONTENT_TYPE)
        self._request.registerProducer(self, True)
        self._begin()
        self._pump()
        if follow and not self.done.called:
            self._unsubscribe = self._subscribe()
            self._keep_alive.start(self._keep_alive_s, now=False)

    def close(self) -> None:
        """Close the stream from the server's side."""
        if not self.done.called:
            self._stop()
            self._request.unregisterProducer()
            self.done.callback(None)

    # --- IPushProducer ---

    def pauseProducing(self) -> None:
        """Stop writing, because the client reads too slowly."""
        self._paused = True

    def resumeProducing(self) -> None:
        """Continue writing, because the transport's buffer has drained."""
        self._paused = False
        self._pump()

    def stopProducing(self) -> None:
        """Release the stream's resources, because the client has disconnected."""
        self._stop()

    # --- implemented by subclasses ---

    @abstractmethod
    def _begin(self) -> None:
        """Write the start of the stream."""

    @abstractmethod
    def _pump(self) -> None:
        """Write pending events until the transport is paused or none are left.

        If none are left and the client did not ask to follow new events, close the stream.
        """

    @abstractmethod
    def _subscribe(self) -> Callable[[], None]:
        """Subscribe to new events.  Return a function that unsubscribes."""

    # --- internals ---

    def _may_write(self) -> bool:
        """Return whether the transport accepts more data.

        Check again after each write, because any write can pause it.
        """
        return not self._paused

    def _send_keep_alive(self) -> None:
        if self._may_write():
            self._request.write(b": still here\n\n")

    def _stop(self) -> None:
        self._unsubscribe()
        self._unsubscribe = lambda: None
        if self._keep_alive.running:
            self._keep_alive.stop()
