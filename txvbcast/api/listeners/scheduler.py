"""Limit the time that one reactor turn spends on clients, so that they cannot delay heartbeats and replication.

A reactor reads from every ready socket before it runs a timer, and a thousand TLS handshakes take seconds. Here, client
sockets are read only until the turn's time slice is used up. The others are queued, and their data stays in the kernel.
New connections have queues of their own, so that a burst of them does not hold up established clients.

The three client-facing ports share the time slices. The local socket for ``vbcast`` commands is not limited. Watch
events, lease renewals, lease expiries and drains are also spread over reactor turns, by their own modules.
"""

import enum
import socket
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final, override

from twisted.internet import tcp
from twisted.internet.error import ConnectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.api.listeners.waiting_input import LookaheadConnection
from txvbcast.runtime.clock import Clock, EndOfTurnQueue, Timer

log = Logger()

#: By :class:`Stage`, the time per reactor turn for sockets that have just become readable, and again for the queue.
#: Established clients get more, because the requests of one turn share a flight.
SLICES_S: Final = (0.005, 0.005, 0.025)
#: The number of connections that a port accepts per reactor turn.
ACCEPTS_MAX: Final = 16
#: The idle time before a connection's first TCP keepalive probe, and the time between probes, as in etcd. The kernel's
#: default of two hours is too long to keep a quiet watch alive in a NAT, or to free the slot of a dead client.
KEEPALIVE_S: Final = 30


class Stage(enum.IntEnum):
    """The progress of a connection, by its number of reads. A TLS handshake normally takes the first two."""

    NEW = 0
    GREETING = 1
    ESTABLISHED = 2


class ClientScheduler:
    """The queues of client work that all ports of a node share. The ports' connection limits also limit the queues.

    :param seconds: a monotonic clock.
    :param turn: the node's queue, whose timer most requests need anyway.
    """

    def __init__(
        self, clock: Clock, seconds: Callable[[], float] = time.monotonic, turn: EndOfTurnQueue | None = None
    ) -> None:
        self._clock = clock
        self._turn = turn or EndOfTurnQueue(clock)
        self.seconds = seconds
        self._queues: list[dict[Callable[[], None], None]] = [{} for _ in Stage]
        self._timer: Timer | None = None
        self._began_s: float | None = None  # when this turn first served a client

    def may_run(self, stage: Stage) -> bool:
        """Return whether work may run now. If not, pass it to :meth:`add`."""
        if self._queues[stage] or self._is_held(stage):
            return False
        if self._began_s is not None:
            return self.seconds() < self._began_s + SLICES_S[stage]
        self._turn.at_end(self._end_slice)
        self._began_s = self.seconds()
        return True

    def _end_slice(self) -> None:
        self._began_s = None

    def add(self, stage: Stage, call: Callable[[], None]) -> None:
        """Queue ``call`` after the other work of its stage."""
        self._arm()
        self._queues[stage][call] = None

    def discard(self, stage: Stage, call: Callable[[], None]) -> None:
        """Remove ``call`` if it is queued."""
        self._queues[stage].pop(call, None)

    def callLater(self, delay_s: float, call: Callable[..., object], /, *args: object) -> Timer:
        """Set a timer whose call is paced too, because the timeouts of a burst expire together.

        It waits behind the new connections, so it does not punish one whose data the node has not read yet.
        """
        return _PacedTimer(self, self._clock, delay_s, partial(call, *args))

    def _arm(self) -> None:
        if self._timer is None:
            self._timer = self._clock.callLater(0, self._serve)

    def _serve(self) -> None:
        self._timer = None
        for stage in reversed(Stage):
            if not self._is_held(stage):
                self._serve_slice(stage)

    def _is_held(self, stage: Stage) -> bool:
        """Return whether ``stage`` waits for the handshakes that have begun, which would otherwise time out."""
        return stage is Stage.NEW and bool(self._queues[Stage.GREETING])

    def _serve_slice(self, stage: Stage) -> None:
        queue, until_s = self._queues[stage], self.seconds() + SLICES_S[stage]
        while queue:
            call = next(iter(queue))
            del queue[call]
            with log.failuresHandled("unexpected error while serving a client"):
                call()
            if self.seconds() >= until_s:
                self._arm()
                return


class _PacedTimer:
    """A timer that can still be cancelled while its call is queued."""

    def __init__(self, scheduler: ClientScheduler, clock: Clock, delay_s: float, call: Callable[[], object]) -> None:
        self._call: Callable[[], object] | None = call
        self._timer = clock.callLater(delay_s, scheduler.add, Stage.NEW, self._run)

    def active(self) -> bool:
        return self._call is not None

    def cancel(self) -> None:
        self._call = None
        if self._timer.active():
            self._timer.cancel()

    def _run(self) -> None:
        call, self._call = self._call, None
        if call is not None:
            call()


class _ScheduledConnection(LookaheadConnection):
    """A client's TCP connection, which reads when the scheduler lets it."""

    server: Any
    _stage = Stage.NEW

    @override
    def doRead(self) -> Any:
        if not self.is_reading:  # paused since the reactor polled
            return None
        if self.server.scheduler.may_run(self._stage):
            return self._read_now()
        self.server.scheduler.add(self._stage, self._read_queued)
        super().stopReading()  # type: ignore[no-untyped-call]
        return None

    @override
    def startReading(self) -> None:
        self.is_reading = True
        super().startReading()  # type: ignore[no-untyped-call]

    @override
    def stopReading(self) -> None:
        """Stop reading, and leave the queue. Twisted calls this when a connection is paused, closed or lost."""
        self.is_reading = False
        self.server.scheduler.discard(self._stage, self._read_queued)
        super().stopReading()  # type: ignore[no-untyped-call]

    def _read_now(self) -> Exception | None:
        if self._stage is not Stage.ESTABLISHED:
            self._stage = Stage(self._stage + 1)
        end: Exception | None = super().doRead()
        return end

    def _read_queued(self) -> None:
        """Read, and handle the end of the connection or an exception as the reactor would."""
        self.startReading()
        try:
            end = self._read_now()
        except BaseException:
            self.connectionLost(Failure())
            raise
        if end is not None:
            self.stopReading()
            (self.readConnectionLost if isinstance(end, ConnectionDone) else self.connectionLost)(Failure(end))


class ScheduledPort(tcp.Port):
    """A listening TCP port whose accepts and reads are paced by ``scheduler``.

    It accepts no faster than handshakes begin, so that a burst waits in the listen backlog, where no timeout of the
    node runs and nothing is evicted.

    :param ipv6_only: whether an IPv6 socket leaves IPv4 connections to another socket.
    """

    transport = _ScheduledConnection

    def __init__(
        self,
        scheduler: ClientScheduler,
        port: int,
        factory: Any,
        backlog: int,
        interface: str,
        reactor: Any,
        ipv6_only: bool = False,
    ) -> None:
        super().__init__(port, factory, backlog, interface, reactor)
        self.scheduler = scheduler
        self._ipv6_only = ipv6_only

    @override
    def createInternetSocket(self) -> socket.socket:
        """Create the listening socket, with TCP keepalive options that accepted connections inherit."""
        listener: socket.socket = super().createInternetSocket()  # type: ignore[no-untyped-call]
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        if self._ipv6_only and listener.family == socket.AF_INET6:
            listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        for name in ("TCP_KEEPIDLE", "TCP_KEEPINTVL"):
            if hasattr(socket, name):  # not on every platform
                listener.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), KEEPALIVE_S)
        return listener

    @override
    def doRead(self) -> None:
        if self.scheduler.may_run(Stage.NEW):
            self._accept()
        else:
            self.scheduler.add(Stage.NEW, self._accept)

    def _accept(self) -> None:
        if self.connected and not self.disconnecting:
            self.numberAccepts = ACCEPTS_MAX  # Twisted raises it without limit while connections are waiting
            super().doRead()  # type: ignore[no-untyped-call]
