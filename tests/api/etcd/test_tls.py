"""Tests of the etcd API port with TLS, using etcdctl, grpcio and curl."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

import grpc
from twisted.internet import reactor as _reactor
from twisted.internet.task import Clock
from twisted.internet.threads import deferToThread
from twisted.trial import unittest

from tests.api.grpc import in_memory_port
from tests.api.grpc.in_memory_port import Services, put
from tests.patience import WAIT_S
from tests.security.certified import TOKEN, Users, directory, shown
from tests.security.samples import CLUSTER
from tests.tiers import extended
from tests.tools import tool
from txvbcast.api.etcd.port import EtcdPort
from txvbcast.api.etcd.rpcs import UNARY
from txvbcast.api.listeners.authentication import FAILURES_MAX, Authenticator
from txvbcast.api.listeners.listener_set import ListenerSet
from txvbcast.security.access import NOBODY, OPEN, AuthContext, Open, Trust

reactor: Any = _reactor


def program(name: str, package: str) -> str:
    """Return the path of an installed program.

    :raises SkipTest: if it is not installed.
    """
    path = shutil.which(name)
    if path is None:
        raise unittest.SkipTest(f"{name} is not installed: it is in {package}")
    return path


class TlsCase(unittest.TestCase):
    """Base class with a TLS-only port whose services record their callers."""

    timeout = 60

    def setUp(self) -> None:
        self.certs = directory(Path(self.mktemp()).absolute(), CLUSTER)
        self.services = Services()
        self.address = self.listen(is_open=False)

    def listen(self, is_open: bool, has_tls: bool = True) -> str:
        documents = {"/version": lambda request: (200, "application/json", b"{}")}
        by_token = Authenticator(Users(), Clock()).by_token  # the clock never advances
        port = EtcdPort(self.services.methods(), documents, reactor, by_token=by_token)
        credentials = shown(self.certs) if has_tls else None
        listeners = ListenerSet(reactor, credentials, is_open, "127.0.0.1", Open())
        listening = reactor.listenTCP(0, listeners.for_etcd(port), interface="127.0.0.1")
        self.addCleanup(port.close)
        self.addCleanup(listening.stopListening)
        return f"127.0.0.1:{listening.getHost().port}"

    async def run_program(self, *args: str) -> tuple[int, str]:
        """Run a command, and return its exit code and combined output."""

        def run() -> tuple[int, str]:
            ran = subprocess.run(args, capture_output=True, text=True, timeout=WAIT_S)
            return ran.returncode, ran.stdout + ran.stderr

        return await deferToThread(run)

    @property
    def files(self) -> tuple[str, str, str]:
        """The paths of the CA certificate, and of admin's certificate and key."""
        files = self.certs.files("admin")
        return str(files.ca), str(files.certificate), str(files.key)


@extended
class EtcdctlTests(TlsCase):
    """Tests with etcdctl as the client."""

    def setUp(self) -> None:
        self.etcdctl = tool("etcdctl")
        super().setUp()

    async def put(self, endpoint: str, *args: str, timeout_s: float = WAIT_S) -> tuple[int, str]:
        timeouts = (f"--dial-timeout={timeout_s}s", f"--command-timeout={timeout_s}s")
        return await self.run_program(self.etcdctl, f"--endpoints={endpoint}", *timeouts, *args, "put", "k", "v")

    async def test_caller_is_identified_by_certificate_or_is_anonymous(self) -> None:
        ca, certificate, key = self.files
        tls = (f"--cacert={ca}", f"--cert={certificate}", f"--key={key}")
        self.assertEqual(await self.put(f"https://{self.address}", *tls), (0, "OK\n"))
        self.assertEqual(await self.put(f"https://{self.address}", tls[0]), (0, "OK\n"))
        self.assertEqual([each.auth for each in self.services.callers], [AuthContext(Trust.NAMED, "admin"), NOBODY])

    async def test_plaintext_is_rejected_with_a_hint_unless_the_port_is_insecure(self) -> None:
        code, output = await self.put(self.address, timeout_s=5)  # etcdctl retries until then
        self.assertNotEqual(code, 0)
        self.assertIn("this port is TLS-only; use https://", output)
        self.assertEqual(await self.put(self.listen(is_open=True)), (0, "OK\n"))
        self.assertEqual([each.auth for each in self.services.callers], [OPEN])


class GrpcTests(TlsCase):
    """Tests with grpcio as the client."""

    async def call(self, *metadata: tuple[str, str]) -> grpc.StatusCode:
        """Make a Put call with the given metadata, and return its status code."""
        credentials = grpc.ssl_channel_credentials(self.certs.ca.read_bytes())

        def call() -> grpc.StatusCode:
            with grpc.secure_channel(self.address, credentials) as channel:
                method = UNARY[in_memory_port.PUT]
                stub = channel.unary_unary(
                    in_memory_port.PUT, method.request.SerializeToString, method.response.FromString
                )
                try:
                    return stub.with_call(put(), metadata=metadata, timeout=WAIT_S)[1].code()
                except grpc.RpcError as error:
                    self.output = error.details()  # type: ignore[attr-defined]
                    return error.code()  # type: ignore[attr-defined]

        return await deferToThread(call)

    async def test_tokens_are_checked_per_call_and_every_invalid_one_asks_for_a_new_login(self) -> None:
        for metadata in (("token", TOKEN), ("authorization", TOKEN), ("authorization", f"Bearer {TOKEN}")):
            self.assertEqual(await self.call(metadata), grpc.StatusCode.OK)
        self.assertEqual({each.auth for each in self.services.callers}, {AuthContext(Trust.NAMED, "bob")})
        for _ in range(FAILURES_MAX + 3):
            self.assertEqual(await self.call(("token", "wrong")), grpc.StatusCode.UNAUTHENTICATED)
            self.assertEqual(self.output, "etcdserver: invalid auth token")


@extended
class CurlTests(TlsCase):
    """Tests of the JSON gateway with curl as the client."""

    def setUp(self) -> None:
        self.curl = program("curl", "Debian's package curl")
        super().setUp()

    async def fetch(self, url: str, *args: str) -> tuple[int, str]:
        return await self.run_program(self.curl, "--silent", "--show-error", *args, url)

    async def test_client_certificate_works_with_http1_http2_and_tls12(self) -> None:
        ca, certificate, key = self.files
        tls = ("--cacert", ca, "--cert", certificate, "--key", key, "--data", '{"key": "aw=="}')
        for version in (("--http1.1",), ("--http2",), ("--tls-max", "1.2")):
            code, output = await self.fetch(f"https://{self.address}/v3/kv/put", *version, *tls)
            self.assertEqual(code, 0, output)
            self.assertIn("revision", json.loads(output)["header"])
        self.assertEqual([each.auth.user for each in self.services.callers], ["admin"] * 3)

    async def test_wrong_url_scheme_gets_a_clear_error(self) -> None:
        for path in ("/version", "/v3/kv/put"):
            _, output = await self.fetch(f"http://{self.address}{path}", "--data", "{}")
            self.assertIn("use https://", json.loads(output)["message"])
        code, output = await self.fetch(f"https://{self.listen(is_open=True, has_tls=False)}/version", "--insecure")
        self.assertNotEqual(code, 0)
        self.assertIn("wrong version number", output)
