"""Base classes for tests of the Python clients, against embedded nodes or fake ones."""

from collections.abc import Callable
from typing import Any

from twisted.internet import reactor as default_reactor
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.threads import deferToThread
from twisted.trial import unittest

from tests.client.asyncio_loop import LoopThread
from tests.embedded_case import EmbeddedCase
from tests.polling import until
from txvbcast.client import (
    Client,
    aio,
    blocking,
    connect,
)
from txvbcast.wire import client_messages as wire
from txvbcast.wire.bodies import CLIENTS
from txvbcast.wire.codec import FrameDecoder, encode_frame

reactor: Any = default_reactor


class ClientCase(EmbeddedCase):
    """Base class for tests with a three-node cluster and its clients."""

    def endpoint(self, node_id: int) -> str:
        """Return the endpoint of a node's native client port."""
        address = self.configs[node_id - 1].listen.client
        return f"tcp:{address.host}:{address.port}"

    def endpoints(self, node_ids: tuple[int, ...]) -> tuple[str, ...]:
        """Return the endpoints of these nodes, or of node 1 if there are none."""
        return tuple(map(self.endpoint, node_ids or (1,)))

    async def client(self, *node_ids: int, **options: Any) -> Client:
        """Connect a Twisted client that is closed when the test ends."""
        client = await connect(*self.endpoints(node_ids), **options)
        self.addCleanup(client.close)
        return client

    async def blocking_client(self, *node_ids: int, **options: Any) -> blocking.Client:
        """Connect a blocking client that is closed when the test ends."""
        endpoints = self.endpoints(node_ids)
        client: blocking.Client = await deferToThread(blocking.connect, *endpoints, **options)
        self.addCleanup(client.close)
        return client

    async def asyncio_client(self, *node_ids: int, **options: Any) -> tuple[aio.Client, Callable[..., Any]]:
        """Connect an asyncio client that is closed when the test ends. Return it and a function that runs its calls."""
        thread = LoopThread()
        self.addCleanup(deferToThread, thread.stop)
        client: aio.Client = await thread.call(aio.connect, *self.endpoints(node_ids), **options)
        self.addCleanup(thread.call, client.close)
        return client, thread.call


class FakeNode(Protocol):
    """A fake node that accepts any client and otherwise sends only what the test tells it to.

    :ivar got: the messages received.
    """

    def __init__(self) -> None:
        self.got: list[Any] = []
        self.tcp: Any = None
        self._decoder = FrameDecoder(family=CLIENTS)

    def connectionMade(self) -> None:
        self.tcp = self.transport

    def dataReceived(self, data: bytes) -> None:
        """Record each message, and answer ClientHello with Welcome."""
        for message in self._decoder.feed(data):
            self.got.append(message)
            if isinstance(message, wire.ClientHello):
                self.send(wire.Welcome(1, "c", "odd", 1, True, 2**24, 100, (), heartbeat_timeout_ms=60_000))

    def send(self, message: wire.ToClient) -> None:
        """Send a message."""
        self.tcp.write(encode_frame(message))


class FakeNodeCase(unittest.TestCase):
    """Base class for tests with a port that is served by fake nodes."""

    timeout = 60
    until = staticmethod(until)

    def setUp(self) -> None:
        self.nodes: list[FakeNode] = []
        port = reactor.listenTCP(0, Factory.forProtocol(self.make), interface="127.0.0.1")
        self.endpoint = f"tcp:127.0.0.1:{port.getHost().port}"
        self.addCleanup(port.stopListening)
        self.addCleanup(self.until, lambda: all(node.tcp.disconnected for node in self.nodes))

    def make(self) -> FakeNode:
        """Create the fake node for a new connection."""
        self.nodes.append(FakeNode())
        return self.nodes[-1]

    def submits(self) -> list[wire.Submit]:
        """Return every Submit that was received on any connection."""
        return [message for node in self.nodes for message in node.got if isinstance(message, wire.Submit)]
