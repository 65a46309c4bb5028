"""Tests of a complete TLS-only node's ports with real clients."""

import os
import socket
import subprocess
import sys

from twisted.internet.threads import deferToThread

from tests import ROOT
from tests.client.test_tls import TlsCase
from tests.patience import WAIT_S
from tests.security.certified import NOW, TOKEN, program
from txvbcast.service import api_servers


class TlsOnlyNodeTests(TlsCase):
    """A TLS-only node, accessed by client libraries and by commands in subprocesses."""

    async def vbcast(self, *words: str, **environment: str) -> tuple[int, str]:
        """Run ``vbcast``, and return its exit code and combined output."""

        def run() -> tuple[int, str]:
            command = [sys.executable, "-m", "txvbcast.cli.main", *words]
            known = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), **environment}
            ran = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, env=known, cwd=ROOT)
            return ran.returncode, ran.stdout + ran.stderr

        return await deferToThread(run)

    async def test_commands_work_through_the_local_socket_or_with_a_certificate(self) -> None:
        await self.start()
        node = str(self.configs[0].listen.http)
        code, response = await self.vbcast("kv", "put", "k", "v", "--node", node)
        self.assertEqual(code, 0, response)
        admin = str(self.there.files("admin").certificate.absolute())
        self.assertEqual(await self.vbcast("--node", node, "kv", "get", "k", VBCAST_CERT=admin), (0, "v"))

    async def test_node_without_its_local_socket_is_still_reachable_by_tls(self) -> None:
        taken = OSError(98, "Address already in use")

        def listen(*args: object) -> None:
            raise taken

        self.patch(api_servers, "listen_on_local_socket", listen)
        await self.start()
        node = str(self.configs[0].listen.http)
        code, response = await self.vbcast("status", "--node", node)
        self.assertEqual(code, 2)
        self.assertIn(f"{node} requires TLS; pass your certificate with --cert FILE", response)
        admin = str(self.there.files("admin").certificate.absolute())
        code, response = await self.vbcast("status", "--node", node, "--cert", admin)
        self.assertEqual(code, 0, response)

    async def test_renewed_certificate_is_presented_after_a_reload(self) -> None:
        await self.start()
        address = self.configs[0].listen.http
        context = program(self.there).context

        def shown() -> bytes | None:
            with (
                socket.create_connection((address.host, address.port), WAIT_S) as tcp,
                context.wrap_socket(tcp) as tls,
            ):
                return tls.getpeercert(binary_form=True)

        before = await deferToThread(shown)
        self.there.renew("node1", NOW)
        self.assertEqual(self.services[0].reload().changed, ("security",))
        self.assertEqual(self.services[0].reload().changed, ())
        self.assertNotEqual(await deferToThread(shown), before)

    async def test_existing_clients_reconnect_after_ca_rotation(self) -> None:
        """Clients also reload their certificate files."""
        await self.start()
        programs = {"certificate": program(self.there), "token": program(self.there, None, TOKEN)}
        connections = await self.connections()
        for credentials in programs.values():
            for connecting in connections.values():
                await connecting(tls=credentials)
        self.there.rotate_ca(NOW)
        for name in self.there.names():
            self.there.renew(name, NOW)
        self.there.retire()
        self.services[0].reload()
        for shown, credentials in programs.items():
            for kind, connecting in connections.items():
                put, _ = await connecting(tls=credentials)
                await put(f"{kind} with a {shown}", b"v")

    async def test_client_keeps_its_old_credentials_while_key_and_certificate_mismatch(self) -> None:
        await self.start()
        credentials = program(self.there)
        connections = await self.connections()
        for connecting in connections.values():
            await connecting(tls=credentials)
        self.there.files("admin").key.write_bytes(self.there.files("node1").key.read_bytes())
        for connecting in connections.values():
            put, _ = await connecting(tls=credentials)
            await put("k", b"v")
