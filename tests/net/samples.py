"""What the tests of the network share: configurations, a receiver that takes notes, a peer made by hand."""

from __future__ import annotations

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

from txvbcast.cli.local_cluster import claim_base_port
from txvbcast.config import Address, Config, ListenConfig, MemberConfig, ProtocolConfig
from txvbcast.core.inputs import Identity
from txvbcast.net.link import Link
from txvbcast.net.link_manager import LinkManager, configured, own_hello
from txvbcast.net.network import Network
from txvbcast.wire.codec import FrameDecoder, encode_frame
from txvbcast.wire.messages import Hello, Message

reactor: Any = _reactor
LOOPBACK = "127.0.0.1"
CLUSTER = "c0ffee"

Listed = tuple[MemberConfig, ...]
PAIR = tuple(MemberConfig(n, f"n{n}", Address(LOOPBACK, 1000 + n)) for n in (1, 2, 3))


def _claimed_ports() -> Iterator[int]:
    """Ports that no other process is given while this one runs, over and over again."""
    base, claim = claim_base_port(9)
    with claim:
        yield from itertools.cycle(range(base + 1, base + 100))


_PORTS = _claimed_ports()


def free_port(host: str = LOOPBACK) -> int:
    """A port that is free for TCP and UDP; no other process is given it while this one runs."""
    return next(port for port in _PORTS if _is_free(host, port))


def _is_free(host: str, port: int) -> bool:
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with socket.socket(family) as tcp, socket.socket(family, socket.SOCK_DGRAM) as udp:
        tcp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # connections that have ended are in nobody's way
        try:
            tcp.bind((host, port))
            udp.bind((host, port))
        except OSError:
            return False
        return True


def no_ipv6() -> str | None:
    """Why there is no ::1 here; None: there is."""
    try:
        with socket.socket(socket.AF_INET6) as probe:
            probe.bind(("::1", 0))
    except OSError as error:
        return f"no ::1 on this machine: {error}"
    return None


def members(count: int, host: str = LOOPBACK) -> tuple[MemberConfig, ...]:
    """So many members at free ports of ``host``."""
    return tuple(MemberConfig(n, f"n{n}", Address(host, free_port(host))) for n in range(1, count + 1))


def config(node_id: int, listed: Listed, listen: Address | None = None, **more: Any) -> Config:
    """A member's configuration; it listens at its line's address unless told otherwise."""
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
    )
    return attrs.evolve(made, **more)


def identity(node_id: int, incarnation: int = 1, start: int = 0) -> Identity:
    """Who the process of a fresh node is."""
    return Identity(incarnation=incarnation, disk_id=f"disk{node_id}", start=start)


def hello(node_id: int, listed: Listed, incarnation: int = 1, start: int = 0, **more: Any) -> Hello:
    """What a member says first."""
    made = config(node_id, listed, **more)
    return own_hello(made, identity(node_id, incarnation, start), configured(made))


class Notes:
    """A receiver that writes down what it hears.

    :ivar said: ``("up", peer, incarnation, disk_id)`` and ``("down", peer, reason)``, in order.
    :ivar got: ``(peer, message)``, in order.
    :ivar refused: the peers at whose address nobody listens, in order.
    :ivar superseded_by: why this process is to stop, each time that it is told.
    :ivar identities: what each peer said of itself last.
    :ivar own: what the node says of itself.
    :ivar objections: why there is to be no link, by the level of the peer's program.
    :ivar farewells: why the process of a node is to end, because that was removed.
    :ivar named: the disks that the log names.
    """

    def __init__(self, changed: Callable[[], None], own: Identity) -> None:
        self.said: list[tuple[Any, ...]] = []
        self.got: list[tuple[int, Message]] = []
        self.refused: list[int] = []
        self.superseded_by: list[str] = []
        self.identities: dict[int, Identity] = {}
        self.own = own
        self.objections: dict[int, str] = {}
        self.farewells: dict[int, str] = {}
        self.named: set[str] = set()
        self.conflicts: dict[int, str] = {}
        self.diverged: list[tuple[int, str, str]] = []
        self._changed = changed

    def received(self, peer: int, message: Message) -> None:
        self.got.append((peer, message))
        self._changed()

    def peer_up(self, peer: int, identity: Identity, vms: tuple[str, ...]) -> None:
        self.said.append(("up", peer, identity.incarnation, identity.disk_id))
        self.identities[peer] = identity
        self._changed()

    def peer_down(self, peer: int, reason: str) -> None:
        self.said.append(("down", peer, reason))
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
        return self.farewells.get(peer)

    def identity(self) -> Identity:
        return self.own

    def objection(self, peer: int, identity: Identity) -> str | None:
        return self.objections.get(identity.level)

    def speaks_for(self, peer: int, identity: Identity) -> bool:
        return identity.disk_id in self.named

    def superseded(self, reason: str) -> None:
        self.superseded_by.append(reason)
        self._changed()

    def of(self, peer: int) -> list[tuple[Any, ...]]:
        """What was said about one peer."""
        return [note for note in self.said if note[1] == peer]

    def ups(self, peer: int) -> int:
        """How often it came up."""
        return sum(note[0] == "up" for note in self.of(peer))

    def downs(self, peer: int) -> list[str]:
        """Why it went down, each time."""
        return [note[2] for note in self.of(peer) if note[0] == "down"]


class ByHand(Protocol):
    """One side of a connection, made by hand.

    :ivar got: the messages that came in.
    :ivar lost: whether the connection is gone.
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

    def say(self, *messages: Message) -> None:
        """Send messages in one write."""
        self.tcp.write(b"".join(encode_frame(message) for message in messages))


class _AcceptByHand(Factory):
    noisy = False

    def __init__(self, changed: Callable[[], None]) -> None:
        self.accepted: list[ByHand] = []
        self._changed = changed

    def buildProtocol(self, addr: object) -> ByHand:
        self.accepted.append(ByHand(self._changed))
        return self.accepted[-1]


#: How often the conditions are looked at that a test waits for.
POLL_INTERVAL_S = 0.02


class NetCase(unittest.TestCase):
    """A test that waits on conditions.

    :ivar ports: where it listens in the place of nodes.
    :ivar logged: the text of what was logged as a warning or worse.
    """

    timeout = 30

    def setUp(self) -> None:
        self.ports: list[Any] = []
        self.logged: list[str] = []
        self._waiting: list[tuple[Callable[[], bool], Deferred[None]]] = []
        observer: Any = self._on_log
        globalLogPublisher.addObserver(observer)
        self.addCleanup(globalLogPublisher.removeObserver, observer)
        looking = LoopingCall(self.changed)  # at what changes without a word
        looking.start(POLL_INTERVAL_S, now=False)
        self.addCleanup(looking.stop)

    def _on_log(self, event: Any) -> None:
        if event["log_level"].name in ("warn", "error", "critical"):
            self.logged.append(formatEvent(event))
        self.changed()

    def changed(self) -> None:
        """Something happened: wake whose condition holds now, in a turn of its own."""
        for waiting in [waiting for waiting in self._waiting if waiting[0]()]:
            self._waiting.remove(waiting)
            reactor.callLater(0, waiting[1].callback, None)

    def until(self, condition: Callable[[], bool]) -> Deferred[None]:
        """Fires when ``condition`` holds."""
        done: Deferred[None] = Deferred()
        self._waiting.append((condition, done))
        self.changed()
        return done

    def turn(self) -> Deferred[None]:
        """Fires in the next turn of the reactor."""
        return deferLater(reactor, 0)

    def log_has(self, *parts: str) -> bool:
        """Whether one warning has all these parts."""
        return any(all(part in line for part in parts) for line in self.logged)

    async def network(self, made: Config, incarnation: int = 1, start: int = 0, **more: Any) -> tuple[Network, Notes]:
        """A started network, stopped when the test ends, and the notes of its receiver."""
        notes = Notes(self.changed, identity(made.node_id, incarnation, start))
        network = Network(made, reactor, **more)
        network.receiver = notes
        self.addCleanup(network.stop)
        await network.start()
        return network, notes

    async def node(self, count: int = 2, **more: Any) -> tuple[Network, Notes, Address, Listed]:
        """Node 1 of so many members, its notes, where it listens, and the members."""
        listed = members(count)
        network, notes = await self.network(config(1, listed), **more)
        return network, notes, listed[0].peer, listed

    async def dial(self, address: Address) -> ByHand:
        """A connection to a node, made by hand."""
        connection = await HostnameEndpoint(reactor, address.host, address.port).connect(
            Factory.forProtocol(lambda: ByHand(self.changed))
        )
        assert isinstance(connection, ByHand)
        self.addCleanup(self.end, connection)
        return connection

    async def linked(self, address: Address, *said: Message) -> ByHand:
        """A connection to a node that said Hello, as a member would."""
        connection = await self.dial(address)
        await self.until(lambda: bool(connection.got))
        connection.say(*said)
        return connection

    def accept(self, address: Address) -> list[ByHand]:
        """Listen in the place of a node; the connections that come."""
        factory = _AcceptByHand(self.changed)
        self.ports.append(reactor.listenTCP(address.port, factory, interface=address.host))
        self.addCleanup(self.ports[-1].stopListening)
        self.addCleanup(lambda: [self.end(connection) for connection in factory.accepted])
        return factory.accepted

    def end(self, connection: ByHand) -> Deferred[None]:
        """Abort a connection; fires when it is gone."""
        connection.tcp.abortConnection()
        return self.until(lambda: connection.lost)


class FakeTransport(StringTransport):
    """Keeps every write by itself, and never fills up unless the test says so."""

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
    """One node of three on transports and a clock made by hand.

    :cvar own_id: which one.
    :ivar linked: what was told to whom the links tell of each address.
    """

    own_id = 1

    def setUp(self) -> None:
        self.clock: Any = MemoryReactorClock()
        self.notes = Notes(lambda: None, identity(self.own_id))
        self.linked: list[tuple[int, str]] = []
        self.links = LinkManager(
            config(self.own_id, PAIR), self.clock, lambda *up: self.linked.append(up), link_bytes_max=3_000_000
        )
        self.links.listen(LOOPBACK, 1001)
        self.links.start(self.notes)

    def connect(self) -> tuple[Link, FakeTransport]:
        """An accepted connection."""
        accepted = self.clock.tcpServers[0][1].buildProtocol(None)
        transport = FakeTransport()
        accepted.makeConnection(transport)
        return accepted, transport

    def up(self, peer: int, start: int = 0) -> tuple[Link, FakeTransport]:
        """A link, with nothing written on it yet but Hello."""
        accepted, transport = self.connect()
        accepted.dataReceived(encode_frame(hello(peer, PAIR, start=start)))
        transport.writes.clear()
        return accepted, transport

    def lose(self, lost: Link, error: Exception | None = None) -> None:
        """Its connection is gone."""
        lost.connectionLost(Failure(error or ConnectionDone()))
