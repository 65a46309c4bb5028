"""Reconnect to a member, with exponential backoff, for as long as there is no link to it."""

from collections.abc import Callable, Sequence
from typing import Any, Final

from twisted.internet import tcp
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import HostnameEndpoint, TCP4ClientEndpoint, TCP6ClientEndpoint
from twisted.internet.interfaces import IDelayedCall, IProtocolFactory, IStreamClientEndpoint
from twisted.python.failure import Failure
from zope.interface import directlyProvides, providedBy

from txvbcast.config import Address
from txvbcast.net.connection_errors import cannot_connect
from txvbcast.net.resolver import is_ipv4, is_ipv6
from txvbcast.runtime.segments import limit_segments

#: The connect timeout, unless the heartbeat timeout is longer. It is short because the kernel backs off its own
#: retries, and a returning member should be linked within about a second.
CONNECT_TIMEOUT_S: Final = 1.0

#: How long one IP address of a host name is tried before the next is tried in parallel.
NEXT_ADDRESS_S: Final = 0.1

#: The initial and the maximum retry delay, measured from the start of the previous attempt.
RETRY_FIRST_S: Final = 0.05
RETRY_MAX_S: Final = 1.0

#: The fraction of the retry delay that is random.
RETRY_JITTER: Final = 0.3

_DOUBLINGS_MAX: Final = 16


def retry_delay_s(failures: int, chance: float) -> float:
    """Return the delay in seconds before the next connection attempt, using exponential backoff with jitter.

    :param failures: the number of consecutive failures, not counting the latest one.
    :param chance: a random number from 0 to 1, which shortens the delay by up to :data:`RETRY_JITTER`.
    """
    doubled_s = RETRY_FIRST_S * 2.0 ** min(failures, _DOUBLINGS_MAX)
    return min(RETRY_MAX_S, doubled_s) * (1.0 - RETRY_JITTER * chance)


class Dialler:
    """Dials one member until there is a link, and again whenever the link is lost.

    Twisted's ClientService resets its backoff as soon as a connection is established. This class resets it only after a
    link has been up for a while, so that rejected links also back off.

    :param reactor: provides IReactorTCP, IReactorTime and IReactorPluggableNameResolver.
    :param addresses: the member's possible addresses. Each attempt that gives no lasting link moves on to the next.
    :param factory: creates the protocol. Its owner must call :meth:`lost` when the connection closes.
    :param chance: returns random numbers from 0 to 1, for jitter.
    :param unreachable: called with the reason for each failed attempt.
    :param round_trip_s: see :func:`endpoint`.
    """

    def __init__(
        self,
        reactor: Any,
        addresses: Sequence[Address],
        factory: IProtocolFactory,
        chance: Callable[[], float],
        unreachable: Callable[[str], None],
        round_trip_s: float = 0.0,
    ) -> None:
        self._reactor = reactor
        self.addresses = addresses
        self._factory = factory
        self._chance = chance
        self._unreachable = unreachable
        self._round_trip_s = round_trip_s
        self._index = 0
        self._failures = 0
        self._began_s = 0.0
        self._stopped = False
        self._attempt: Deferred[Any] | None = None
        self._pause: IDelayedCall | None = None

    def start(self) -> None:
        """Dial now. A host name is resolved again for each attempt."""
        self._pause = None
        self._began_s = self._reactor.seconds()
        self._attempt = endpoint(self._reactor, self.addresses[self._index], self._round_trip_s).connect(self._factory)
        self._attempt.addCallbacks(self._connected, self._failed)

    def stop(self) -> None:
        """Stop dialling, and cancel any attempt in progress. An established connection stays open."""
        self._stopped = True
        if self._pause is not None and self._pause.active():
            self._pause.cancel()
            self._pause = None
        if self._attempt is not None:
            self._attempt.cancel()

    def retry(self) -> None:
        """Dial now in place of a pending attempt or delay, and reset the backoff. A connection is not affected."""
        self._failures = 0
        if not self._stopped and (self._attempt is not None or self._pause is not None):
            self.stop()
            self._stopped = False
            self.start()

    def lost(self, up_s: float) -> None:
        """Schedule a new attempt after a connection was lost.

        :param up_s: how long the link was up, or 0 if it never came up.
        """
        if self._stopped:
            return
        if up_s >= RETRY_MAX_S:
            self._failures = 0
            self._began_s = self._reactor.seconds()
        else:
            self._next_address()
        self._dial_later()

    def _connected(self, protocol: object) -> None:
        self._attempt = None

    def _failed(self, failure: Failure) -> None:
        self._attempt = None
        if self._stopped:
            return
        self._unreachable(cannot_connect(self.addresses[self._index], failure.value))
        self._next_address()
        self._dial_later()

    def _next_address(self) -> None:
        self._index = (self._index + 1) % len(self.addresses)

    def _dial_later(self) -> None:
        delay_s = retry_delay_s(self._failures, self._chance())
        self._failures += 1
        spent_s = self._reactor.seconds() - self._began_s
        self._pause = self._reactor.callLater(max(0.0, delay_s - spent_s), self.start)


class _SmallSegmentReactor:
    """A proxy for a reactor, which limits the segments of the connections that it opens."""

    def __init__(self, reactor: Any) -> None:
        self._reactor = reactor
        directlyProvides(self, providedBy(reactor))

    def __getattr__(self, name: str) -> Any:
        return getattr(self._reactor, name)

    def connectTCP(self, *args: Any, **kwargs: Any) -> Any:
        connector = self._reactor.connectTCP(*args, **kwargs)
        # Twisted connects in the next reactor turn. It has no socket if the process is out of file descriptors.
        if isinstance(connector, tcp.Connector) and (handle := getattr(connector.transport, "socket", None)):
            limit_segments(handle)
        return connector


def endpoint(reactor: Any, address: Address, round_trip_s: float = 0.0) -> IStreamClientEndpoint:
    """Return a client endpoint for a member's peer address. Its connections use small segments.

    :param round_trip_s: the longest round trip that the connect timeout must allow for.
    """
    reactor = _SmallSegmentReactor(reactor)
    timeout_s = max(CONNECT_TIMEOUT_S, round_trip_s)
    if is_ipv4(address.host):
        return TCP4ClientEndpoint(reactor, address.host, address.port, timeout=timeout_s)
    if is_ipv6(address.host):
        return TCP6ClientEndpoint(reactor, address.host, address.port, timeout=timeout_s)
    return HostnameEndpoint(reactor, address.host, address.port, timeout=timeout_s, attemptDelay=NEXT_ADDRESS_S)
