"""Clients of every kind, of nodes that take them with TLS alone; and what each says when something is wrong."""

from __future__ import annotations

import datetime
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import attrs
from twisted.internet.threads import deferToThread

from tests.client.asyncio_loop import LoopThread
from tests.client.test_client import ClientCase
from tests.security.certified import NOW, TOKEN, Users, certified, directory, program
from txvbcast.api.listeners.authentication import Authenticator
from txvbcast.client import Credentials, Unreachable, aio, blocking, connect
from txvbcast.errors import ConfigError
from txvbcast.security.access import AuthContext
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.files import read_certificates, read_key
from txvbcast.security.identity import NodeIdentity
from txvbcast.service import Service, api_servers

Connect = Callable[..., Awaitable[Any]]


class Admin(Users):
    """The token is that of a user whom every cluster has."""

    def by_token(self, token: str) -> AuthContext:
        return attrs.evolve(super().by_token(token), user="admin")


class TlsCase(ClientCase):
    """A closed cluster of one node: what others add is tested elsewhere."""

    insecure = False

    def setUp(self) -> None:
        super().setUp()
        self.there = directory(Path(self.mktemp()), self.configs[0].cluster_id)
        protocol = self.configs[0].protocol
        alone = attrs.evolve(self.configs[0], protocol=attrs.evolve(protocol, members=protocol.members[:1]))
        self.configs = [certified(alone, self.there, self.insecure)]
        self.registers = self.registers[:1]
        self.patch(api_servers, "Authenticator", lambda access, clock: Authenticator(Admin(), clock))

    async def connections(self) -> dict[str, Connect]:
        """``connect`` of each kind of client; each client is closed with the test."""
        thread = LoopThread()
        self.addCleanup(deferToThread, thread.stop)
        endpoint = self.endpoint(1)

        async def twisted(**options: Any) -> Any:
            client = await connect(endpoint, **options)
            self.addCleanup(client.close)
            return client.put, client.get

        async def plain(**options: Any) -> Any:
            client = await deferToThread(blocking.connect, endpoint, **options)
            self.addCleanup(client.close)
            return lambda *args: deferToThread(client.put, *args), lambda *args: deferToThread(client.get, *args)

        async def on_asyncio(**options: Any) -> Any:
            client: aio.Client = await thread.call(aio.connect, endpoint, **options)
            self.addCleanup(thread.call, client.close)
            return lambda *args: thread.call(client.put, *args), lambda *args: thread.call(client.get, *args)

        return {"twisted": twisted, "blocking": plain, "asyncio": on_asyncio}

    async def refused(self, wanted: str, **options: Any) -> None:
        """Each kind of client says that, on one line."""
        for name, connecting in (await self.connections()).items():
            with self.assertRaises(Unreachable) as caught:
                await connecting(**options)  # at once, and not after its timeout
            said = str(caught.exception)
            self.assertIn(wanted, said, name)
            self.assertTrue(said.isprintable(), name)


class Closed(TlsCase):
    """Nodes that take nobody without TLS."""

    async def test_all_clients(self) -> None:
        """With a certificate, and with a token; large values are cut into many records."""
        await self.start()
        value = bytes(range(256)) * 5000
        for name, connecting in (await self.connections()).items():
            for credentials in (program(self.there), program(self.there, None, TOKEN)):
                put, get = await connecting(tls=credentials)
                await put(name, value)
                self.assertEqual((await get(name)).value, value)

    async def test_without_tls(self) -> None:
        await self.start()
        await self.refused("refused: this port takes clients with TLS alone: give connect() the argument tls=")

    async def test_nobody(self) -> None:
        """Who says nothing of himself, or has a wrong token."""
        await self.start()
        await self.refused("refused: the client does not say who it is", tls=program(self.there, None))
        await self.refused("refused: nobody has this token", tls=program(self.there, None, "wrong"))

    async def test_another_authority(self) -> None:
        """The client does not believe the node; and the node does not believe the client."""
        await self.start()
        other = directory(Path(self.mktemp()), self.configs[0].cluster_id)
        await self.refused("certificate is not of an authority that this end believes", tls=program(other))
        other.ca.write_bytes(other.ca.read_bytes() + self.there.ca.read_bytes())
        await self.refused("the other end does not believe this end's authority", tls=program(other))

    async def test_another_cluster(self) -> None:
        """One authority may have several; a program's own certificate says which one it wants."""
        await self.start()
        other = directory(Path(self.mktemp()), "f" * 32)
        files = other.files("admin")
        both = files.ca.read_bytes() + self.there.ca.read_bytes()
        files.ca.write_bytes(both)
        await self.refused(f"the other end is node 1 of cluster {self.configs[0].cluster_id}", tls=program(other))


class Expired(TlsCase):
    """A node whose certificate is too old."""

    async def test_expired(self) -> None:
        then = NOW - datetime.timedelta(days=3000)
        old = Path(self.mktemp())
        old.mkdir()
        there = CertDirectory(old)
        there.found("rack", self.configs[0].cluster_id, then)
        there.add_node(NodeIdentity(self.configs[0].cluster_id, 1), then, ["127.0.0.1"])
        files = there.files("node1")
        node = Service(self.configs[0], self.registers, on_halt=self.fail)
        node._components.credentials = attrs.evolve(
            node._components.credentials, chain=read_certificates(files.certificate), key=read_key(files.key)
        )
        self.services.append(node)
        node.startService()
        await node.listening
        await self.refused("the other end's certificate has expired", tls=Credentials(there.ca))


class Open(TlsCase):
    """Nodes that take both."""

    insecure = True

    async def test_both(self) -> None:
        await self.start()
        for connecting in (await self.connections()).values():
            for options in ({}, {"tls": program(self.there)}):
                put, get = await connecting(**options)
                await put("k", b"v")
                self.assertEqual((await get("k")).value, b"v")


class NoTls(ClientCase):
    """Nodes that know no TLS."""

    refused = TlsCase.refused
    connections = TlsCase.connections

    async def test_tls_to_a_plain_port(self) -> None:
        await self.start()
        there = directory(Path(self.mktemp()), self.configs[0].cluster_id)
        await self.refused("the other end does not speak TLS", tls=program(there))

    def test_arguments(self) -> None:
        """What cannot be used is refused at once, and says why."""
        there = directory(Path(self.mktemp()), self.configs[0].cluster_id)
        for connecting in (connect, blocking.connect):
            with self.assertRaises(TypeError):
                connecting("tcp:127.0.0.1:1", tls=there.ca)  # type: ignore[arg-type]
        for arguments, wanted in (
            ({}, "ca: the file with the cluster's authority"),
            ({"ca": there.ca, "key": there.ca}, "cert: the file that goes with key"),
            ({"ca": there.ca, "token": "a b"}, "a token has at most"),
            ({"ca": there.path / "none"}, "none: is not there"),
            ({"cert": there.files("admin").certificate, "key": there.ca_key}, "does not belong to the key"),
        ):
            caught = self.assertRaises(ConfigError, Credentials, **arguments)
            self.assertIn(wanted, str(caught))
