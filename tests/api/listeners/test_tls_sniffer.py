"""One port with TLS and without, over real connections."""

from __future__ import annotations

import base64
import datetime
import json
import socket
from typing import Any

from twisted.internet.task import Clock
from twisted.logger import capturedLogs, formatEvent

from tests.api.listeners.http_listener import DoorCase, client_hello, heard, later
from tests.security.certified import NOW, PASSWORD, TOKEN, Users, program
from txvbcast.api.listeners import tls_sniffer
from txvbcast.api.listeners.authentication import FAILURES_MAX, PAUSE_S, Authenticator
from txvbcast.api.listeners.listener_set import PLAIN_MAX
from txvbcast.api.listeners.tls_sniffer import HANDSHAKE_S
from txvbcast.security.credentials import told


def basic(name: str, password: str) -> str:
    """The value of ``Authorization``."""
    return "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()


class Entering(DoorCase):
    """Who is let in, and as whom."""

    async def test_both(self) -> None:
        """An open port takes everybody without TLS for anybody, and with TLS for who he is."""
        port = self.listen(self.listeners(is_open=True).of_http(self.site))
        self.assertEqual(await self.who(port), "open")
        self.assertEqual(await self.who(port, program(self.there)), "named admin")
        self.assertEqual(await self.who(port, program(self.there, None)), "none")

    async def test_nodes(self) -> None:
        """A member may do everything, and a node that is none, nothing."""
        port = self.listen(self.listeners().of_http(self.site))
        self.assertEqual(await self.who(port, program(self.there, "node2")), "local")
        with capturedLogs() as events:
            for _ in range(2):
                self.assertEqual(await self.who(port, program(self.there, "node3")), "none")
        said = [formatEvent(event) for event in events if event["log_namespace"] == tls_sniffer.__name__]
        why = "a program at 127.0.0.1 has the certificate of node 3, which is not a member: it opens nothing"
        self.assertEqual(said, [why])

    async def test_a_certificate_that_expires_soon(self) -> None:
        """Users are not asked to look at theirs: the node's log tells of it in time."""
        port = self.listen(self.listeners().of_http(self.site))
        with capturedLogs() as events:
            await self.who(port, program(self.there))
            end = self.there.renew("admin", NOW, datetime.timedelta(days=20)).not_valid_after_utc
            for _ in range(2):
                self.assertEqual(await self.who(port, program(self.there)), "named admin")
        said = [formatEvent(event) for event in events if event["log_namespace"] == tls_sniffer.__name__]
        why = f"the certificate of user admin expires on {told(end)}: renew it with vbcast cert renew"
        self.assertEqual(said, [why])

    async def test_plain_where_it_is_closed(self) -> None:
        """The answer names the way in; nobody is asked who he is."""
        port = self.listen(self.listeners().of_http(self.site))
        status, said, headers = await self.ask(port, Authorization=f"Bearer {TOKEN}")
        self.assertEqual((status, headers["Content-Type"]), (400, "application/problem+json"))
        self.assertIn(f"use https://127.0.0.1:{port}", json.loads(said)["detail"])

    async def test_who_comes_plain(self) -> None:
        """An operator sees who has still to turn to TLS."""
        clock = Clock()
        found = self.listeners(is_open=True, clock=clock)
        port = self.listen(found.of_http(self.site))
        await self.who(port, program(self.there))
        self.assertEqual(found.plain_programs(), [])
        await self.who(port)
        clock.advance(2)
        self.assertEqual(found.plain_programs(), [{"address": "127.0.0.1", "port": "http", "since_ms": 2000}])
        for number in range(2 * PLAIN_MAX):
            found._note_plain(str(number), "etcd")
        self.assertEqual([each["address"] for each in found.plain_programs()][:2], ["63", "62"])
        self.assertEqual(len(found.plain_programs()), PLAIN_MAX)

    async def test_tls_where_there_is_none(self) -> None:
        port = self.listen(self.listeners(has_tls=False, is_open=True).of_http(self.site))
        self.assertEqual(await self.who(port), "open")
        said = await later(heard, port, client_hello())
        self.assertTrue(said.startswith(b"HTTP/1.1 400 "))
        self.assertIn(b"use http://", said)

    async def test_byte_by_byte(self) -> None:
        """The first byte is enough."""
        listeners = self.listeners(is_open=True)
        port = self.listen(listeners.of_http(self.site))
        request = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
        said = await later(heard, port, *(request[at : at + 1] for at in range(len(request))))
        self.assertTrue(said.endswith(b"\r\n\r\nopen"), said)

    async def test_files_that_change(self) -> None:
        """They hold from the next connection on."""
        listeners = self.listeners()
        port = self.listen(listeners.of_http(self.site))
        listeners.use(listeners._credentials)  # type: ignore[arg-type]
        self.assertEqual(await self.who(port, program(self.there)), "named admin")

    async def test_names(self) -> None:
        """A closed node answers under its own names alone."""
        port = self.listen(self.listeners().of_http(self.site))
        admin = program(self.there)
        for name in ("localhost", "node1.example", "NODE1.example.:8412", "alpha", "[::1]:8412", "192.0.2.7"):
            self.assertEqual(await self.who(port, admin, Host=name), "named admin")
        for name in ("evil.example", "node1.example.evil.example", "::1", "a b", "node1"):
            status, said, _ = await self.ask(port, admin, Host=name)
            self.assertEqual((status, json.loads(said)["type"]), (403, "urn:txvbcast:error:forbidden"), name)
        self.listeners(is_open=True)
        self.assertEqual(await self.who(port, admin, Host="evil.example"), "named admin")


class LoggingIn(DoorCase):
    """Tokens and passwords."""

    def setUp(self) -> None:
        super().setUp()
        self.site.by_authorization = Authenticator(Users(), Clock()).by_field  # all in one moment
        self.nobody = program(self.there, None)
        self.port = self.listen(self.listeners().of_http(self.site))

    async def test_right(self) -> None:
        """They count more than a certificate."""
        for said in (f"Bearer {TOKEN}", f"bearer  {TOKEN} ", basic("bob", PASSWORD)):
            self.assertEqual(await self.who(self.port, self.nobody, Authorization=said), "named bob")
        self.assertEqual(await self.who(self.port, program(self.there), Authorization=f"Bearer {TOKEN}"), "named bob")

    async def test_wrong(self) -> None:
        for said in ("Bearer x", "Bearer", "Digest x", "Basic !", "Basic Ym9i"):
            status, answer, headers = await self.ask(self.port, self.nobody, Authorization=said)
            self.assertEqual((status, json.loads(answer)["type"]), (401, "urn:txvbcast:error:unauthenticated"), said)
            self.assertIn("Basic realm=", headers["WWW-Authenticate"])

    async def test_too_often(self) -> None:
        """Then no password is looked at for a while, which the answer names; a right token counts."""
        for _ in range(FAILURES_MAX + 1):
            status, _, _ = await self.ask(self.port, self.nobody, Authorization=basic("bob", "x"))
            self.assertEqual(status, 401)
        status, answer, headers = await self.ask(self.port, self.nobody, Authorization=basic("bob", PASSWORD))
        self.assertEqual(status, 429)
        self.assertEqual(int(headers["Retry-After"]), PAUSE_S)
        self.assertIn("have come from 127.0.0.1: try again in 5 s", json.loads(answer)["detail"])
        self.assertEqual(await self.who(self.port, self.nobody, Authorization=f"Bearer {TOKEN}"), "named bob")


class Handshakes(DoorCase):
    """Those that do not come to an end."""

    def dial(self, port: int) -> socket.socket:
        """A connection on which a handshake has begun."""
        connection = socket.create_connection(("127.0.0.1", port))
        self.addCleanup(connection.close)
        connection.sendall(client_hello())
        return connection

    async def ended(self, connection: socket.socket) -> None:
        """Wait until the other end has given it up."""

        def read() -> None:
            try:
                while connection.recv(65536):
                    pass
            except ConnectionResetError:
                pass

        await later(read)

    async def test_one_that_stands_still(self) -> None:
        clock = Clock()
        door: Any = self.listeners(clock=clock).of_http(self.site)
        connection = self.dial(self.listen(door))
        await self.until(lambda: door._handshakes)
        clock.advance(HANDSHAKE_S)
        await self.ended(connection)
        await self.until(lambda: not door._handshakes)

    async def test_too_many_of_one_address(self) -> None:
        self.patch(tls_sniffer, "HANDSHAKES_MAX", 1)
        door: Any = self.listeners().of_http(self.site)
        port = self.listen(door)
        first = self.dial(port)
        await self.until(lambda: door._handshakes)
        await self.ended(self.dial(port))
        first.close()
        await self.until(lambda: not door._handshakes)
        self.assertEqual(await self.who(port, program(self.there)), "named admin")

    async def test_one_that_fails(self) -> None:
        """Its reason stands in the log, once."""
        door: Any = self.listeners().of_http(self.site)
        port = self.listen(door)
        for _ in range(2):
            await later(heard, port, client_hello(), b"\x17\x03\x03\x00\x01x")
            await self.until(lambda: not door._handshakes)
        self.assertEqual(len(door._is_new._told), 1)
