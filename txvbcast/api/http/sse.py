"""What all streams of server-sent events share: they write as fast as the client reads, and show that they live."""

from __future__ import annotations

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

KIND = b"text/event-stream"


def gap(asked: int, oldest: int) -> bytes:
    """The lines that say: what has the numbers from ``asked`` to before ``oldest`` is not known any more.

    If ``asked`` is greater than ``oldest``, the client asked for a number beyond the newest one.
    """
    data = msgspec.json.encode({"kind": "gap", "asked": asked, "oldest": oldest})
    return b"event: gap\ndata: %s\n\n" % data


def last_event_id(request: Request) -> int | None:
    """The number after which a client goes on that was here before; None if it does not say.

    :raises Problem: it is no number.
    """
    header = request.getHeader("last-event-id")
    if header is None:
        return None
    if not re.fullmatch("[0-9]{1,19}", header):
        raise bad_field("Last-Event-ID", f"expected the number of an event, got {header[:40]!r}")
    return int(header)


@implementer(IPushProducer)
class ServerSentEvents(ABC):
    """Writes to one request, until the client goes or :meth:`close` ends it.

    Nothing is queued here: a client that reads slowly is given the rest when it is ready for more.

    :ivar done: fires when the stream was ended from this side.
    """

    def __init__(self, request: Request, keep_alive_s: float, clock: IReactorTime) -> None:
        self._request = request
        self._keep_alive_s = keep_alive_s
        self._follow = True
        self._paused = False
        self._unsubscribe: Callable[[], None] = lambda: None
        self._keep_alive = LoopingCall(self._show_life)
        self._keep_alive.clock = clock
        self.done: Deferred[None] = Deferred(lambda done: self._stop())

    def start(self, follow: bool) -> None:
        """Write what there is; with ``follow`` go on with what comes, else end there."""
        self._follow = follow
        self._request.setHeader(b"Content-Type", KIND)
        self._request.registerProducer(self, True)
        self._begin()
        self._pump()
        if follow and not self.done.called:
            self._unsubscribe = self._subscribe()
            self._keep_alive.start(self._keep_alive_s, now=False)

    def close(self) -> None:
        """End the stream from this side."""
        if not self.done.called:
            self._stop()
            self._request.unregisterProducer()
            self.done.callback(None)

    # --- IPushProducer ---

    def pauseProducing(self) -> None:
        """The client does not read fast enough."""
        self._paused = True

    def resumeProducing(self) -> None:
        """The client has read what was under way."""
        self._paused = False
        self._pump()

    def stopProducing(self) -> None:
        """The client is gone."""
        self._stop()

    # --- for each kind of stream ---

    @abstractmethod
    def _begin(self) -> None:
        """Write what comes first."""

    @abstractmethod
    def _pump(self) -> None:
        """Write until the client has enough or there is no more; close the stream then, unless it follows."""

    @abstractmethod
    def _subscribe(self) -> Callable[[], None]:
        """Hear when there is more, until the answer is called."""

    # --- inside ---

    def _may_write(self) -> bool:
        """Every write may turn this into no."""
        return not self._paused

    def _show_life(self) -> None:
        if self._may_write():
            self._request.write(b": still here\n\n")

    def _stop(self) -> None:
        self._unsubscribe()
        self._unsubscribe = lambda: None
        if self._keep_alive.running:
            self._keep_alive.stop()
