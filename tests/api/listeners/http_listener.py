"""Test helpers: an HTTP port that reports the caller's identity, and blocking clients that run in threads."""

import http.client
import socket
import ssl
from pathlib import Path
from typing import Any

from twisted.internet import reactor as _reactor
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread
from twisted.trial import unittest
from twisted.web.resource import Resource

from tests.patience import WAIT_S
from tests.security.certified import Users, directory, shown
from tests.security.samples import CLUSTER
from txvbcast.api.http.site import ApiSite
from txvbcast.api.listeners.authentication import Authenticator
from txvbcast.api.listeners.listener_set import ListenerSet
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.security.users import Users as RealUsers

reactor: Any = _reactor


class WhoAmI(Resource):
    """A resource that responds with the caller's trust level and user name."""

    isLeaf = True

    def render(self, request: Any) -> bytes:
        return f"{request.auth.trust.value} {request.auth.user}".strip().encode()


class ListenerCase(unittest.TestCase):
    """A base class for the listeners of node 1, in a cluster whose other member is node 2."""

    timeout = 60

    def setUp(self) -> None:
        self.there = directory(Path(self.mktemp()), CLUSTER, nodes=3)
        self.site = ApiSite(WhoAmI(), 1 << 16, 100, reactor)
        self.site.by_authorization = Authenticator(Users(), reactor).by_header

    def listeners(self, has_tls: bool = True, is_open: bool = False, clock: Any = reactor) -> ListenerSet:
        credentials = shown(self.there) if has_tls else None
        access = RealUsers()
        access.is_member = lambda node_id: node_id <= 2
        listeners = ListenerSet(clock, credentials, is_open, "alpha", access)
        self.site.is_own_name = listeners.is_own_name
        return listeners

    def listen(self, listener: Any) -> int:
        """Listen on a free port, and return its number."""
        port = reactor.listenTCP(0, listener, interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        number: int = port.getHost().port
        return number

    async def ask(self, port: int, tls: ClientCredentials | None = None, **headers: str) -> tuple[int, str, Any]:
        """Send a GET request, and return the status, body and headers."""

        def get() -> tuple[int, str, Any]:
            connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_S)
            if tls is not None:
                connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=WAIT_S, context=tls.context)
            try:
                connection.request("GET", "/", headers=headers)
                response = connection.getresponse()
                return response.status, response.read().decode(), response.headers
            finally:
                connection.close()

        return await deferToThread(get)

    async def identity(self, port: int, tls: ClientCredentials | None = None, **headers: str) -> str:
        """Return the identity that the port assigns to a client."""
        status, response, _ = await self.ask(port, tls, **headers)
        self.assertEqual(status, 200, response)
        return response

    async def until(self, holds: Any) -> None:
        """Run the reactor until ``holds()`` is true, or trial's timeout fails the test."""
        while not holds():
            await deferLater(reactor, 0.002)


def client_hello() -> bytes:
    """Return the bytes of a TLS ClientHello."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    out = ssl.MemoryBIO()
    try:
        context.wrap_bio(ssl.MemoryBIO(), out, server_hostname="x").do_handshake()
    except ssl.SSLWantReadError:
        return out.read()
    raise AssertionError


def exchange(port: int, *chunks: bytes) -> bytes:
    """Send the chunks to a port, and return all that it sends until it closes.  This blocks, so use a thread."""
    with socket.create_connection(("127.0.0.1", port), WAIT_S) as connection:
        for piece in chunks:
            connection.sendall(piece)
        response = b""
        while data := connection.recv(65536):
            response += data
        return response


def in_thread(call: Any, *args: Any) -> Deferred[Any]:
    """Run ``call`` in a thread, and return a Deferred for its result."""
    return deferToThread(call, *args)
