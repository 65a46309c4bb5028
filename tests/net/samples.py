"""Shared fixtures for the network tests: configurations, a recording receiver and a scripted peer."""

import itertools
import socket
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import attrs
from twisted.internet import reactor as _reactor
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import HostnameEndpoint
from twisted.internet.error import ConnectionDone
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import LoopingCall, deferLater
from twisted.internet.testing import MemoryReactorClock, StringTransport
from twisted.logger import formatEvent, globalLogPublisher
from twisted.python.failure import Failure
from twisted.trial import unittest

from txvbcast.config import Address, Config, ListenConfig, MemberConfig, ProtocolConfig
from txvbcast.core.base.inputs import Identity
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.net.link import Link
from txvbcast.net.link_admission import configured, own_hello
from txvbcast.net.link_manager import LinkManager
from txvbcast.net.network import Network
from txvbcast.wire.codec import FrameDecoder, encode_frame
from txvbcast.wire.messages import Hello, LogSummary, Message

reactor: Any = _reactor
EMPTY_LOG = LogSummary(0, (), (), (), False, False)
LOOPBACK = "127.0.0.1"
CLUSTER = "c0ffee"

Listed = tuple[MemberConfig, ...]
PAIR = tuple(MemberConfig(n, f"n{n}", Address(LOOPBACK, 1000 + n)) for n in (1, 2, 3))


def _claimed_ports() -> Iterator[int]:
    """Cycle through a range of ports that is reserved for this process."""
    base, claim = claim_base_port(9)
    with claim:
        yield from itertools.cycle(range(base + 1, base + 100))


_PORTS = _claimed_ports()


def free_port(host: str = LOOPBACK) -> int:
    """Return a port that is free for TCP and UDP, and reserved for this process."""
    return next(port for port in _PORTS if _is_free(host, port))


def _is_free(host: str, port: int) -> bool:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family) as tcp, socket.socket(family, socket.SOCK_DGRAM) as udp:
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # ignore connections in TIME_WAIT
        try:
            tcp.bind((host, port))
            udp.bind((host, port))
        except OSError:
            return False
        return True


def no_ipv6() -> str | None:
    """Return why ``::1`` is unavailable, or None if it is available."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError as error:
        return f"no ::1 on this machine: {error}"
    return None


def members(count: int, host: str = LOOPBACK) -> tuple[MemberConfig, ...]:
    """Return ``count`` members with free ports on ``host``."""
    return tuple(MemberConfig(n, f"n{n}", Address(host, free_port(host))) for n in range(1, count + 1))


def config(node_id: int, listed: Listed, listen: Address | None = None, **more: Any) -> Config:
    """Return a member's configuration. It listens at its own peer address unless ``listen`` is given."""
    own = next(member for member in listed if member.id == node_id)
    peer = listen or own.peer
    made = Config(
        cluster_id=CLUSTER,
        cluster_name="test",
        node_name=own.name,
        vms=(),
        listen=ListenConfig(peer=peer, client=Address(peer.host, 0), http=Address(peer.host, 0)),
        data_dir=Path("unused"),
        protocol=ProtocolConfig(node_id=node_id, members=listed),
        insecure=True,
    )
    return attrs.evolve(made, **more)


def identity(node_id: int, incarnation: int = 1, start: int = 0) -> Identity:
    """Return the identity of a new node's process."""
    return Identity(incarnation=incarnation, disk_id=f"disk{node_id}", start=start, log=EMPTY_LOG)


def hello(node_id: int, listed: Listed, incarnation: int = 1, start: int = 0, **more: Any) -> Hello:
    """Return a member's Hello."""
    made = config(node_id, listed, **more)
    return own_hello(made, identity(node_id, incarnation, start), configured(made))


class RecordingReceiver:
    """A receiver that records all network events.

    :ivar link_events: ``("up", peer, incarnation, disk_id)`` and ``("down", peer, reason)``, in order.
    :ivar got: the received ``(peer, message)`` pairs, in order.
    :ivar refused: the peers whose addresses refused connections, in order.
    :ivar superseded_by: the reason from each call of :meth:`superseded`.
    :ivar removed_by: the reason from each call of :meth:`removed`.
    :ivar identities: the latest identity of each peer.
    :ivar known: the disks' current reports.
    :ivar known_at_link: the reports that each new link was given.
    :ivar own: this node's identity.
    :ivar rejection_reasons: the reasons for rejecting peers, by their feature level.
    :ivar removal_notices: the removal notices, by node ID.
    :ivar former_disks: the reasons why replaced machines must wait, by disk ID.
    :ivar registered: the IDs of the registered disks.
    """

    def __init__(self, changed: Callable[[], None], own: Identity) -> None:
        self.link_events: list[tuple[Any, ...]] = []
        self.got: list[tuple[int, Message]] = []
        self.refused: list[int] = []
        self.superseded_by: list[str] = []
        self.removed_by: list[str] = []
        self.identities: dict[int, Identity] = {}
        self.known: dict[str, Any] = {}
        self.known_at_link: list[object] = []
        self.own = own
        self.rejection_reasons: dict[int, str] = {}
        self.removal_notices: dict[int, str] = {}
        self.former_disks: dict[str, str] = {}
        self.registered: set[str] = set()
        self.conflicts: dict[int, str] = {}
        self.diverged: list[tuple[int, str, str]] = []
        self._changed = changed

    def received(self, peer: int, message: Message) -> None:
        self.got.append((peer, message))
        self._changed()

    def known_disks(self) -> dict:
        return dict(self.known)

    def peer_up(self, peer: int, identity: Identity, vms: tuple[str, ...], known: object) -> None:
        self.link_events.append(("up", peer, identity.incarnation, identity.disk_id))
        self.identities[peer] = identity
        self.known_at_link.append(known)
        self._changed()

    def peer_down(self, peer: int, reason: str) -> None:
        self.link_events.append(("down", peer, reason))
        self._changed()

    def peer_refused(self, peer: int) -> None:
        self.refused.append(peer)
        self._changed()

    def conflict(self, peer: int, identity: Identity) -> str | None:
        return self.conflicts.get(peer)

    def peer_diverged(self, peer: int, identity: Identity, reason: str) -> None:
        self.diverged.append((peer, identity.disk_id, reason))
        self._changed()

    def removal_notice(self, peer: int) -> str | None:
        return self.removal_notices.get(peer)

    def identity(self) -> Identity:
        return self.own

    def rejection_reason(self, peer: int, identity: Identity) -> str | None:
        return self.rejection_reasons.get(identity.level)

    def former_disk_reason(self, peer: int, identity: Identity) -> str | None:
        return self.former_disks.get(identity.disk_id)

    def uses_registered_disk(self, peer: int, identity: Identity) -> bool:
        return identity.disk_id in self.registered

    def superseded(self, reason: str) -> None:
        self.superseded_by.append(reason)
        self._changed()

    def removed(self, reason: str) -> None:
        self.removed_by.append(reason)
        self._changed()

    def of(self, peer: int) -> list[tuple[Any, ...]]:
        """Return the link events of one peer."""
        return [note for note in self.link_events if note[1] == peer]

    def ups(self, peer: int) -> int:
        """Return how often the link to ``peer`` came up."""
        return sum(note[0] == "up" for note in self.of(peer))

    def downs(self, peer: int) -> list[str]:
        """Return the reason for each time that the link to ``peer`` went down."""
        return [note[2] for note in self.of(peer) if note[0] == "down"]


class ScriptedPeer(Protocol):
    """One side of a connection, scripted by the test.

    :ivar got: the received messages.
    :ivar lost: whether the connection is closed.
    """

    def __init__(self, changed: Callable[[], None]) -> None:
        self.got: list[Message] = []
        self.lost = False
        self.tcp: Any = None
        self._changed = changed
        self._decoder = FrameDecoder()

    def connectionMade(self) -> None:
        self.tcp = self.transport
        self.tcp.setTcpNoDelay(True)
        self._changed()

    def dataReceived(self, data: bytes) -> None:
        self.got.extend(self._decoder.feed(data))
        self._changed()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.lost = True
        self._changed()

    def send(self, *messages: Message) -> None:
        """Send messages in one write."""
        self.tcp.write(b"".join(encode_frame(message) for message in messages))


class _ScriptedPeerFactory(Factory):
    noisy = False

    def __init__(self, changed: Callable[[], None]) -> None:
        self.accepted: list[ScriptedPeer] = []
        self._changed = changed

    def buildProtocol(self, addr: object) -> ScriptedPeer:
        self.accepted.append(ScriptedPeer(self._changed))
        return self.accepted[-1]


#: How often the conditions that a test waits for are polled.
POLL_INTERVAL_S = 0.02


class NetCase(unittest.TestCase):
    """A base class for tests with real sockets that wait for conditions.

    :ivar ports: the ports on which the test listens in place of a node.
    :ivar logged: the text of the logged warnings and errors.
    """

    timeout = 30

    def setUp(self) -> None:
        self.ports: list[Any] = []
        self.logged: list[str] = []
        self._waiting: list[tuple[Callable[[], bool], Deferred[None]]] = []
        observer: Any = self._on_log
        globalLogPublisher.addObserver(observer)
        self.addCleanup(globalLogPublisher.removeObserver, observer)
        polling = LoopingCall(self.changed)  # for changes that trigger no callback
        polling.start(POLL_INTERVAL_S, now=False)
        self.addCleanup(polling.stop)

    def _on_log(self, event: Any) -> None:
        if event["log_level"].name in ("warn", "error", "critical"):
            self.logged.append(formatEvent(event))
        self.changed()

    def changed(self) -> None:
        """Wake the waiters whose conditions now hold, each in its own reactor turn."""
        for waiting in [waiting for waiting in self._waiting if waiting[0]()]:
            self._waiting.remove(waiting)
            reactor.callLater(0, waiting[1].callback, None)

    def until(self, condition: Callable[[], bool]) -> Deferred[None]:
        """Return a Deferred that fires when ``condition`` holds."""
        done: Deferred[None] = Deferred()
        self._waiting.append((condition, done))
        self.changed()
        return done

    def turn(self) -> Deferred[None]:
        """Return a Deferred that fires in the next reactor turn."""
        return deferLater(reactor, 0)

    def log_has(self, *parts: str) -> bool:
        """Return whether a single logged warning contains all ``parts``."""
        return any(all(part in line for part in parts) for line in self.logged)

    async def network(
        self, made: Config, incarnation: int = 1, start: int = 0, **more: Any
    ) -> tuple[Network, RecordingReceiver]:
        """Start a network that is stopped when the test ends. Return it and its recording receiver."""
        notes = RecordingReceiver(self.changed, identity(made.node_id, incarnation, start))
        network = Network(made, reactor, **more)
        network.receiver = notes
        self.addCleanup(network.stop)
        await network.start()
        return network, notes

    async def node(self, count: int = 2, **more: Any) -> tuple[Network, RecordingReceiver, Address, Listed]:
        """Start node 1 of ``count`` members. Return its network, its receiver, its address and the members."""
        listed = members(count)
        network, notes = await self.network(config(1, listed), **more)
        return network, notes, listed[0].peer, listed

    async def dial(self, address: Address) -> ScriptedPeer:
        """Open a scripted connection to a node."""
        connection = await HostnameEndpoint(reactor, address.host, address.port).connect(
            Factory.forProtocol(lambda: ScriptedPeer(self.changed))
        )
        assert isinstance(connection, ScriptedPeer)
        self.addCleanup(self.end, connection)
        return connection

    async def linked(self, address: Address, *messages: Message) -> ScriptedPeer:
        """Open a scripted connection, wait for the node's first message, and then send ``messages``."""
        connection = await self.dial(address)
        await self.until(lambda: bool(connection.got))
        connection.send(*messages)
        return connection

    def accept(self, address: Address) -> list[ScriptedPeer]:
        """Listen in place of a node, and return the growing list of accepted connections."""
        factory = _ScriptedPeerFactory(self.changed)
        self.ports.append(reactor.listenTCP(address.port, factory, interface=address.host))
        self.addCleanup(self.ports[-1].stopListening)
        self.addCleanup(lambda: [self.end(connection) for connection in factory.accepted])
        return factory.accepted

    def end(self, connection: ScriptedPeer) -> Deferred[None]:
        """Abort a connection, and return a Deferred that fires when it is closed."""
        connection.tcp.abortConnection()
        return self.until(lambda: connection.lost)


class FakeTransport(StringTransport):
    """A transport that records each write separately, and is full only if the test says so."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.writes: list[bytes] = []
        self.options: list[tuple[str, bool]] = []
        self.ended = False

    def write(self, data: bytes) -> None:
        self.writes.append(data)

    def setTcpNoDelay(self, enabled: bool) -> None:
        self.options.append(("nodelay", enabled))

    def setTcpKeepAlive(self, enabled: bool) -> None:
        self.options.append(("keepalive", enabled))

    def loseWriteConnection(self) -> None:
        self.ended = True


class MemoryCase(unittest.TestCase):
    """A base class for one node of three, with fake transports and a fake clock.

    :cvar own_id: the node's ID.
    :ivar linked: the (peer, host) arguments of the link manager's ``linked`` callback.
    """

    own_id = 1

    def setUp(self) -> None:
        self.clock: Any = MemoryReactorClock()
        self.notes = RecordingReceiver(lambda: None, identity(self.own_id))
        self.linked: list[tuple[int, str]] = []
        self.links = LinkManager(
            config(self.own_id, PAIR), self.clock, lambda *up: self.linked.append(up), link_bytes_max=3_000_000
        )
        self.links.listen(LOOPBACK, 1001)
        self.links.start(self.notes)

    def connect(self) -> tuple[Link, FakeTransport]:
        """Return a newly accepted connection and its transport."""
        accepted = self.clock.tcpServers[0][1].buildProtocol(None)
        transport = FakeTransport()
        accepted.makeConnection(transport)
        return accepted, transport

    def up(self, peer: int, start: int = 0) -> tuple[Link, FakeTransport]:
        """Return an established link and its transport, with the Hello cleared from the recorded writes."""
        accepted, transport = self.connect()
        accepted.dataReceived(encode_frame(hello(peer, PAIR, start=start)))
        transport.writes.clear()
        return accepted, transport

    def lose(self, lost: Link, error: Exception | None = None) -> None:
        """Simulate the loss of a link's connection."""
        lost.connectionLost(Failure(error or ConnectionDone()))
