"""An HTTP API with a fake node, and clients for it."""

import json
from typing import Any

import treq
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol
from twisted.internet.protocol import Protocol
from twisted.trial import unittest
from twisted.web.client import Agent, HTTPConnectionPool

from tests.api.fake_node import FakeNode
from txvbcast.api.http.app import HttpApi
from txvbcast.api.interfaces import HttpLimits

LIMITS = HttpLimits(payload_bytes_max=4096)


class Raw(Protocol):
    """A client that sends raw bytes and records the bytes that it receives."""

    def __init__(self) -> None:
        self.got = b""
        self.lost: Deferred[None] = Deferred()

    def dataReceived(self, data: bytes) -> None:
        self.got += data

    def connectionLost(self, reason: Any = None) -> None:
        self.reason = reason
        self.lost.callback(None)


class HttpCase(unittest.TestCase):
    """A base class that serves the HTTP API on a free port, with helpers for sending requests."""

    timeout = 20
    limits = LIMITS
    clock: Any = reactor
    backups: Any = None

    def setUp(self) -> None:
        self.node = FakeNode()
        self.api = self.make()
        self.port = reactor.listenTCP(0, self.api.site, interface="127.0.0.1")
        self.addCleanup(self.port.stopListening)
        self.addCleanup(self.api.close)
        self.address = f"127.0.0.1:{self.port.getHost().port}"
        self.client = treq.client.HTTPClient(Agent(reactor, pool=HTTPConnectionPool(reactor, persistent=False)))

    def make(self) -> HttpApi:
        """Create the API under test."""
        return HttpApi(
            self.node, 1, self.clock, self.node.service(self.clock), limits=self.limits, backups=self.backups
        )

    async def ask(self, method: str, path: str, body: Any = None, **headers: str) -> tuple[int, Any, Any]:
        """Send a request, and return the status, body and headers.  JSON bodies are encoded and decoded."""
        data = json.dumps(body).encode() if isinstance(body, dict) else body
        named = {name.replace("_", "-"): value for name, value in headers.items()}
        response = await self.client.request(method, f"http://{self.address}{path}", data=data, headers=named)
        content = await response.content()
        kind = response.headers.getRawHeaders("content-type", [""])[0]
        if "json" in kind and content:
            content = json.loads(content)
        return response.code, content, response.headers

    async def refused(self, status: int, kind: str, method: str, path: str, body: Any = None, **headers: str) -> Any:
        """Send a request, assert that it fails with a problem of the given kind, and return the problem document."""
        code, document, got = await self.ask(method, path, body, **headers)
        self.assertEqual((code, got.getRawHeaders("content-type")), (status, ["application/problem+json"]), document)
        self.assertEqual(document["type"], f"urn:txvbcast:error:{kind}")
        self.assertEqual(document["status"], status)
        self.assertTrue(document["title"] and document["detail"])
        return document

    async def raw(self, data: bytes = b"") -> Raw:
        endpoint = TCP4ClientEndpoint(reactor, "127.0.0.1", self.port.getHost().port)
        client: Raw = await connectProtocol(endpoint, Raw())
        self.addCleanup(lambda: (client.transport.abortConnection(), client.lost)[1])
        client.transport.write(data)
        return client
