"""Tests of TLS and plaintext on one port, over real connections."""

import base64
import datetime
import json
import socket
from typing import Any

from twisted.internet.task import Clock
from twisted.logger import capturedLogs, formatEvent

from tests.api.listeners.http_listener import ListenerCase, client_hello, exchange, in_thread
from tests.security.certified import NOW, PASSWORD, TOKEN, Users, program
from txvbcast.api.listeners import tls_sniffer
from txvbcast.api.listeners.authentication import FAILURES_MAX, PAUSE_S, Authenticator
from txvbcast.api.listeners.listener_set import PLAIN_MAX
from txvbcast.api.listeners.tls_sniffer import HANDSHAKE_S
from txvbcast.security.ca import format_time


def basic(name: str, password: str) -> str:
    """Return the ``Authorization`` header value for Basic authentication."""
    return "Basic " + base64.b64encode(f"{name}:{password}".encode()).decode()


class AdmissionTests(ListenerCase):
    """The clients that a port accepts, and the identities that it assigns."""

    async def test_insecure_port_accepts_plaintext_and_identifies_tls_clients(self) -> None:
        port = self.listen(self.listeners(is_open=True).for_http(self.site))
        self.assertEqual(await self.identity(port), "open")
        self.assertEqual(await self.identity(port, program(self.there)), "named admin")
        self.assertEqual(await self.identity(port, program(self.there, None)), "none")

    async def test_node_certificate_has_full_access_only_for_a_member(self) -> None:
        port = self.listen(self.listeners().for_http(self.site))
        self.assertEqual(await self.identity(port, program(self.there, "node2")), "local")
        with capturedLogs() as events:
            for _ in range(2):
                self.assertEqual(await self.identity(port, program(self.there, "node3")), "none")
        response = [formatEvent(event) for event in events if event["log_namespace"] == tls_sniffer.__name__]
        why = "ignoring the certificate of the client at 127.0.0.1: it belongs to node 3, which is not a member"
        self.assertEqual(response, [why])

    async def test_user_certificate_that_expires_soon_is_logged_once(self) -> None:
        port = self.listen(self.listeners().for_http(self.site))
        with capturedLogs() as events:
            await self.identity(port, program(self.there))
            end = self.there.renew("admin", NOW, datetime.timedelta(days=20)).not_valid_after_utc
            for _ in range(2):
                self.assertEqual(await self.identity(port, program(self.there)), "named admin")
        response = [formatEvent(event) for event in events if event["log_namespace"] == tls_sniffer.__name__]
        why = f"the certificate of user admin expires on {format_time(end)}; renew it with vbcast cert renew"
        self.assertEqual(response, [why])

    async def test_plaintext_on_a_tls_only_port_is_rejected_with_the_https_url(self) -> None:
        port = self.listen(self.listeners().for_http(self.site))
        status, response, headers = await self.ask(port, Authorization=f"Bearer {TOKEN}")
        self.assertEqual((status, headers["Content-Type"]), (400, "application/problem+json"))
        self.assertIn(f"use https://127.0.0.1:{port}", json.loads(response)["detail"])

    async def test_recent_plaintext_clients_are_listed_up_to_a_limit(self) -> None:
        clock = Clock()
        found = self.listeners(is_open=True, clock=clock)
        port = self.listen(found.for_http(self.site))
        await self.identity(port, program(self.there))
        self.assertEqual(found.plain_programs(), [])
        await self.identity(port)
        clock.advance(2)
        self.assertEqual(found.plain_programs(), [{"address": "127.0.0.1", "port": "http", "since_ms": 2000}])
        for number in range(2 * PLAIN_MAX):
            found._note_plain(str(number), "etcd")
        self.assertEqual([each["address"] for each in found.plain_programs()][:2], ["63", "62"])
        self.assertEqual(len(found.plain_programs()), PLAIN_MAX)

    async def test_tls_on_a_plaintext_port_is_rejected_with_advice(self) -> None:
        port = self.listen(self.listeners(has_tls=False, is_open=True).for_http(self.site))
        self.assertEqual(await self.identity(port), "open")
        response = await in_thread(exchange, port, client_hello())
        self.assertTrue(response.startswith(b"HTTP/1.1 400 "))
        self.assertIn(b"use http://", response)

    async def test_plaintext_is_detected_from_the_first_byte(self) -> None:
        listeners = self.listeners(is_open=True)
        port = self.listen(listeners.for_http(self.site))
        request = b"GET / HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"
        response = await in_thread(exchange, port, *(request[at : at + 1] for at in range(len(request))))
        self.assertTrue(response.endswith(b"\r\n\r\nopen"), response)

    async def test_new_connections_succeed_after_credentials_are_replaced(self) -> None:
        listeners = self.listeners()
        port = self.listen(listeners.for_http(self.site))
        listeners.use(listeners._credentials)  # type: ignore[arg-type]
        self.assertEqual(await self.identity(port, program(self.there)), "named admin")

    async def test_tls_only_node_rejects_foreign_host_names(self) -> None:
        port = self.listen(self.listeners().for_http(self.site))
        admin = program(self.there)
        for name in ("localhost", "node1.example", "NODE1.example.:8412", "alpha", "[::1]:8412", "192.0.2.7"):
            self.assertEqual(await self.identity(port, admin, Host=name), "named admin")
        for name in ("evil.example", "node1.example.evil.example", "::1", "a b", "node1"):
            status, response, _ = await self.ask(port, admin, Host=name)
            self.assertEqual((status, json.loads(response)["type"]), (403, "urn:txvbcast:error:forbidden"), name)
        self.listeners(is_open=True)
        self.assertEqual(await self.identity(port, admin, Host="evil.example"), "named admin")


class LoginTests(ListenerCase):
    """Authentication by token and password."""

    def setUp(self) -> None:
        super().setUp()
        self.site.by_authorization = Authenticator(Users(), Clock()).by_header  # a clock that never advances
        self.nobody = program(self.there, None)
        self.port = self.listen(self.listeners().for_http(self.site))

    async def test_valid_token_or_password_authenticates_and_overrides_a_certificate(self) -> None:
        for response in (f"Bearer {TOKEN}", f"bearer  {TOKEN} ", basic("bob", PASSWORD)):
            self.assertEqual(await self.identity(self.port, self.nobody, Authorization=response), "named bob")
        self.assertEqual(
            await self.identity(self.port, program(self.there), Authorization=f"Bearer {TOKEN}"), "named bob"
        )

    async def test_invalid_authorization_gets_401(self) -> None:
        for response in ("Bearer x", "Bearer", "Digest x", "Basic !", "Basic Ym9i"):
            status, answer, headers = await self.ask(self.port, self.nobody, Authorization=response)
            self.assertEqual(
                (status, json.loads(answer)["type"]), (401, "urn:txvbcast:error:unauthenticated"), response
            )
            self.assertIn("Basic realm=", headers["WWW-Authenticate"])

    async def test_too_many_failures_block_passwords_but_not_a_valid_token(self) -> None:
        for _ in range(FAILURES_MAX + 1):
            status, _, _ = await self.ask(self.port, self.nobody, Authorization=basic("bob", "x"))
            self.assertEqual(status, 401)
        status, answer, headers = await self.ask(self.port, self.nobody, Authorization=basic("bob", PASSWORD))
        self.assertEqual(status, 429)
        self.assertEqual(int(headers["Retry-After"]), PAUSE_S)
        self.assertIn("failed authentication attempts from 127.0.0.1: try again in 5 s", json.loads(answer)["detail"])
        self.assertEqual(await self.identity(self.port, self.nobody, Authorization=f"Bearer {TOKEN}"), "named bob")


class HandshakeTests(ListenerCase):
    """TLS handshakes that do not complete."""

    def dial(self, port: int) -> socket.socket:
        """Open a connection and start a TLS handshake on it."""
        connection = socket.create_connection(("127.0.0.1", port))
        self.addCleanup(connection.close)
        connection.sendall(client_hello())
        return connection

    async def ended(self, connection: socket.socket) -> None:
        """Wait until the server closes the connection."""

        def read() -> None:
            try:
                while connection.recv(65536):
                    pass
            except ConnectionResetError:
                pass

        await in_thread(read)

    async def test_stalled_handshake_times_out(self) -> None:
        clock = Clock()
        listener: Any = self.listeners(clock=clock).for_http(self.site)
        connection = self.dial(self.listen(listener))
        await self.until(lambda: listener._handshakes)
        clock.advance(HANDSHAKE_S)
        await self.ended(connection)
        await self.until(lambda: not listener._handshakes)

    async def test_handshake_over_the_per_address_limit_is_aborted(self) -> None:
        self.patch(tls_sniffer, "HANDSHAKES_MAX", 1)
        listener: Any = self.listeners().for_http(self.site)
        port = self.listen(listener)
        first = self.dial(port)
        await self.until(lambda: listener._handshakes)
        await self.ended(self.dial(port))
        first.close()
        await self.until(lambda: not listener._handshakes)
        self.assertEqual(await self.identity(port, program(self.there)), "named admin")

    async def test_repeated_handshake_failure_is_logged_once(self) -> None:
        listener: Any = self.listeners().for_http(self.site)
        port = self.listen(listener)
        for _ in range(2):
            await in_thread(exchange, port, client_hello(), b"\x17\x03\x03\x00\x01x")
            await self.until(lambda: not listener._handshakes)
        self.assertEqual(len(listener._is_new._logged), 1)
