"""Tests of the etcd port's addresses, own certificates and admitting settings, on a real node."""

import contextlib
import http.client
import json
import socket
import ssl
import subprocess
from pathlib import Path
from typing import Any

import attrs
import yaml
from click.testing import CliRunner
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from prometheus_client.parser import text_string_to_metric_families
from twisted.internet.threads import deferToThread
from twisted.logger import capturedLogs, formatEvent
from twisted.trial import unittest
from wsproto import ConnectionType, WSConnection
from wsproto.events import AcceptConnection, Request, TextMessage

from tests.cli.join_case import JoinCase
from tests.cluster.embedded import until
from tests.patience import WAIT_S
from tests.security.etcd_ca import NO_SIGNING, EtcdCa, addresses
from tests.tiers import extended
from tests.tools import tool
from txvbcast.api.etcd.rpcs import UNARY
from txvbcast.cli.main import root
from txvbcast.config import Address
from txvbcast.config.file import parse
from txvbcast.errors import ConfigError
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.credentials import CredentialFiles
from txvbcast.security.expiry import now
from txvbcast.security.identity import NodeIdentity, UserIdentity, uri_of
from txvbcast.service import certificates

PUT = "/v3/kv/put", {"key": "aw=="}
USERS = "/v3/auth/user/list", {}
#: etcd's errors for a caller without a user, and for one without the permission.
ANONYMOUS, DENIED = "etcdserver: user name is empty", "etcdserver: permission denied"


class SettingsTests(unittest.SynchronousTestCase):
    def parse(self, etcd: str, more: str = "") -> Any:
        return parse(
            "cluster: {name: c, id: c}\nnode: {id: 1}\nmembers: [{id: 1, name: a, peer: a:1}]\ndata_dir: d\n"
            f"insecure: true\nlisten: {{peer: a:1, client: a:2, http: a:3, etcd: {etcd}}}\n{more}",
            "f",
        )

    def test_single_address_is_not_a_tuple(self) -> None:
        self.assertEqual([self.parse(each).listen.etcd for each in ("a:4", "[a:4]")], [Address("a", 4)] * 2)

    def test_first_address_that_is_not_loopback_is_advertised(self) -> None:
        for written, advertised in (
            ('[localhost:4, "[::1]:4", 127.0.0.2:4, 192.0.2.1:4, 192.0.2.2:4]', "192.0.2.1:4"),
            ('[0.0.0.0:4, "[::]:4"]', "0.0.0.0:4"),
            ("[127.0.0.2:4, 127.0.0.1:4]", "127.0.0.2:4"),
        ):
            self.assertEqual(str(self.parse(written).advertised.etcd), advertised)

    def test_invalid_settings_are_explained(self) -> None:
        for written, more, error in (
            ("[]", "", "listen.etcd: expected HOST:PORT, or a list of them, got an empty list"),
            ("[a:4, b]", "", "listen.etcd[1]: expected HOST:PORT"),
            ("[0.0.0.0:4, 127.0.0.1:4]", "", "listen.etcd[1]: 127.0.0.1:4 clashes with listen.etcd[0]"),
            ("[a:4, a:3]", "", "listen.etcd[1]: a:3 clashes with listen.http"),
            ("a:4", "etcd: {key: k}", "etcd.key: needs etcd.cert"),
            ("a:4", "etcd: {admit_certificates: true}", "etcd.admit_certificates: needs etcd.client_ca"),
            ("a:4", "etcd: {client_ca: c}", "etcd.client_ca: TLS is disabled"),
            ("a:4", "etcd: {tls_addresses: [a:4]}", "etcd.tls_addresses: needs etcd.authentication"),
            ("a:4", "etcd: {authentication: true}", "add a:4 to etcd.tls_addresses or"),
            ("a:4", "etcd: {authentication: true, tls_addresses: [b:4]}", "b:4 is not in listen.etcd"),
            ("a:4", "etcd: {authentication: true, admit_plaintext: true}", "cannot be combined"),
        ):
            self.assertIn(error, str(self.assertRaises(ConfigError, self.parse, written, more)))


class EtcdPortCase(JoinCase):
    """Base class with a TLS-only node whose etcd port has two addresses, its own certificate and a client CA."""

    timeout = 180

    async def start(self, name: str) -> Any:
        self.patch(certificates, "POLL_INTERVAL_S", 0.05)
        self.ca = EtcdCa(self.folder / "etcd")
        self.server = self.ca.issue("server", addresses("127.0.0.1", "127.0.0.2"))
        self.app = self.ca.issue("app")
        self.etcd_port = self.port + 3
        self.configure(listen={"etcd": [f"127.0.0.{k}:{self.etcd_port}" for k in (1, 2)]})
        self.configure(etcd={"cert": "../etcd/server.crt", "key": "../etcd/server.key", "client_ca": str(self.ca.path)})
        return await super().start(name)

    def configure(self, **sections: dict[str, object]) -> None:
        file = self.folder / "h1" / "node1.yaml"
        settings = yaml.safe_load(file.read_text())
        file.write_text(yaml.safe_dump(settings | {key: settings.get(key, {}) | new for key, new in sections.items()}))

    def reload(self, **etcd: object) -> tuple[str, ...]:
        self.configure(etcd=etcd)
        return self.signer.reload().changed

    def connect(self, files: CredentialFiles | None, port: int = 0) -> http.client.HTTPConnection:
        """Return a connection with this certificate, or without TLS."""
        if files is None:
            connection = http.client.HTTPConnection("127.0.0.1", port or self.etcd_port, WAIT_S)
        else:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.load_verify_locations(files.ca)
            context.load_cert_chain(files.certificate, files.key)
            connection = http.client.HTTPSConnection(
                "127.0.0.1", port or self.etcd_port, timeout=WAIT_S, context=context
            )
        self.addCleanup(connection.close)
        return connection

    async def call(self, files: CredentialFiles | None, path: str, body: object, port: int = 0, token: str = "") -> Any:
        """Call a method through the JSON gateway, and return its response or the message of its error."""

        def call() -> Any:
            connection = self.connect(files, port)
            connection.request("POST", path, json.dumps(body), {"Authorization": token} if token else {})
            response = json.load(connection.getresponse())
            connection.close()
            return response.get("message", response)

        return await deferToThread(call)

    def call_by_websocket(self, files: CredentialFiles | None, path: str, body: object, token: str) -> Any:
        """Like :meth:`call`, but blocking, and with the token as a subprotocol."""
        connection, client = self.connect(files), WSConnection(ConnectionType.CLIENT)
        connection.send(client.send(Request("127.0.0.1", path, subprotocols=["Bearer", token])))
        text = ""
        while data := connection.sock.recv(65536):
            client.receive_data(data)
            for event in client.events():
                if isinstance(event, AcceptConnection):
                    connection.send(client.send(TextMessage(json.dumps(body))))
                elif isinstance(event, TextMessage):
                    text += event.data
                    if event.message_finished:
                        response = json.loads(text)
                        return response.get("message", response)
        raise ConnectionError("the connection ended without a response")

    async def watch(self, files: CredentialFiles | None) -> http.client.HTTPResponse:
        connection = self.connect(files)
        await deferToThread(connection.request, "POST", "/v3/watch", '{"create_request": {"key": "dw=="}}')
        response = await deferToThread(connection.getresponse)
        self.assertNotIn("canceled", json.loads(await deferToThread(response.readline))["result"])
        return response

    async def assert_ends(self, watch: http.client.HTTPResponse) -> None:
        """Read to the end of a watch. One that stays open fails with a timeout."""
        with contextlib.suppress(ConnectionError, ssl.SSLError, http.client.IncompleteRead):
            await deferToThread(watch.read)

    async def findings(self) -> str:
        return (await deferToThread(CliRunner().invoke, root, ["--node", self.address, "doctor", "--json"])).stdout

    def metrics(self) -> dict[str, float]:
        connection = self.connect(self.host("h1").certs.files("admin"), self.port + 2)
        connection.request("GET", "/metrics")
        families = text_string_to_metric_families(connection.getresponse().read().decode())
        return {sample.name: sample.value for family in families for sample in family.samples}

    @property
    def security(self) -> Any:
        return self.signer.status()["security"]


class IdentityTests(EtcdPortCase):
    async def test_common_name_is_a_user_but_never_admin_or_a_node(self) -> None:
        self.assertEqual(await self.call(self.app, *PUT), DENIED)
        await self.vbcast("user", "add", "app", "--role", "write")
        self.assertIn("header", await self.call(self.app, *PUT))
        cluster_id = self.signer.config.cluster_id
        for name in ("admin", ""):
            self.assertEqual(await self.call(self.ca.issue(name), *PUT), ANONYMOUS)
        for claimed in (NodeIdentity(cluster_id, 1), UserIdentity(cluster_id, "admin")):
            uri = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri_of(claimed))])
            files = self.ca.issue("app", uri)
            self.assertEqual(await self.call(files, *USERS), DENIED)
            with self.assertRaises((ssl.SSLError, ConnectionError)):
                await self.call(attrs.evolve(files, ca=self.host("h1").certs.ca), "/v1/users", {}, self.port + 2)
        admin = attrs.evolve(self.host("h1").certs.files("admin"), ca=self.ca.path)
        self.assertEqual((await self.call(admin, *USERS))["users"], ["admin", "app"])
        self.assertIn("TLS-only", await self.call(None, *PUT))

    async def test_admitted_clients_get_keys_but_no_management_whatever_their_roles(self) -> None:
        await self.vbcast("user", "add", "app", "--role", "admin")
        token = json.loads((await self.vbcast("user", "token", "app", "--json")).stdout)["token"]
        self.reload(admit_certificates=True, admit_plaintext=True)
        managing = [each.json_path for each in UNARY.values() if "`admin`" in each.requirement.description]
        self.assertIn(USERS[0], managing)
        for files, scheme in ((self.app, "https"), (self.ca.issue("admin"), "https"), (None, "http")):
            self.assertIn("header", await self.call(files, *PUT, token="expired"))
            self.assertEqual(await self.call(files, *USERS, token=token), DENIED)
            self.assertIn("header", await deferToThread(self.call_by_websocket, files, *PUT, "expired"))
            self.assertEqual(await deferToThread(self.call_by_websocket, files, *USERS, token), DENIED)
            self.assertIn("not enabled", await self.call(files, "/v3/auth/authenticate", {"name": "app"}))
            (member,) = (await self.call(files, "/v3/cluster/member/list", {}))["members"]
            self.assertEqual(member["clientURLs"], [f"{scheme}://127.0.0.1:{self.etcd_port}"])
        with capturedLogs() as events:
            for path in managing:
                self.assertEqual(await self.call(self.app, path, {"name": "app", "role": "root"}), DENIED, path)
        self.assertIn('user="app", credential=admitted certificate ', "\n".join(map(formatEvent, events)))
        self.assertEqual(self.signer.status()["plain_programs"], [])
        self.assertIn("https", str(await self.call(None, "/v1/transactions", {}, self.port + 2)))


@extended
class ChangeTests(EtcdPortCase):
    async def test_open_watch_ends_with_its_admission_its_ca_or_its_key(self) -> None:
        self.reload(admit_certificates=True, admit_plaintext=True)
        self.assertIn("etcd.admit_plaintext", await self.findings())
        plain, admitted = await self.watch(None), await self.watch(self.app)
        self.assertEqual(self.reload(admit_plaintext=False), ("etcd.admit_plaintext",))
        await self.assert_ends(plain)
        self.assertNotIn("etcd.admit_plaintext", await self.findings())
        self.assertIn("header", await self.call(self.app, "/v3/kv/put", {"key": "dw=="}))
        self.assertIn(b"events", await deferToThread(admitted.readline))

        await self.vbcast("cert", "revoke", self.app.certificate)
        await self.assert_ends(admitted)
        self.assertEqual(await self.call(self.app, *PUT), ANONYMOUS)

        admitted = await self.watch(self.ca.issue("other"))
        self.reload(client_ca=str(EtcdCa(self.folder / "new").path))
        await self.assert_ends(admitted)

    async def test_removal_withdraws_the_certificate_from_an_earlier_clusters_ca_but_no_other_issuers(self) -> None:
        earlier = CertDirectory(self.folder / "earlier")
        earlier.path.mkdir()
        earlier.create_ca("earlier", "earlier", now())
        eve = attrs.evolve(earlier.add_user("eve", now()), ca=self.ca.path)
        (self.folder / "both.pem").write_text(earlier.ca.read_text() + self.ca.path.read_text())
        self.reload(client_ca="../both.pem")
        other = self.ca.issue("eve")
        await self.vbcast("user", "add", "eve", "--role", "write")
        self.assertIn("header", await self.call(eve, *PUT))

        await self.vbcast("user", "remove", "eve")
        await self.vbcast("user", "add", "eve", "--role", "write")
        self.assertIn("issued before user eve was removed", str(await self.call(eve, *PUT)))
        self.assertIn("header", await self.call(other, *PUT))
        earlier.renew("eve", now())
        self.assertIn("header", await self.call(eve, *PUT))

    async def test_replaced_certificate_is_used_once_it_is_valid_and_its_expiry_is_reported(self) -> None:
        self.ca.issue("server", x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]))
        await until(lambda: "lacks serverAuth" in str(self.security["problems"]))
        self.assertRaises(ConfigError, self.signer.reload)
        self.assertEqual(await self.call(self.app, *PUT), DENIED)

        self.ca.issue("server", addresses("127.0.0.2"), days=3)
        await until(lambda: self.security["etcd"]["missing_hosts"] == ["127.0.0.1"])
        with self.assertRaises(ssl.SSLCertVerificationError):
            await self.call(self.app, *PUT)
        self.assertEqual((self.security["problems"], self.signer.reload().changed), ([], ("etcd.cert",)))
        self.assertIn("expires within 3 days", await self.findings())
        metrics = await deferToThread(self.metrics)
        self.assertEqual(round(metrics["txvbcast_etcd_certificate_valid_seconds"] / 86400), 3)
        self.assertEqual(round(metrics["txvbcast_etcd_client_ca_valid_seconds"] / 86400), 7300)
        checked = await self.vbcast("check-config", self.signer.config.file, "--json")
        expiry, address = json.loads(checked.stdout)["warnings"]
        self.assertIn("CN=server expires on", expiry)
        self.assertIn("lacks the address 127.0.0.1", address)

    async def test_wildcards_of_both_ip_versions_share_a_port(self) -> None:
        try:
            socket.create_server(("::1", 0), family=socket.AF_INET6).close()
        except OSError:
            raise unittest.SkipTest("this machine has no IPv6") from None
        await self.signer.stopService()
        self.configure(listen={"etcd": [f"[::]:{self.etcd_port}", f"0.0.0.0:{self.etcd_port}"]})
        self.signer = await JoinCase.start(self, "h1")
        self.reload(admit_certificates=True)
        (member,) = (await self.call(self.app, "/v3/cluster/member/list", {}))["members"]
        self.assertEqual(member["clientURLs"], [f"https://127.0.0.1:{self.etcd_port}"])


@extended
class EtcdctlTests(EtcdPortCase):
    async def etcdctl(self, *words: object, is_plain: bool = False) -> str:
        tls = f"--cacert={self.app.ca}", f"--cert={self.app.certificate}", f"--key={self.app.key}"
        endpoint = f"--endpoints={'http' if is_plain else 'https'}://127.0.0.2:{self.etcd_port}"
        command = [tool("etcdctl"), endpoint, *(() if is_plain else tls), *map(str, words)]
        command[1:1] = f"--dial-timeout={WAIT_S}s", f"--command-timeout={WAIT_S}s"
        ran = await deferToThread(subprocess.run, command, capture_output=True, text=True, timeout=WAIT_S)
        self.assertEqual(ran.returncode, 0, (words, ran.stderr))
        return ran.stdout

    async def test_admitted_clients_run_their_usual_commands_and_snapshots_omit_users(self) -> None:
        await self.vbcast("user", "add", "hidden-user", "--role", "admin")
        self.reload(admit_certificates=True, admit_plaintext=True)
        for is_plain in (False, True):
            put = await self.etcdctl("--user=former:password", "put", "k", "saved-value", "-w=json", is_plain=is_plain)
            file = Path(self.mktemp()).absolute()
            for command in (
                "member list", "endpoint status --cluster", "endpoint health", "endpoint hashkv", "defrag",
                f"compact {json.loads(put)['header']['revision']}", "alarm list", "alarm disarm", "lease grant 60",
                "lock name true", f"snapshot save {file}",
            ):  # fmt: skip
                await self.etcdctl(*command.split(), is_plain=is_plain)
            self.assertIn(b"saved-value", file.read_bytes())
            self.assertNotIn(b"hidden-user", file.read_bytes())

    async def test_backup_lacks_a_value_that_was_deleted_compacted_and_defragmented(self) -> None:
        async def backup() -> bytes:
            await self.vbcast("backup", file := Path(self.mktemp()).absolute())
            return file.read_bytes()

        self.reload(admit_certificates=True)
        await self.etcdctl("put", "kept", "kept-value")
        for secret in ("first-secret", "second-secret"):  # the second one is in a snapshot, and not only in the log
            await self.etcdctl("put", "k", secret)
            await self.etcdctl("defrag")
            deleted = json.loads(await self.etcdctl("del", "k", "-w=json"))
            self.assertIn(secret.encode(), await backup())
            await self.etcdctl("compact", deleted["header"]["revision"])
            await self.etcdctl("defrag")
            data = await backup()
            self.assertEqual((secret.encode() in data, b"kept-value" in data), (False, True))


@extended
class PolicyTests(EtcdPortCase):
    async def follow_etcd(self, certificates: str) -> None:
        await self.signer.stopService()
        tls = [f"127.0.0.{k}:{self.etcd_port}" for k in (1, 2)]
        self.configure(etcd={"authentication": True, "tls_addresses": tls, "client_certificates": certificates})
        self.signer = await JoinCase.start(self, "h1")

    async def test_ignored_certificate_with_a_wrong_signature_names_no_user(self) -> None:
        await self.follow_etcd("ignored")
        admin = attrs.evolve(self.host("h1").certs.files("admin"), ca=self.ca.path)
        self.assertIn("header", await self.call(admin, *PUT))
        encoded = bytearray(ssl.PEM_cert_to_DER_cert(admin.certificate.read_text()))
        encoded[-1] ^= 1
        admin.certificate.write_text(ssl.DER_cert_to_PEM_cert(bytes(encoded)))
        self.assertEqual(await self.call(admin, *PUT), ANONYMOUS)

    async def test_required_certificate_that_is_revoked_loses_its_connections(self) -> None:
        await self.follow_etcd("required")
        self.assertEqual(await self.call(self.app, *PUT), ANONYMOUS)
        idle = self.connect(self.app)
        await deferToThread(idle.connect)
        await self.vbcast("cert", "revoke", self.app.certificate)
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            self.assertEqual(await deferToThread(idle.sock.recv, 1), b"")
        with self.assertRaises(OSError):
            await self.call(self.app, *PUT)

    async def test_form_that_openssl_rejects_is_never_admin_and_ends_with_its_key_or_its_ca(self) -> None:
        await self.follow_etcd("users")
        admin, self.app = (self.ca.issue(name, NO_SIGNING) for name in ("admin", "app"))
        self.assertEqual(await self.call(admin, *USERS), ANONYMOUS)
        self.assertIn(b"HTTP/1.1 200", await deferToThread(self.request_with_handshake))
        await self.vbcast("cert", "revoke", self.app.certificate)
        self.assertEqual(await deferToThread(self.request_with_handshake), b"")

        self.app = self.ca.issue("twin", is_named_like_ca=True)
        idle = self.connect(self.app)
        await deferToThread(idle.connect)
        self.assertIn(b"HTTP/1.1 200", await deferToThread(self.request_with_handshake))
        self.reload(client_ca=str(EtcdCa(self.folder / "new").path))
        with contextlib.suppress(ConnectionError, ssl.SSLError):
            self.assertEqual(await deferToThread(idle.sock.recv, 1), b"")
        with capturedLogs() as events:
            self.assertEqual(await deferToThread(self.request_with_handshake), b"")
        self.assertIn("cannot be verified with etcd.client_ca", "\n".join(map(formatEvent, events)))

    async def test_request_that_arrives_with_a_refused_handshake_gets_no_response(self) -> None:
        await self.follow_etcd("required")
        self.assertIn(b"HTTP/1.1 200", await deferToThread(self.request_with_handshake))
        await self.vbcast("cert", "revoke", self.app.certificate)
        self.assertEqual(await deferToThread(self.request_with_handshake), b"")

    def request_with_handshake(self) -> bytes:
        """Send a request in the same segment as the end of the TLS handshake, and return the response's start."""
        context = ssl.create_default_context(cafile=self.app.ca)
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # like many of etcd's, these certificates have no key IDs
        context.load_cert_chain(self.app.certificate, self.app.key)
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        tls = context.wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")

        def complete(operation) -> Any:
            while True:
                with contextlib.suppress(ssl.SSLWantReadError):
                    return operation()
                connection.sendall(outgoing.read())
                if not incoming.write(connection.recv(65536)):
                    raise ConnectionError

        with socket.create_connection(("127.0.0.1", self.etcd_port), WAIT_S) as connection:
            complete(tls.do_handshake)
            tls.write(b"GET /version HTTP/1.1\r\nHost: node\r\n\r\n")
            with contextlib.suppress(ConnectionError):
                return complete(tls.read)
        return b""
