"""One HTTP connection, and the places that connections have.

A connection without a complete request is the one to go when another comes; whoever waits for an answer stays.
"""

from __future__ import annotations

from typing import Any, Final, Protocol

from twisted.internet.protocol import connectionDone
from twisted.logger import Logger, LogPublisher
from twisted.python.failure import Failure
from twisted.web.http import HTTPChannel

from txvbcast.api.listeners.receive_budget import ReceiveBudget
from txvbcast.security.access import OPEN, AuthContext

#: How long a connection may be idle, and a request may take to come from its first byte on.
REQUEST_S: Final = 60.0

#: Connections beyond those whose requests programs wait for: operators always find a place.
BESIDE_MAX: Final = 64


class ApiChannel(HTTPChannel):
    """Twisted's, with a time limit for a whole request instead of one for each piece of it.

    :ivar site: set by Twisted: the :class:`~txvbcast.api.http.site.ApiSite`, which has ``places`` and ``room``.
    :ivar auth: who is at the other end.
    """

    site: Any
    auth: AuthContext = OPEN
    transport: Any
    _begun = False
    _log = Logger(observer=LogPublisher())  # tells nobody: idle connections end all the time

    def connectionMade(self) -> None:
        """Twisted's: the connection stands."""
        super().connectionMade()  # type: ignore[no-untyped-call]
        self.site.places.opened(self)

    def meet(self, auth: AuthContext) -> None:
        """The port's word who it is that begins to speak."""
        self.auth = auth

    def make_room(self, body_bytes: int) -> None:
        """A request with a body of that size comes: read on as soon as there is room for it."""
        room: ReceiveBudget = self.site.room
        if not room.enter(self, body_bytes):
            self.transport.pauseProducing()

    def on_budget_available(self) -> None:
        """The site's word that there is room for the body."""
        self.transport.resumeProducing()

    def on_stalled(self) -> None:
        """The site's word that others wait for the room of a body that does not come."""
        self.site.room.leave(self)
        self.timeoutConnection()

    def resetTimeout(self) -> None:
        """Called with each piece that comes: the first one of a request sets the time for all of it."""
        self.site.room.heard(self)
        if not self._begun:
            self._begun = True
            self.site.places.heard(self)
            super().resetTimeout()  # type: ignore[no-untyped-call]

    def allContentReceived(self) -> None:
        """A request is complete."""
        self.site.room.leave(self)
        self.site.places.asked(self)
        super().allContentReceived()  # type: ignore[no-untyped-call]

    def requestDone(self, request: Any) -> None:
        """It is answered."""
        self._begun = False
        self.site.places.answered(self)
        if self.site.places.is_over:
            self.persistent = False
        super().requestDone(request)  # type: ignore[no-untyped-call]

    def timeoutConnection(self) -> None:
        """The connection was idle for too long, or the request did not come to its end."""
        if self._begun:
            self.transport.write(b"HTTP/1.1 408 Request Timeout\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
        super().timeoutConnection()  # type: ignore[no-untyped-call]

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Twisted's: the connection is gone."""
        self.site.room.leave(self)
        self.site.places.gone(self)
        super().connectionLost(reason)  # type: ignore[no-untyped-call]


class LimitedConnection(Protocol):
    """One that has a place."""

    def timeoutConnection(self) -> None:
        """It is without a complete request, and has to go: another one needs the place."""


class ConnectionLimiter:
    """Who is connected.

    :param requests_max: that programs may wait for at once.
    """

    def __init__(self, requests_max: int) -> None:
        self._requests_max = requests_max
        self._idle: dict[LimitedConnection, None] = {}  # without a complete request; the one heard least recently first
        self._waiting: set[LimitedConnection] = set()
        self.is_over = False  #: whether connections are to end: nobody is served any more

    @property
    def connected(self) -> int:
        """How many connections there are."""
        return len(self._idle) + len(self._waiting)

    @property
    def are_taken(self) -> bool:
        """Whether more requests wait for answers than programs may have."""
        return len(self._waiting) > self._requests_max

    def opened(self, channel: LimitedConnection) -> None:
        """A connection stands; if there are too many now, the one that was idle for longest ends."""
        self._idle[channel] = None
        if self.is_over:
            channel.timeoutConnection()
        elif self.connected > self._requests_max + BESIDE_MAX:
            longest = next(iter(self._idle))
            del self._idle[longest]
            longest.timeoutConnection()

    def heard(self, channel: LimitedConnection) -> None:
        """A request begins to come in."""
        if channel in self._idle:
            del self._idle[channel]
            self._idle[channel] = None

    def asked(self, channel: LimitedConnection) -> None:
        """A request waits for its answer."""
        self._idle.pop(channel, None)
        self._waiting.add(channel)

    def answered(self, channel: LimitedConnection) -> None:
        """It has it."""
        self._waiting.discard(channel)
        self._idle[channel] = None

    def gone(self, channel: LimitedConnection) -> None:
        """The connection is no more."""
        self._idle.pop(channel, None)
        self._waiting.discard(channel)

    def close(self) -> None:
        """End who is idle, and who comes; :attr:`is_over` tells it to who waits for an answer."""
        self.is_over = True
        for channel in tuple(self._idle):
            channel.timeoutConnection()
