"""A native port with a fake node, and a minimal client for it."""

from collections.abc import Callable
from typing import Any

from twisted.internet import reactor as _reactor
from twisted.internet.endpoints import TCP4ClientEndpoint
from twisted.internet.interfaces import IListeningPort
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from tests.api.fake_node import FakeNode
from tests.net.samples import NetCase
from tests.polling import until
from txvbcast.api.native.protocol import (
    UNREAD_BYTES_MAX,
    ClientPort,
)
from txvbcast.api.native.registry import ClientConnections
from txvbcast.api.native.session import PortInfo
from txvbcast.runtime.clock import EndOfTurnQueue
from txvbcast.wire import client_messages as m
from txvbcast.wire.bodies import CLIENTS
from txvbcast.wire.codec import FrameDecoder, encode_frame
from txvbcast.wire.messages import Mode

reactor: Any = _reactor
POLL_INTERVAL_S = 0.001


HELLO = m.ClientHello(version_min=1, version_max=1, session="s", program="test")
NODES = (m.NodeLine(1, "one", "127.0.0.1:8411"), m.NodeLine(2, "two", "10.0.0.2:8421"))
FACTS = PortInfo(
    cluster_id="c0ffee",
    cluster_name="test",
    node_id=1,
    payload_bytes_max=1 << 20,
    outstanding_max=100,
    clients_max=3,
    nodes=lambda: NODES,
    heartbeat_timeout_ms=400,
)


def submit(batch: int, *payloads: bytes, rm: str = "echo", **more: Any) -> m.Submit:
    """Return a ``Submit`` message whose transactions are numbered from ``10 * batch``."""
    fields: dict[str, Any] = {"mode": Mode.BROADCAST, "timeout_ms": 5000, "first": 10 * batch, "done": 0, **more}
    return m.Submit(batch=batch, rm=rm, payloads=payloads, **fields)


class Client(Protocol):
    """A minimal native protocol client.

    :ivar got: the received messages.
    :ivar raw: the received bytes.
    :ivar lost: whether the connection is closed.
    """

    def __init__(self, changed: Callable[[], None]) -> None:
        self.got: list[m.ClientMessage] = []
        self.raw = bytearray()
        self.lost = False
        self.tcp: Any = None
        self._changed = changed
        self._decoder: FrameDecoder[m.ClientMessage] = FrameDecoder(family=CLIENTS)

    def connectionMade(self) -> None:
        self.tcp = self.transport
        self._changed()

    def dataReceived(self, data: bytes) -> None:
        self.raw += data
        if not self.raw.startswith(b"HTTP"):
            self.got.extend(self._decoder.feed(data))
        self._changed()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.lost = True
        self._changed()

    def say(self, *messages: Any) -> None:
        """Send messages in one write."""
        self.tcp.write(b"".join(map(encode_frame, messages)))

    def of[T](self, kind: type[T]) -> list[T]:
        """Return the received messages of one type."""
        return [message for message in self.got if isinstance(message, kind)]


class ClientCase(NetCase):
    """A base class that serves the native port for a fake node, with a fake clock."""

    timeout = 10
    unread_bytes_max = UNREAD_BYTES_MAX

    def setUp(self) -> None:
        super().setUp()
        self.node = FakeNode()
        self.clock = Clock()
        self.connections = ClientConnections(self.node, [self.node.service(reactor)], FACTS)
        self.port = ClientPort(
            self.connections, self.clock, unread_bytes_max=self.unread_bytes_max, turn=EndOfTurnQueue(reactor)
        )
        self.listening: IListeningPort = reactor.listenTCP(0, self.port, interface="127.0.0.1")
        self.addCleanup(self.listening.stopListening)
        self.addCleanup(self.until, lambda: not self.port._open)

    async def until(self, condition: Callable[[], bool]) -> None:  # type: ignore[override]
        await until(condition, POLL_INTERVAL_S)

    async def dial(self) -> Client:  # type: ignore[override]
        """Open a connection without sending a handshake."""
        endpoint = TCP4ClientEndpoint(reactor, "127.0.0.1", self.listening.getHost().port)
        client = await endpoint.connect(Factory.forProtocol(lambda: Client(self.changed)))
        assert isinstance(client, Client)
        self.addCleanup(self.leave, client)
        return client

    def leave(self, client: Client) -> Any:
        """Abort a connection, and wait until it is closed."""
        client.tcp.abortConnection()
        return self.until(lambda: client.lost)

    async def welcomed(self, hello: m.ClientHello = HELLO) -> Client:
        """Open a connection and complete the handshake, leaving ``got`` empty."""
        client = await self.dial()
        client.say(hello)
        await self.until(lambda: bool(client.got))
        self.assertIsInstance(client.got.pop(), m.Welcome)
        return client

    async def answers(self, client: Client, count: int = 1) -> list[Any]:
        """Wait for the next ``count`` messages, and remove and return them."""
        await self.until(lambda: len(client.got) >= count)
        found, client.got = client.got[:count], client.got[count:]
        return found

    async def ask(self, client: Client, message: Any) -> Any:
        """Send a message and return the next response."""
        client.say(message)
        (answer,) = await self.answers(client)
        return answer

    async def refused(self, client: Client, *parts: str, code: str = "protocol-error") -> str:
        """Assert that the client is disconnected with ``code``, and that the reason and the log contain ``parts``."""
        await self.until(lambda: client.lost)
        (last,) = client.of(m.Refused)
        self.assertIs(client.got[-1], last)
        self.assertEqual(last.code, code)
        for part in parts:
            self.assertIn(part, last.reason)
        self.assertTrue(self.log_has("closing the connection of client", "at 127.0.0.1", *parts), self.logged)
        return last.reason
