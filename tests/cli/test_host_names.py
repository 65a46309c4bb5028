"""Tests of a node whose client-facing ports have a host name with several addresses."""

import contextlib
import socket
from typing import Any

from twisted.internet.defer import succeed
from twisted.internet.threads import deferToThread
from twisted.logger import capturedLogs, formatEvent

from tests.cli.join_case import JoinCase
from tests.tiers import extended
from txvbcast.net import listening
from txvbcast.service import tcp_ports

FIRST, IN_USE, LOOPBACK, EXTERNAL = HOSTS = tuple(f"127.0.0.{k}" for k in (1, 2, 3, 4))


def responds(host: str, port: int) -> bool:
    with contextlib.suppress(ConnectionError), socket.create_connection((host, port), 30) as connection:
        connection.sendall(b"GET /health HTTP/1.1\r\nHost: localhost\r\n\r\n")
        return bool(connection.recv(1))
    return False


@extended
class HostNameTests(JoinCase):
    async def serving(self, host: str) -> list[bool]:
        """Return whether the HTTP port and the etcd port respond at an address."""
        return [await deferToThread(responds, host, self.port + offset) for offset in (2, 3)]

    async def test_further_addresses_are_optional_and_an_open_port_gains_only_loopback(self) -> None:
        await self.signer.stopService()
        self.patch(listening, "resolve", lambda reactor, host, port: succeed(HOSTS))
        self.patch(tcp_ports, "is_loopback", lambda host: host != EXTERNAL)
        self.addCleanup(socket.create_server((IN_USE, self.port + 1)).close)
        file: Any = self.signer.config.file
        file.write_text(f"{file.read_text()}etcd: {{admit_plaintext: true}}\n")
        with capturedLogs() as events:
            node = await self.start("h1")
        self.assertIn(f"listen.client: cannot listen at {IN_USE}", "".join(map(formatEvent, events)))
        self.assertEqual((await self.serving(LOOPBACK), await self.serving(EXTERNAL)), ([True, True], [True, False]))
        file.write_text(f"{file.read_text()}insecure: true\n")
        node.reload()
        self.assertEqual((await self.serving(LOOPBACK), await self.serving(EXTERNAL)), ([True, True], [False, False]))
