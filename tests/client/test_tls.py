"""Tests of all clients over TLS, and of their error messages when TLS or authentication fails."""

import asyncio
import datetime
import pickle
import socket
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import attrs
from twisted.internet.threads import deferToThread

from tests.client.asyncio_loop import LoopThread
from tests.client.client_case import ClientCase
from tests.security.certified import NOW, TOKEN, Users, certified, directory, program
from tests.tiers import extended
from txvbcast.admin_client.http_client import Api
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
    """A user table in which the test token belongs to ``admin``, a user that every cluster has."""

    def by_token(self, token: str) -> AuthContext:
        return attrs.evolve(super().by_token(token), user="admin")


class TlsCase(ClientCase):
    """Base class for tests with a single-node TLS-only cluster."""

    insecure = False

    def setUp(self) -> None:
        super().setUp()
        self.there = directory(Path(self.mktemp()), self.configs[0].cluster_id)
        protocol = self.configs[0].protocol
        alone = attrs.evolve(self.configs[0], protocol=attrs.evolve(protocol, members=protocol.members[:1]))
        self.configs = [certified(alone, self.there, self.insecure)]
        self.registers = self.registers[:1]
        self.patch(api_servers, "Authenticator", lambda access, clock, *_: Authenticator(Admin(), clock))

    async def connections(self) -> dict[str, Connect]:
        """Return a connect function for each kind of client. The clients are closed when the test ends."""
        thread = LoopThread()
        self.addCleanup(deferToThread, thread.stop)
        endpoint = self.endpoint(1)

        async def twisted(**options: Any) -> Any:
            client = await connect(endpoint, **options)
            self.addCleanup(client.close)
            return client.put, client.get

        async def blocking_client(**options: Any) -> Any:
            client = await deferToThread(blocking.connect, endpoint, **options)
            self.addCleanup(client.close)
            return lambda *args: deferToThread(client.put, *args), lambda *args: deferToThread(client.get, *args)

        async def asyncio_client(**options: Any) -> Any:
            client: aio.Client = await thread.call(aio.connect, endpoint, **options)
            self.addCleanup(thread.call, client.close)
            return lambda *args: thread.call(client.put, *args), lambda *args: thread.call(client.get, *args)

        return {"twisted": twisted, "blocking": blocking_client, "asyncio": asyncio_client}

    async def refused(self, wanted: str, **options: Any) -> None:
        """Check that every kind of client fails to connect with a one-line message that contains ``wanted``."""
        for name, connecting in (await self.connections()).items():
            with self.assertRaises(Unreachable) as caught:
                await connecting(**options)  # fails immediately, without waiting for the timeout
            message = str(caught.exception)
            self.assertIn(wanted, message, name)
            self.assertTrue(message.isprintable(), name)


@extended
class TlsOnlyTests(TlsCase):
    async def test_all_clients_work_with_a_certificate_or_a_token(self) -> None:
        """The value is large enough to span many TLS records."""
        await self.start()
        value = bytes(range(256)) * 5000
        for name, connecting in (await self.connections()).items():
            for credentials in (program(self.there), program(self.there, None, TOKEN)):
                put, get = await connecting(tls=credentials)
                await put(name, value)
                self.assertEqual((await get(name)).value, value)

    async def test_all_clients_work_with_unpickled_credentials(self) -> None:
        await self.start()
        for name, connecting in (await self.connections()).items():
            for credentials in (program(self.there), program(self.there, None, TOKEN)):
                put, _ = await connecting(tls=pickle.loads(pickle.dumps(credentials)))
                self.assertTrue(await put(name, b""))

    def break_another_socket(self) -> None:
        """Leave a socket's error in OpenSSL's queue, which Python reports for the thread's other connections."""
        address = "127.0.0.1", int(self.endpoint(1).rpartition(":")[2])
        with program(self.there).context.wrap_socket(socket.create_connection(address)) as other:
            socket.socket.shutdown(other, socket.SHUT_WR)
            self.assertRaises(BrokenPipeError, other.send, b"late")

    async def test_broken_tls_socket_of_the_same_thread_does_not_affect_the_asyncio_client(self) -> None:
        await self.start()
        credentials = program(self.there)

        async def use() -> None:
            async with await aio.connect(self.endpoint(1), tls=credentials) as client:
                links = set(client._links)
                self.break_another_socket()
                await client.put("key", b"value")
                self.assertEqual(set(client._links), links)

        await deferToThread(asyncio.run, use())

    async def test_broken_tls_socket_of_the_same_thread_does_not_affect_a_persistent_https_connection(self) -> None:
        await self.start()
        address = self.configs[0].listen.http
        api = Api(f"https://{address.host}:{address.port}", program(self.there))

        def use() -> None:
            with api.persistent() as node:
                node.get("/v1/status")
                self.break_another_socket()
                node.get("/v1/status")

        await deferToThread(use)

    async def test_broken_tls_socket_of_the_same_thread_does_not_affect_the_blocking_client(self) -> None:
        await self.start()
        credentials = program(self.there)

        def use() -> bytes:
            with blocking.connect(self.endpoint(1), tls=credentials) as client:
                self.break_another_socket()
                client.put("key", b"value")
                return client.get("key").value

        self.assertEqual(await deferToThread(use), b"value")

    async def test_plaintext_client_is_rejected(self) -> None:
        await self.start()
        await self.refused("refused: this port requires TLS; pass tls= to connect()")

    async def test_client_without_identity_or_with_a_wrong_token_is_rejected(self) -> None:
        await self.start()
        await self.refused("refused: authentication required: configure the client", tls=program(self.there, None))
        await self.refused("refused: invalid token", tls=program(self.there, None, "wrong"))

    async def test_untrusted_ca_is_rejected_by_either_side(self) -> None:
        await self.start()
        other = directory(Path(self.mktemp()), self.configs[0].cluster_id)
        await self.refused("certificate was not issued by a trusted CA", tls=program(other))
        other.ca.write_bytes(other.ca.read_bytes() + self.there.ca.read_bytes())
        await self.refused("the other end does not trust this end's CA", tls=program(other))

    async def test_node_of_another_cluster_is_rejected(self) -> None:
        """A CA may sign for several clusters. The client's own certificate says which one it expects."""
        await self.start()
        other = directory(Path(self.mktemp()), "f" * 32)
        files = other.files("admin")
        both = files.ca.read_bytes() + self.there.ca.read_bytes()
        files.ca.write_bytes(both)
        await self.refused(f"the other end is node 1 of cluster {self.configs[0].cluster_id}", tls=program(other))


@extended
class ExpiredCertificateTests(TlsCase):
    async def test_node_with_an_expired_certificate_is_rejected(self) -> None:
        then = NOW - datetime.timedelta(days=3000)
        old = Path(self.mktemp())
        old.mkdir()
        there = CertDirectory(old)
        there.create_ca("rack", self.configs[0].cluster_id, then)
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


@extended
class InsecureWithTlsTests(TlsCase):
    insecure = True

    async def test_plaintext_and_tls_clients_are_both_accepted(self) -> None:
        await self.start()
        for connecting in (await self.connections()).values():
            for options in ({}, {"tls": program(self.there)}):
                put, get = await connecting(**options)
                await put("k", b"v")
                self.assertEqual((await get("k")).value, b"v")


@extended
class NoTlsTests(ClientCase):
    refused = TlsCase.refused
    connections = TlsCase.connections

    async def test_tls_client_reports_a_plaintext_port(self) -> None:
        await self.start()
        there = directory(Path(self.mktemp()), self.configs[0].cluster_id)
        await self.refused("the other end does not speak TLS", tls=program(there))

    def test_invalid_credentials_are_rejected_with_a_reason(self) -> None:
        there = directory(Path(self.mktemp()), self.configs[0].cluster_id)
        for connecting in (connect, blocking.connect):
            with self.assertRaises(TypeError):
                connecting("tcp:127.0.0.1:1", tls=there.ca)  # type: ignore[arg-type]
        for arguments, wanted in (
            ({}, "ca (the cluster's CA certificate file)"),
            ({"ca": there.ca, "key": there.ca}, "cert (the certificate file for key)"),
            ({"ca": there.ca, "token": "a b"}, "token must be at most"),
            ({"ca": there.path / "none"}, "none: no such file"),
            ({"cert": there.files("admin").certificate, "key": there.ca_key}, "does not match the key"),
        ):
            caught = self.assertRaises(ConfigError, Credentials, **arguments)
            self.assertIn(wanted, str(caught))
