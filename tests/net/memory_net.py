"""TCP and UDP in memory. Nothing arrives until the test delivers it, so the test chooses the order of all events."""

from collections import Counter
from collections.abc import Callable
from operator import attrgetter
from types import SimpleNamespace
from typing import Any

from twisted.internet import error
from twisted.internet.address import IPv4Address
from twisted.internet.task import Clock
from twisted.python.failure import Failure

#: A transport pauses its producer above this many undelivered bytes.
BUFFER_BYTES = 4000
#: TLS may write an alert of up to this size while the producer is paused.
_ALERT_BYTES = 64


class MemoryNet:
    """The network between the hosts.

    :ivar hosts: the running process at each IP address.
    :ivar isolated: the addresses that no dial reaches or leaves.
    :ivar reached: counts the situations that have occurred.
    """

    def __init__(self) -> None:
        self.clock = Clock()
        self.hosts: dict[str, Host] = {}
        self.isolated: set[str] = set()
        self.dials: list[Dial] = []
        self.ends: list[End] = []
        self.reached: Counter[str] = Counter()

    def pending(self) -> list[Dial | End]:
        """Return the dials and transports that have something to deliver."""
        self.ends = [end for end in self.ends if end.connected or end.other.connected]
        return [each for each in (*self.dials, *self.ends) if each.is_ready]

    def run(self, seconds: float, check: Callable[[], None]) -> None:
        """Let time pass, deliver everything at once, and call ``check`` whenever the network is idle."""
        until_s = self.clock.seconds() + seconds
        for _ in range(20_000):
            self.clock.advance(0)
            if pending := self.pending():
                for each in filter(attrgetter("is_ready"), pending):
                    each.deliver(1.0)
                continue
            check()
            if self.clock.seconds() >= until_s:
                return
            next_s = min([until_s, *(call.getTime() for call in self.clock.calls[:1])])
            self.clock.advance(next_s - self.clock.seconds() + 1e-9)
        raise AssertionError("the network never becomes idle")


class Host:
    """The reactor of one process.

    :ivar dialled: the number of its dials to each address.
    :ivar refused_by: the addresses that have refused one.
    """

    def __init__(self, net: MemoryNet, ip: str) -> None:
        self.net, self.ip, self.seconds = net, ip, net.clock.seconds
        self.listening: dict[str, Any] = {}
        self.dialled: Counter[str] = Counter()
        self.refused_by: set[str] = set()
        self._timers: list[Any] = []
        net.hosts[ip] = self

    def callLater(self, delay_s: float, call: Any, *arguments: Any) -> Any:
        self._timers = [*self.timers(), self.net.clock.callLater(delay_s, call, *arguments)]
        return self._timers[-1]

    def connectTCP(self, host: str, port: int, factory: Any, timeout: float, bindAddress: object = None) -> Dial:
        self.dialled[host] += 1
        return Dial(self, host, factory, timeout)

    def listenTCP(self, port: int, factory: Any, interface: str) -> Any:
        self.listening["tcp"] = factory
        factory.doStart()
        return SimpleNamespace(stopListening=lambda: self.listening.pop("tcp"))

    def listenUDP(self, port: int, protocol: Any, interface: str, maxPacketSize: int) -> None:
        self.listening["udp"] = protocol
        protocol.makeConnection(SimpleNamespace(write=self._send_to, stopListening=lambda: self.listening.pop("udp")))

    def _send_to(self, data: bytes, address: tuple[str, int]) -> None:
        if protocol := self.net.hosts[address[0]].listening.get("udp"):
            protocol.datagramReceived(data, (self.ip, 1))

    def timers(self) -> list[Any]:
        return [timer for timer in self._timers if timer.active()]

    def ends(self) -> list[End]:
        return [end for end in self.net.ends if end.host is self and end.connected]

    def crash(self, is_silent: bool, stop: Callable[[], object]) -> None:
        """End the process. If ``is_silent``, its machine has died, and the peers learn of that only when they write.

        :param stop: ends the process's coroutines. Nothing that it writes is delivered.
        """
        ends = self.ends()
        for end in ends:
            end.connected, end.last = False, None if is_silent else error.ConnectionLost()
        stop()
        for end in ends:
            if end.protocol is not None:
                end.protocol.connectionLost(Failure(error.ConnectionLost()))
        for timer in self.timers():
            timer.cancel()


class Dial:
    """A connection attempt."""

    def __init__(self, host: Host, to: str, factory: Any, timeout_s: float) -> None:
        self.host, self.to, self._factory = host, to, factory
        self._end: End | None = None
        self.is_ready = not {host.ip, to} & host.net.isolated
        self._timer = host.callLater(timeout_s, self._fail, error.TimeoutError())
        host.net.dials.append(self)
        factory.doStart()
        factory.startedConnecting(self)

    def deliver(self, fraction: float) -> None:
        """Accept or refuse the connection. The dialler learns that it was accepted only at the next call."""
        target = self.host.net.hosts[self.to]
        if "tcp" not in target.listening:
            self.host.refused_by.add(self.to)
            self._fail(error.ConnectionRefusedError())
        elif self._end is None:
            self._end, accepted = End(self.host), End(target)
            self._end.other, accepted.other = accepted, self._end
            self._end.on_lost = self._factory.doStop
            accepted.attach(target.listening["tcp"])
        else:
            self._finish()
            self._end.attach(self._factory)

    def getDestination(self) -> IPv4Address:
        return IPv4Address("TCP", self.to, 1)

    def stopConnecting(self) -> None:
        self._fail(error.UserError())

    def _fail(self, reason: Exception) -> None:
        self._finish()
        if self._end is not None:
            self._end.connected, self._end.last = False, error.ConnectionLost()
        self._factory.clientConnectionFailed(self, Failure(reason))
        self._factory.doStop()

    def _finish(self) -> None:
        self.is_ready = False
        self.host.net.dials.remove(self)
        if self._timer.active():
            self._timer.cancel()


class End:
    """The transport at one end of a connection.

    :ivar unsent: the written bytes that the other end has not received.
    :ivar last: the reason with which the other end loses the connection after those bytes, once there is one.
    :ivar is_stalled: whether nothing is delivered to the other end.
    """

    other: End

    def __init__(self, host: Host) -> None:
        self.host = host
        self.protocol: Any = None
        self.on_lost: Callable[[], None] = lambda: None
        self.unsent = bytearray()
        self.last: Exception | None = None
        self.connected, self.disconnecting, self.is_stalled = True, False, False
        self._producer: Any = None
        self._is_paused = False
        host.net.ends.append(self)

    def attach(self, factory: Any) -> None:
        self.protocol = factory.buildProtocol(self.getPeer())
        self.protocol.makeConnection(self)

    @property
    def is_ready(self) -> bool:
        if self.is_stalled or not self.other.connected:
            return not self.is_stalled and self.connected and bool(self.unsent) and self.other.last is None
        return bool(self.unsent or self.last) and self.other.protocol is not None

    def deliver(self, fraction: float) -> None:
        """Deliver a fraction of the written bytes, or else the end of the connection."""
        if not self.other.connected:
            self.other.last = error.ConnectionLost()
        elif self.unsent:
            count = max(1, int(len(self.unsent) * fraction))
            data, self.unsent = bytes(self.unsent[:count]), self.unsent[count:]
            if not self.other.disconnecting:
                self.other.protocol.dataReceived(data)
            if self._is_paused and not self.unsent and self.connected and not self.disconnecting:
                self._is_paused = False
                self.host.net.reached["buffer drained"] += 1
                self._producer.resumeProducing()
        else:
            self.other.lose(self.last)

    def lose(self, reason: Any) -> None:
        if self.connected:
            self.connected, self.last = False, self.last or reason
            if self._producer is not None:
                self._producer.stopProducing()
            self.protocol.connectionLost(Failure(reason))
            self.on_lost()

    # --- ITCPTransport and IConsumer ---

    def write(self, data: bytes) -> None:
        if not self.connected or self.last:
            return
        assert not self._is_paused or len(data) <= _ALERT_BYTES, "a paused producer has written"
        self.unsent += data
        if self._producer is not None and len(self.unsent) > BUFFER_BYTES:
            self._is_paused = True
            self._producer.pauseProducing()

    def registerProducer(self, producer: Any, streaming: bool) -> None:
        assert self._producer is None
        self._producer = producer

    def unregisterProducer(self) -> None:
        self._producer, self._is_paused = None, False

    def loseWriteConnection(self) -> None:
        if self.connected:
            self.last = self.last or error.ConnectionDone()

    def loseConnection(self) -> None:
        self.loseWriteConnection()
        self._disconnect(error.ConnectionDone())

    def abortConnection(self) -> None:
        del self.unsent[BUFFER_BYTES:]  # the rest may be on its way already
        self.last = error.ConnectionLost()
        self._disconnect(error.ConnectionAborted())

    def _disconnect(self, reason: Exception) -> None:
        if self.connected:
            self.disconnecting = True
            self.host.callLater(0, self.lose, reason)

    def getPeer(self) -> IPv4Address:
        return IPv4Address("TCP", self.other.host.ip, 1)

    def setTcpNoDelay(self, enabled: bool) -> None:
        pass

    setTcpKeepAlive = setTcpNoDelay
