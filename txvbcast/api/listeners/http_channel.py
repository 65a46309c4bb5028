"""HTTP/1.1 connections and the limit on their number.

At the limit, a new connection evicts one that is idle or still sending its request. Connections that are waiting for a
response are kept.
"""

from collections.abc import Callable
from typing import Any, Final, Protocol, override

from twisted.internet.protocol import connectionDone
from twisted.logger import Logger, LogPublisher
from twisted.python.failure import Failure
from twisted.web.http import HTTPChannel

from txvbcast.api.listeners.receive_budget import ReceiveBudget
from txvbcast.security.access import OPEN, AuthContext

#: How long a connection may be idle, and how long a request may take to arrive from its first byte.
REQUEST_S: Final = 60.0

#: Extra connections allowed beyond the limit on outstanding client requests, so that operators can always connect.
BESIDE_MAX: Final = 64

#: How long input is discarded after oversized headers. Closing with unread input would reset the connection, and the
#: client would lose the response.
LINGER_S: Final = 2.0


class ApiChannel(HTTPChannel):
    """An HTTP channel whose timeout covers a whole request, instead of restarting with each chunk.

    :ivar site: the :class:`~txvbcast.api.http.site.ApiSite` with the connection limiter and receive budget; set by
        Twisted.
    :ivar auth: the caller's identity, as established by the connection.
    """

    site: Any
    auth: AuthContext = OPEN
    transport: Any
    _begun = False
    _is_refused = False
    _header_bytes = _header_lines = 0  # of the current request, including its request line
    _log = Logger(observer=LogPublisher())  # discard Twisted's messages: idle timeouts are routine

    @override
    def connectionMade(self) -> None:
        super().connectionMade()  # type: ignore[no-untyped-call]
        self.site.limiter.opened(self)

    @override
    def dataReceived(self, data: bytes) -> None:
        """Parse incoming data, unless the request has been refused."""
        if not self._is_refused:
            super().dataReceived(data)  # type: ignore[no-untyped-call]

    @override
    def lineReceived(self, line: bytes) -> None:
        """Parse a request line or a header. Twisted would report its limits as a plain 400."""
        self._header_bytes += len(line)
        self._header_lines += bool(line)
        if self._header_bytes > self.totalHeadersSize or self._header_lines > self.maxHeaders + 1:
            self.lineLengthExceeded(line)
        else:
            super().lineReceived(line)  # type: ignore[no-untyped-call]

    @override
    def lineLengthExceeded(self, line: bytes) -> None:
        """Refuse a request whose request line or headers are too long, and close the connection soon."""
        status = b"431 Request Header Fields Too Large" if self.requests else b"414 URI Too Long"
        body = b"the request line and headers exceed %d bytes or %d fields\n" % (self.totalHeadersSize, self.maxHeaders)
        self.transport.write(
            b"HTTP/1.1 %b\r\nConnection: close\r\nContent-Type: text/plain\r\n"
            b"Content-Length: %d\r\n\r\n%b" % (status, len(body), body)
        )
        self._is_refused, self._begun = True, False
        self.clearLineBuffer()  # type: ignore[no-untyped-call]
        self.setTimeout(LINGER_S)  # type: ignore[no-untyped-call]

    @override
    def headerReceived(self, line: bytes) -> bool:
        """Store a header, and return whether it is valid."""
        try:
            return bool(super().headerReceived(line))  # type: ignore[no-untyped-call]
        except ValueError:  # int() rejects a Content-Length with thousands of digits
            self._respondToBadRequestAndDisconnect()  # type: ignore[no-untyped-call]
            return False

    def set_auth(self, auth: AuthContext) -> None:
        """Record the caller's identity, which the listener has determined before the first request."""
        self.auth = auth

    def reserve_budget(self, body_bytes: int) -> None:
        """Reserve memory for a request body from the port's receive budget, and pause reading until it is available."""
        budget: ReceiveBudget = self.site.budget
        if not budget.enter(self, body_bytes):
            self.transport.pauseProducing()

    def on_budget_available(self) -> None:
        """Resume reading, now that memory is reserved for the request body."""
        self.transport.resumeProducing()

    def on_stalled(self) -> None:
        """Time out the request, because its body has stalled while other requests are waiting for memory."""
        self.site.budget.leave(self)
        self.timeoutConnection()

    @override
    def resetTimeout(self) -> None:
        """Note incoming data.  Only the first chunk of a request restarts the timeout."""
        self.site.budget.mark_active(self)
        if not self._begun:
            self._begun = True
            self.site.limiter.mark_active(self)
            super().resetTimeout()  # type: ignore[no-untyped-call]

    @override
    def allContentReceived(self) -> None:
        """Release the memory reserved for the request body, and mark the connection as waiting for a response."""
        self.site.budget.leave(self)
        self.site.limiter.mark_busy(self)
        self._header_bytes = self._header_lines = 0
        super().allContentReceived()  # type: ignore[no-untyped-call]

    @override
    def requestDone(self, request: Any) -> None:
        """Mark the connection as idle after a response, or close it if the site has stopped."""
        self._begun = False
        self.site.limiter.mark_idle(self)
        if self.site.limiter.is_closed:
            self.persistent = False
        super().requestDone(request)  # type: ignore[no-untyped-call]

    @override
    def timeoutConnection(self) -> None:
        """Close the connection, with a 408 response if a request was partially received."""
        if self._begun:
            self.transport.write(b"HTTP/1.1 408 Request Timeout\r\nConnection: close\r\nContent-Length: 0\r\n\r\n")
        super().timeoutConnection()  # type: ignore[no-untyped-call]

    @override
    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.site.budget.leave(self)
        self.site.limiter.gone(self)
        super().connectionLost(reason)  # type: ignore[no-untyped-call]


class LimitedConnection(Protocol):
    """A connection that counts towards a :class:`ConnectionLimiter`."""

    def timeoutConnection(self) -> None:
        """Close this connection, which is idle or still sending its request, to free its slot for another client."""


class ConnectionLimiter:
    """Limits the number of connections to a port by evicting the one that has been idle longest.

    :param requests_max: the maximum number of outstanding client requests.
    :param on_evict: called whenever a connection is closed to free its slot.
    """

    def __init__(self, requests_max: int, on_evict: Callable[[], None] = lambda: None) -> None:
        self._on_evict = on_evict
        self._requests_max = requests_max
        self._idle: dict[LimitedConnection, None] = {}  # no complete request; least recently active first
        self._waiting: set[LimitedConnection] = set()
        self._beyond: set[LimitedConnection] = set()  # those waiting connections that use the reserve
        self.is_closed = False  #: whether the port has stopped, so that all connections must close

    @property
    def connected(self) -> int:
        """The number of open connections."""
        return len(self._idle) + len(self._waiting)

    @property
    def is_overloaded(self) -> bool:
        """Whether the outstanding requests exceed the limit for clients."""
        return len(self._waiting) > self._requests_max

    @property
    def beyond_limit(self) -> int:
        """The number of busy connections that use the reserve of :data:`BESIDE_MAX`."""
        return len(self._beyond)

    def is_within_limit(self, channel: LimitedConnection) -> bool:
        """Return whether a busy connection has a regular slot. One in the reserve takes a slot that has become free."""
        if channel in self._beyond and len(self._waiting) - len(self._beyond) >= self._requests_max:
            return False
        self._beyond.discard(channel)
        return True

    def opened(self, channel: LimitedConnection) -> None:
        """Register a new connection.  If there are now too many, close the one that has been idle longest."""
        self._idle[channel] = None
        if self.is_closed:
            channel.timeoutConnection()
        elif self.connected > self._requests_max + BESIDE_MAX:
            longest = next(iter(self._idle))
            del self._idle[longest]
            self._on_evict()
            longest.timeoutConnection()

    def mark_active(self, channel: LimitedConnection) -> None:
        """Mark a connection as recently active, because a request has begun to arrive."""
        if channel in self._idle:
            del self._idle[channel]
            self._idle[channel] = None

    def mark_busy(self, channel: LimitedConnection) -> None:
        """Mark a connection as waiting for a response, which protects it from eviction."""
        self._idle.pop(channel, None)
        self._waiting.add(channel)
        if len(self._waiting) - len(self._beyond) > self._requests_max:
            self._beyond.add(channel)

    def mark_idle(self, channel: LimitedConnection) -> None:
        """Mark a connection as idle, because its response has been sent."""
        self._waiting.discard(channel)
        self._beyond.discard(channel)
        self._idle[channel] = None

    def gone(self, channel: LimitedConnection) -> None:
        """Remove a closed connection."""
        self._idle.pop(channel, None)
        self._waiting.discard(channel)
        self._beyond.discard(channel)

    def close(self) -> None:
        """Close idle connections and reject new ones. Busy connections close after their response is sent."""
        self.is_closed = True
        for channel in tuple(self._idle):
            channel.timeoutConnection()
