"""Tests of the local socket, on which commands and nodes authenticate each other by user ID."""

from __future__ import annotations

import os
from typing import Any

from twisted.logger import capturedLogs, formatEvent

from tests.api.listeners.http_listener import ListenerCase, in_thread, reactor
from tests.net.samples import free_port
from txvbcast.admin_client.local_node import dial
from txvbcast.admin_client.local_trust import UntrustedListener
from txvbcast.api.listeners import listener_set, local_socket
from txvbcast.config import Address


class LocalSocketTests(ListenerCase):
    """The local socket without the rest of a node."""

    def open(self, host: str, port: int, **options: bool) -> Any:
        """Open the local socket of a node whose HTTP address is ``host`` and ``port``."""
        listening = listener_set.listen_on_local_socket(
            reactor, Address(host, port), self.listeners(**options).for_local_socket(self.site), 5
        )
        self.addCleanup(listening.stopListening)
        return listening

    async def response(self, host: str, port: int) -> str:
        """Return the response body from the local socket, or an empty string if no trusted socket is found."""

        def ask() -> str:
            connection = dial(host, port, 20)
            if connection is None:
                return ""
            with connection:
                connection.sendall(b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n")
                response = b""
                while data := connection.recv(65536):
                    response += data
                return response.decode().rpartition("\r\n")[2]

        found: str = await in_thread(ask)
        return found

    async def test_node_on_an_external_address_is_found_only_through_loopback(self) -> None:
        port = free_port()
        self.open("192.0.2.1", port)
        for host in ("127.0.0.1", "localhost", "::1", "127.3.2.1"):
            self.assertEqual(await self.response(host, port), "local")
        for host in ("192.0.2.1", "node1.example"):
            self.assertEqual(await self.response(host, port), "")

    async def test_node_on_a_loopback_address_is_found_only_at_that_address(self) -> None:
        port = free_port()
        self.open("127.0.0.2", port)
        self.assertEqual([await self.response(f"127.0.0.{k}", port) for k in (1, 2, 3)], ["", "local", ""])

    async def test_second_socket_with_the_same_name_fails(self) -> None:
        port = free_port()
        self.open("192.0.2.1", port)
        caught = self.assertRaises(OSError, self.open, "192.0.2.2", port)
        self.assertIn("in use", str(caught))

    async def test_log_lines_have_no_nul_byte_from_the_abstract_name(self) -> None:
        with capturedLogs() as events:
            await self.open("127.0.0.1", free_port()).stopListening()
        lines = list(map(formatEvent, events))
        self.assertNotIn("\0", "".join(lines))
        self.assertIn("(UNIX Port for local commands Closed)", lines)

    async def test_other_user_is_a_plaintext_client_and_an_untrusted_server(self) -> None:
        port = free_port()
        self.open("127.0.0.1", port)
        self.patch(local_socket, "is_own", lambda uid: False)
        self.assertIn("use https://127.0.0.1", await self.response("127.0.0.1", port))
        self.assertRaises(UntrustedListener, dial, "127.0.0.1", port, 20, lambda uid: False)

    def test_node_running_as_the_overflow_uid_trusts_only_root(self) -> None:
        """The kernel reports the users of other namespaces as this UID."""
        self.patch(os, "geteuid", lambda: 65534)
        self.assertEqual([local_socket.is_own(uid) for uid in (0, 65534)], [True, False])
