"""Take over a real etcd in each security mode, join a host, lose and restore both, and compare their clients."""

import contextlib
import http.client
import json
import shutil
import ssl
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import attrs
import grpc
import yaml
from twisted.internet.threads import deferToThread

from tests.cli.join_case import JoinCase
from tests.cluster.embedded import until
from tests.cluster.running import LONG_TIMEOUT_S
from tests.net.samples import free_port
from tests.security.etcd_ca import EtcdCa, addresses
from tests.tiers import extended, thorough
from tests.tools import tool
from txvbcast.api.etcd import rpcs
from txvbcast.security.credentials import CredentialFiles
from txvbcast.service import Service

TIMEOUT_S = 60
TXN_OPS = 200


@attrs.frozen
class Mode:
    """etcd's settings.

    :ivar schemes: the scheme of each address.
    :ivar readers: the clients that etcd lets read ``app`` at the first address without a password.
    :ivar is_auth_late: whether authentication is turned on only after the move.
    """

    schemes: tuple[str, ...]
    flags: str
    has_auth: bool
    readers: set[str]
    is_auth_late: bool = False


CA = "--trusted-ca-file=ca.crt"
CERTIFIED = {"app", "stranger", "nameless"}
MODES = {
    "plaintext": Mode(("http",), "", False, {"plaintext"}),
    "plaintext_with_auth": Mode(("http",), "", True, set()),
    "plaintext_with_auth_after_the_move": Mode(("http",), "", True, set(), is_auth_late=True),
    "tls": Mode(("https",), "--tls-min-version=TLS1.3", False, {"anonymous", "foreign", "expired", *CERTIFIED}),
    "tls_with_auth": Mode(("https",), "", True, set()),
    "certificates": Mode(("https",), CA, False, CERTIFIED),
    "certificates_with_auth": Mode(("https",), f"{CA} --client-cert-auth", True, {"app"}),
    "certificates_and_plaintext": Mode(("https", "http"), f"{CA} --client-cert-auth", False, CERTIFIED),
    "certificates_without_names_and_plaintext_with_auth": Mode(("https", "http"), CA, True, set()),
}
#: The modes that only combine the settings of others.
THOROUGH_MODES = ("plaintext", "plaintext_with_auth", "tls_with_auth", "certificates", "certificates_and_plaintext")


@attrs.frozen
class Client:
    """A client of one address, which uses TLS if it has a CA."""

    address: str
    ca: Path | None
    files: CredentialFiles | None = None

    def channel(self) -> Any:
        options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
        if self.ca is None:
            return grpc.insecure_channel(self.address, options)
        paths = (self.ca, self.files.key, self.files.certificate) if self.files else (self.ca,)
        return grpc.secure_channel(self.address, grpc.ssl_channel_credentials(*map(Path.read_bytes, paths)), options)

    def is_served(self, path: str, body: object = None, token: str = "", tls12: bool = False) -> bool:
        """Return whether a request over HTTP/1.1 succeeds."""
        connection = http.client.HTTPConnection(self.address, timeout=TIMEOUT_S)
        if self.ca is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(self.ca)
            context.maximum_version = ssl.TLSVersion.TLSv1_2 if tls12 else ssl.TLSVersion.TLSv1_3
            if self.files:
                context.load_cert_chain(self.files.certificate, self.files.key)
            connection = http.client.HTTPSConnection(self.address, timeout=TIMEOUT_S, context=context)
        with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
            headers = {"Authorization": token} if token else {}
            connection.request("POST" if body else "GET", path, json.dumps(body) if body else None, headers)
            with connection.getresponse() as response:
                response.read()
                return response.status == 200
        return False

    def successes(self) -> Iterator[str]:
        """Make each request without and with a password, and yield the names of those that succeed."""
        yield from ["metrics"] * self.is_served("/metrics") + ["TLS 1.2"] * self.is_served("/version", tls12=True)
        with self.channel() as channel:
            login = call(channel, rpcs.AUTHENTICATE, name="app", password="pw")
            for token in ("", login[0].token) if login else ("",):
                results = {
                    "read": call(channel, rpcs.RANGE, token, key=b"app"),
                    "write": call(channel, rpcs.PUT, token, key=b"app"),
                    "write another key": call(channel, rpcs.PUT, token, key=b"other"),
                    "snapshot": call(channel, rpcs.SNAPSHOT, token),
                    "JSON": self.is_served("/v3/kv/txn", {"compare": [{"key": "YXBw"}] * TXN_OPS}, token),
                }
                for count in (TXN_OPS, TXN_OPS + 1):
                    puts = [{"request_put": {"key": b"app%d" % each}} for each in range(count)]
                    results[f"{count} puts"] = call(channel, rpcs.TXN, token, success=puts)
                yield from (name + " with a password" * bool(token) for name, result in results.items() if result)


def call(channel: Any, method: Any, token: str = "", **fields: Any) -> list[Any]:
    """Return the responses of a gRPC call, or none if it fails."""
    stub = channel.unary_stream(method.path, method.request.SerializeToString, method.response.FromString)
    try:
        return list(stub(method.request(**fields), TIMEOUT_S, [("token", token)] if token else []))
    except grpc.RpcError:
        return []


@extended
class AccessTests(JoinCase):
    timeout = 300

    async def create(self, name: str) -> None:
        self.ca = EtcdCa(self.folder / "etcd")
        self.server = self.ca.issue("server", addresses(*(f"127.0.0.{k}" for k in range(1, 5))))
        self.certificates = {
            "anonymous": None,
            "nameless": self.ca.issue(""),
            "expired": self.ca.issue("root", days=-1),
            "foreign": EtcdCa(self.folder / "foreign").issue("root"),
            **{name: self.ca.issue(name) for name in ("app", "stranger")},
        }

    def start_etcd(self, mode: Mode) -> subprocess.Popen[bytes]:
        """Start etcd with its addresses in the environment, and relative paths in its flags. Save ``etcd.db``."""
        self.ports = [free_port() for _ in mode.schemes]
        urls = [f"{scheme}://127.0.0.1:{port}" for scheme, port in zip(mode.schemes, self.ports, strict=True)]
        flags = (
            f"{mode.flags} --cert-file server.crt --key-file=server.key --max-txn-ops={TXN_OPS} --unsafe-no-fsync "
            "--bcrypt-cost=4 --listen-peer-urls=http://127.0.0.1:0"
        )
        environment = {"ETCD_LISTEN_CLIENT_URLS": ",".join(urls), "ETCD_ADVERTISE_CLIENT_URLS": urls[0]}
        environment["ETCD_ROOT_PASSWORD"] = "not for etcd"
        with (self.folder / "etcd.log").open("wb") as log:
            etcd = subprocess.Popen(
                [tool("etcd"), *flags.split()], cwd=self.folder / "etcd", env=environment, stderr=log
            )
        self.addCleanup(etcd.wait)
        self.addCleanup(etcd.kill)
        until_s = time.monotonic() + TIMEOUT_S
        for scheme, port in zip(mode.schemes, self.ports, strict=True):
            client = Client(f"127.0.0.1:{port}", self.ca.path if scheme == "https" else None, self.server)
            while not client.is_served("/v3/kv/put", {"key": "YXBw"}):
                self.assertLess(time.monotonic(), until_s, "etcd did not start")
                time.sleep(0.05)
        with client.channel() as channel:
            self.add_users(channel)
            token = ""
            if mode.has_auth and not mode.is_auth_late:
                self.assertTrue(call(channel, rpcs.AUTH_ENABLE))
                token = call(channel, rpcs.AUTHENTICATE, name="root", password="pw")[0].token
            self.save(channel, "etcd.db", token)
            if mode.is_auth_late:
                self.assertTrue(call(channel, rpcs.AUTH_ENABLE))
        return etcd

    def add_users(self, channel: Any) -> None:
        """Add root, and the user app, who may read all keys and write its own."""
        for name in ("root", "app"):
            self.assertTrue(call(channel, rpcs.ROLE_ADD, name=name))
            self.assertTrue(call(channel, rpcs.USER_ADD, name=name, password="pw"))
            self.assertTrue(call(channel, rpcs.USER_GRANT_ROLE, user=name, role=name))
        for kind, key, end in (("READWRITE", b"app", b"apq"), ("READ", b"\0", b"\0")):
            permission = {"permType": kind, "key": key, "range_end": end}
            self.assertTrue(call(channel, rpcs.ROLE_GRANT_PERMISSION, name="app", perm=permission))

    def save(self, channel: Any, name: str, token: str = "") -> None:
        (self.folder / name).write_bytes(b"".join(each.blob for each in call(channel, rpcs.SNAPSHOT, token)))

    def successes(self, host: str, ca: Path) -> set[tuple[int, str, str]]:
        """Return the address's index, the client and the request of everything that a host serves."""
        found = set()
        for index, port in enumerate(self.ports):
            clients = {name: Client(f"{host}:{port}", ca, files) for name, files in self.certificates.items()}
            clients["plaintext"] = Client(f"{host}:{port}", None)
            found |= {(index, name, request) for name, client in clients.items() for request in client.successes()}
        return found

    def configure(self, name: str, **sections: dict[str, object]) -> None:
        file = self.host(name).config().file
        settings = yaml.safe_load(file.read_text())
        file.write_text(yaml.safe_dump(settings | {key: settings.get(key, {}) | new for key, new in sections.items()}))

    async def restore(self, name: str, file: str, *options: object) -> Any:
        where = ("--host", f"127.0.0.{name[1]}", "--port", self.port)
        result = await self.on(name, "restore", self.folder / file, *where, "--keep-access", "--json", *options)
        return json.loads(result.stdout)["from_etcd" if options else "etcd"]

    async def check(self, mode: Mode) -> None:
        etcd, saved = await deferToThread(self.start_etcd, mode), self.folder / "etcd.env"
        expected = await deferToThread(self.successes, "127.0.0.1", self.ca.path)
        self.assertEqual({name for index, name, what in expected if (index, what) == (0, "read")}, mode.readers)
        self.assertIn(f"{TXN_OPS} puts" + " with a password" * mode.has_auth, {what for _, _, what in expected})
        rehearsal = await self.restore("h1", "etcd.db", "--from-etcd", etcd.pid, "--dry-run", "--save-settings", saved)
        self.assertEqual((saved.stat().st_mode & 0o777, "PASSWORD" in saved.read_text()), (0o600, False))
        etcd.kill()
        etcd.wait()

        self.assertEqual(await self.restore("h1", "etcd.db", "--from-etcd", saved), rehearsal)
        if mode.is_auth_late:
            self.configure("h1", etcd={"authentication": True})
        second = await self.check_hosts("h1", "h2", mode, expected)
        await self.check_record(saved, mode)

        for name, service in (("h2", second), ("h1", self.signer)):
            await service.stopService()
            shutil.rmtree(self.host(name).home)
        report = await self.restore("h3", "again.backup")
        self.assertEqual("issue a server certificate for 127.0.0.3" in str(report), "https" in mode.schemes)
        if "https" in mode.schemes:
            self.supply_certificate("h3")
        await self.check_hosts("h3", "h4", mode, expected)

    def supply_certificate(self, name: str) -> None:
        self.configure(name, etcd={"cert": str(self.server.certificate), "key": str(self.server.key)})

    async def check_hosts(self, restored: str, joining: str, mode: Mode, expected: object) -> Service:
        """Start a restored host, join another, and check which clients they serve. Return the joined node."""
        self.hosts = [f"127.0.0.{name[1]}" for name in (restored, joining)]
        self.address = f"{self.hosts[0]}:{self.port + 2}"
        await (await self.start(restored)).stopService()  # the first election after a restore takes three timeouts
        self.configure(restored, heartbeat={"timeout": f"{LONG_TIMEOUT_S}s"})
        self.signer = await self.start(restored)
        joined = await self.on(joining, "join", await self.invite(), "--host", self.hosts[1])
        second = await self.start(joining)
        ids = [1, second.config.node_id]
        await until(lambda: second.status()["settings"]["compared"] == ids)
        self.assertEqual(f"issue a server certificate for {self.hosts[1]}" in joined.stdout, "https" in mode.schemes)
        if "https" in mode.schemes:
            self.assertEqual([each["key"] for each in second.status()["settings"]["differences"]], ["etcd.cert"])
            self.supply_certificate(joining)
            second.reload()
        self.assertEqual(second.status()["settings"], {"compared": ids, "differences": []})
        await until(lambda: all(each["voter"] for each in second.status()["members"]))

        certs = self.host(restored).certs
        both = self.folder / "both.crt"  # so that only the server can be the reason for a refusal
        both.write_text(self.ca.path.read_text() + certs.ca.read_text())
        for host in self.hosts:
            self.assertEqual(await deferToThread(self.successes, host, both), expected, host)
            await deferToThread(self.check_own_credentials, host, both, certs.files("admin"), mode)
        return second

    def check_own_credentials(self, host: str, ca: Path, admin: CredentialFiles, mode: Mode) -> None:
        """The cluster's certificates work at every address, and etcd's passwords work on no other port."""
        for port in self.ports:
            with Client(f"{host}:{port}", ca, admin).channel() as channel:
                urls = [each.clientURLs[0] for each in call(channel, rpcs.MEMBER_LIST)[0].members]
                self.assertEqual(urls, [f"{mode.schemes[0]}://{each}:{self.ports[0]}" for each in self.hosts])
                self.save(channel, "again.db")
        self.assertTrue(Client(f"{host}:{self.port + 2}", ca, admin).is_served("/v1/kv/app"))
        self.assertFalse(Client(f"{host}:{self.port + 2}", ca).is_served("/v1/kv/app", token="Basic YXBwOnB3"))

    async def check_record(self, saved: Path, mode: Mode) -> None:
        """Both kinds of backup of the joined node record whether etcd had authentication."""
        self.address = f"127.0.0.2:{self.port + 2}"
        await self.vbcast("backup", self.folder / "again.backup")
        for file in ("again.db", "again.backup"):
            report = await self.restore("h3", file, "--from-etcd", saved, "--dry-run")
            self.assertEqual(report["settings"]["etcd.authentication"], str(mode.has_auth).lower())
            self.assertNotIn("unknown", str(report["warnings"]))


for _name, _mode in MODES.items():
    setattr(AccessTests, f"test_same_clients_are_served_for_{_name}", lambda self, mode=_mode: self.check(mode))
for _name in THOROUGH_MODES:
    thorough(getattr(AccessTests, f"test_same_clients_are_served_for_{_name}"))
