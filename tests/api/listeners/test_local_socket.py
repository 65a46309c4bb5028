"""Tests of the local socket, on which commands and nodes authenticate each other by user ID and by a secret."""

import os
import socket
from pathlib import Path
from typing import Any

from twisted.logger import capturedLogs, formatEvent

from tests.api.listeners.http_listener import ListenerCase, in_thread, reactor
from tests.net.samples import free_port
from tests.patience import WAIT_S
from txvbcast.admin_client import local_proof
from txvbcast.admin_client.local_node import dial
from txvbcast.admin_client.local_trust import UntrustedListener
from txvbcast.api.listeners import listener_set, local_socket
from txvbcast.config import Address

GET = b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\nConnection: close\r\n\r\n"
REFUSED = "use https://127.0.0.1"


def body(connection: socket.socket, *chunks: bytes) -> str:
    """Send the chunks, and return the last line of the response."""
    with connection, connection.makefile("rb") as response:
        for chunk in chunks:
            connection.sendall(chunk)
        return response.read().decode().rpartition("\r\n")[2]


class LocalSocketCase(ListenerCase):
    """The local socket without the rest of a node."""

    def setUp(self) -> None:
        super().setUp()
        self.data_dir = Path(self.mktemp())
        self.data_dir.mkdir()
        self.secret_file = self.data_dir / local_socket.SECRET_NAME

    def open(self, host: str, port: int, **options: bool) -> Any:
        """Open the local socket of a node whose HTTP address is ``host`` and ``port``."""
        listening = listener_set.listen_on_local_socket(
            reactor, Address(host, port), self.listeners(**options).for_local_socket(self.site), 5, self.data_dir
        )
        self.addCleanup(listening.stopListening)
        return listening

    async def response(self, host: str, port: int) -> str:
        """Return the response body from the local socket, or an empty string if no trusted socket is found."""

        def ask() -> str:
            connection = dial(host, port, 20)
            return "" if connection is None else body(local_proof.proven(connection, 20), GET)

        found: str = await in_thread(ask)
        return found


class LocalSocketTests(LocalSocketCase):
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


class ProofTests(LocalSocketCase):
    """The proof that a client can read the node's files."""

    def setUp(self) -> None:
        super().setUp()
        self.port = free_port()
        self.listening = self.open("192.0.2.1", self.port)
        self.secret = self.secret_file.read_bytes().partition(b"\n")[2]

    def connect(self) -> socket.socket:
        connection = dial("127.0.0.1", self.port, WAIT_S)
        assert connection is not None
        return connection

    def hide_process(self) -> None:
        """Make the node's process invisible, as it is from another PID namespace."""
        self.patch(local_proof, "pid_of", lambda connection: 0)

    async def sent_to_impostor(self, host: str) -> bytes:
        """Return the request that a listener gets if it holds the name for ``host``, and names the node's directory."""
        self.hide_process()

        def impersonate(listener: socket.socket) -> bytes:
            with listener.accept()[0] as first:
                first.recv(100)
                first.sendall(local_socket.PROOF_START + bytes(self.data_dir.absolute()))
            with listener.accept()[0] as second, second.makefile("rb") as request:
                return b"".join(iter(request.readline, b"\r\n"))

        with socket.create_server(local_socket.socket_name(host, self.port), family=socket.AF_UNIX) as listener:
            listener.settimeout(WAIT_S)
            sent = in_thread(impersonate, listener)
            await self.response("127.0.0.1", self.port)
            found: bytes = await sent
            return found

    async def test_own_user_without_the_secret_is_a_plaintext_client(self) -> None:
        for start in (b"", b"?" + b"0" * 64 + b"\r\n", b"?" + self.secret[:-1] + b"\r\n", b"?\xff\r\n"):
            self.assertIn(REFUSED, await in_thread(body, self.connect(), start + GET))

    async def test_secret_may_arrive_in_pieces(self) -> None:
        pieces = [bytes([each]) for each in b"?" + self.secret + b"\r\n"]
        self.assertEqual(await in_thread(body, self.connect(), *pieces, GET), "local")

    async def test_client_that_can_inspect_the_node_needs_no_disk(self) -> None:
        self.secret_file.unlink()
        self.assertEqual(await self.response("127.0.0.1", self.port), "local")

    async def test_other_client_needs_the_private_file(self) -> None:
        self.hide_process()
        self.assertEqual(self.secret_file.stat().st_mode & 0o777, 0o600)
        self.assertEqual(await self.response("127.0.0.1", self.port), "local")
        self.secret_file.unlink()
        self.assertIn(REFUSED, await self.response("127.0.0.1", self.port))

    async def test_socket_opens_although_the_file_cannot_be_written(self) -> None:
        self.data_dir, port = self.data_dir / "missing", free_port()
        self.open("127.0.0.1", port)
        self.assertEqual(await self.response("127.0.0.1", port), "local")

    async def test_listener_under_another_name_is_sent_no_secret(self) -> None:
        self.assertEqual(await self.sent_to_impostor("127.0.0.1"), GET[:-2])

    async def test_successor_on_the_name_is_sent_only_a_revoked_secret(self) -> None:
        self.listen(self.listeners().for_http(self.site))  # the site closes its connections with its last port
        idle = self.connect()
        await self.response("127.0.0.1", self.port)  # so the idle connection has been accepted
        await self.listening.stopListening()
        sent = await self.sent_to_impostor("")
        self.assertIn(self.secret, sent)
        self.assertIn(REFUSED, await in_thread(body, idle, sent + b"\r\n"))
        self.open("192.0.2.1", self.port)
        self.assertIn(REFUSED, await in_thread(body, self.connect(), sent + b"\r\n"))
