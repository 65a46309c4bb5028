"""Commands on a node's own machine: by the socket whose ends know each other."""

from __future__ import annotations

import os
from typing import Any

from tests.api.listeners.http_listener import DoorCase, later, reactor
from tests.net.samples import free_port
from txvbcast.api.listeners import listener_set, local_socket
from txvbcast.api.listeners.local_socket import dial
from txvbcast.config import Address


class LocalSockets(DoorCase):
    """The socket alone."""

    def open(self, host: str, port: int, **options: bool) -> Any:
        """One for a node that listens there."""
        listening = listener_set.listen_on_machine(
            reactor, Address(host, port), self.listeners(**options).of_machine(self.site), 5
        )
        self.addCleanup(listening.stopListening)

    async def said(self, host: str, port: int) -> str:
        """What a command gets from there; empty: it does not find it."""

        def ask() -> str:
            connection = dial(host, port, 20)
            if connection is None:
                return ""
            with connection:
                connection.sendall(b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n")
                said = b""
                while data := connection.recv(65536):
                    said += data
                return said.decode().rpartition("\r\n")[2]

        found: str = await later(ask)
        return found

    async def test_found_by_the_port(self) -> None:
        """One that listens for other machines is found at any address of the loopback, and nowhere else."""
        port = free_port()
        self.open("192.0.2.1", port)
        for host in ("127.0.0.1", "localhost", "::1", "127.3.2.1"):
            self.assertEqual(await self.said(host, port), "local")
        for host in ("192.0.2.1", "node1.example"):
            self.assertEqual(await self.said(host, port), "")

    async def test_several_nodes_on_the_loopback(self) -> None:
        """Each is found at its own address alone."""
        port = free_port()
        self.open("127.0.0.2", port)
        self.assertEqual([await self.said(f"127.0.0.{k}", port) for k in (1, 2, 3)], ["", "local", ""])

    async def test_taken(self) -> None:
        """The second one is told."""
        port = free_port()
        self.open("192.0.2.1", port)
        caught = self.assertRaises(OSError, self.open, "192.0.2.2", port)
        self.assertIn("in use", str(caught))

    async def test_another_user(self) -> None:
        """He may no more there than without TLS; and a command does not speak with a process of his."""
        port = free_port()
        self.open("127.0.0.1", port)
        self.patch(local_socket, "is_own", lambda uid: False)
        self.patch(local_socket, "_may_serve", lambda uid: True)
        self.assertIn("use https://127.0.0.1", await self.said("127.0.0.1", port))
        self.patch(local_socket, "_may_serve", lambda uid: False)
        self.assertEqual(await self.said("127.0.0.1", port), "")

    def test_whom_a_command_believes(self) -> None:
        """Root and his own user; root also accounts of the system, and whoever has called sudo."""
        self.patch(os, "geteuid", lambda: 1000)
        self.assertEqual([local_socket._may_serve(uid) for uid in (0, 1000, 1001, 105)], [True, True, False, False])
        self.patch(os, "geteuid", lambda: 0)
        self.patch(os, "environ", {"SUDO_UID": "1000"})
        uids = (0, 1000, 1001, 105, 62000, 65534)
        self.assertEqual([local_socket._may_serve(uid) for uid in uids], [True, True, False, True, True, False])

    def test_a_user_whom_nobody_knows(self) -> None:
        """The kernel shows users of other namespaces as this one: a node that runs as it trusts root alone."""
        self.patch(os, "geteuid", lambda: 65534)
        self.assertEqual([local_socket.is_own(uid) for uid in (0, 65534)], [True, False])
