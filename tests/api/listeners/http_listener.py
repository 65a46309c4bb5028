"""An HTTP port with doors in front, which tells whoever asks who he is; and clients in threads."""

from __future__ import annotations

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

from tests.security.certified import Users, directory, shown
from tests.security.samples import CLUSTER
from txvbcast.api.http.site import ApiSite
from txvbcast.api.listeners.authentication import Authenticator
from txvbcast.api.listeners.listener_set import ListenerSet
from txvbcast.security.client_credentials import ClientCredentials

reactor: Any = _reactor
TIMEOUT_S = 30


class WhoAmI(Resource):
    """Answers every request with the trust in whoever asks, and his name."""

    isLeaf = True

    def render(self, request: Any) -> bytes:
        return f"{request.auth.trust.value} {request.auth.user}".strip().encode()


class DoorCase(unittest.TestCase):
    """Node 1 of a cluster that has node 2 as its other member."""

    timeout = 60

    def setUp(self) -> None:
        self.there = directory(Path(self.mktemp()), CLUSTER, nodes=3)
        self.site = ApiSite(WhoAmI(), 1 << 16, 100, reactor)
        self.site.by_authorization = Authenticator(Users(), reactor).by_field

    def listeners(self, has_tls: bool = True, is_open: bool = False, clock: Any = reactor) -> ListenerSet:
        credentials = shown(self.there) if has_tls else None
        listeners = ListenerSet(clock, credentials, is_open, "alpha", lambda node_id: node_id <= 2)
        self.site.is_own_name = listeners.is_own_name
        return listeners

    def listen(self, entrance: Any) -> int:
        """The port that it gets."""
        port = reactor.listenTCP(0, entrance, interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        number: int = port.getHost().port
        return number

    async def ask(self, port: int, tls: ClientCredentials | None = None, **headers: str) -> tuple[int, str, Any]:
        """Status, body and headers of an answer."""

        def get() -> tuple[int, str, Any]:
            connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT_S)
            if tls is not None:
                connection = http.client.HTTPSConnection("127.0.0.1", port, timeout=TIMEOUT_S, context=tls.context)
            try:
                connection.request("GET", "/", headers=headers)
                response = connection.getresponse()
                return response.status, response.read().decode(), response.headers
            finally:
                connection.close()

        return await deferToThread(get)

    async def who(self, port: int, tls: ClientCredentials | None = None, **headers: str) -> str:
        """Who the port takes a client for."""
        status, said, _ = await self.ask(port, tls, **headers)
        self.assertEqual(status, 200, said)
        return said

    async def until(self, holds: Any) -> None:
        """Wait for a condition; trial's own timeout ends a wait in vain."""
        while not holds():
            await deferLater(reactor, 0.002)


def client_hello() -> bytes:
    """How a handshake begins."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    out = ssl.MemoryBIO()
    try:
        context.wrap_bio(ssl.MemoryBIO(), out, server_hostname="x").do_handshake()
    except ssl.SSLWantReadError:
        return out.read()
    raise AssertionError


def heard(port: int, *pieces: bytes) -> bytes:
    """What a port says to whoever writes these to it, until it ends the connection; in a thread."""
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as connection:
        for piece in pieces:
            connection.sendall(piece)
        said = b""
        while data := connection.recv(65536):
            said += data
        return said


def later(call: Any, *args: Any) -> Deferred[Any]:
    """Its result, from a thread."""
    return deferToThread(call, *args)
