"""Tests of the etcd port that a joining host gets."""

import base64
import contextlib
import shutil
from pathlib import Path
from typing import Any

import bcrypt
from msgspec.structs import replace
from twisted.internet.threads import deferToThread
from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.dbfile.samples import database, sealed
from tests.cli.join_case import JoinCase
from tests.cli.test_takeover import YAML_FILE, EtcdFiles
from tests.cluster.embedded import until
from tests.cluster.running import LONG_TIMEOUT_S
from tests.cluster.test_etcd_access import Client, call
from tests.config.test_file import LEAST
from tests.net.samples import free_port
from tests.patience import WAIT_S
from tests.tiers import thorough
from txvbcast.admin_client import http_client
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.api.etcd import rpcs
from txvbcast.api.etcd.dbfile import buckets
from txvbcast.api.etcd.proto.messages import User
from txvbcast.cli.hosts.host import Host
from txvbcast.cli.hosts.join_etcd import JoiningPort
from txvbcast.cli.hosts.ports import node_at
from txvbcast.cli.hosts.takeover import EtcdSource
from txvbcast.client import Unreachable, blocking
from txvbcast.config import EtcdConfig
from txvbcast.config.file import parse
from txvbcast.config.shared import shared_settings
from txvbcast.deploy.etcd_flags import read_flags
from txvbcast.deploy.etcd_inheritance import inherited_port
from txvbcast.errors import ConfigError
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.service import Service
from txvbcast.wire.etcd_offer import EtcdOffer


def offer(tls: str, plain: str = "", client_ca: str = "") -> EtcdOffer:
    """Return the offer of a signer at 192.0.2.1, without authentication."""
    settings = {"authentication": False, "tls_addresses": tls.split(), "plaintext_addresses": plain.split()}
    return EtcdOffer(False, {}, {**settings, "max_txn_ops": 500}, client_ca, "192.0.2.1", (tls or plain).split()[0])


class InheritanceTests(SynchronousTestCase):
    def inherit(self, tls: str, plain: str, listen: str = "", has_port: bool = False) -> tuple[str, ...]:
        node = node_at(2, "192.0.2.2", 9000, listen=listen)
        port, self.warnings = inherited_port(offer(tls, plain), node, has_port, "10.0.0.2")
        return tuple(
            " ".join(map(str, each)) for each in (port.settings.tls_addresses, port.settings.plaintext_addresses)
        )

    def test_loopback_stays_loopback_and_explicit_options_win(self) -> None:
        for arguments, expected in (
            (("192.0.2.1:2379", "127.0.0.1:2379"), ("192.0.2.2:2379", "127.0.0.1:2379")),
            (("192.0.2.1:2379", "127.0.0.1:2379", "", True), ("192.0.2.2:9003", "127.0.0.1:9003")),
            (("192.0.2.1:2379", "127.0.0.1:2379", "0.0.0.0"), ("10.0.0.2:2379", "127.0.0.1:2379")),
            (("192.0.2.1:2379", "", "0.0.0.0"), ("0.0.0.0:2379", "")),
            (("", "192.0.2.1:2379", "0.0.0.0"), ("", "10.0.0.2:2379")),
            (("", "localhost:2379", "0.0.0.0"), ("", "localhost:2379")),
            (("0.0.0.0:2379", "[::1]:4001"), ("0.0.0.0:2379", "[::1]:4001")),
        ):
            self.assertEqual(self.inherit(*arguments), expected)

    def test_open_address_of_another_network_is_not_moved_to_this_one(self) -> None:
        self.assertEqual(self.inherit("192.0.2.1:2379", "172.17.0.1:2379"), ("192.0.2.2:2379", ""))
        self.assertIn("172.17.0.1:2379 has no counterpart", self.warnings[0])
        self.assertIn("another network", str(self.assertRaises(ConfigError, self.inherit, "", "172.17.0.1:2379")))

    def test_authentication_that_was_turned_off_after_the_move_stays_off(self) -> None:
        signer = replace(offer("", "192.0.2.1:2379"), had_auth=True)
        self.assertIs(
            inherited_port(signer, node_at(2, "192.0.2.2", 9000), False, "")[0].settings.authentication, False
        )
        file = EtcdFiles(Path(self.mktemp()).absolute()).write("listen-client-urls: http://192.0.2.2:2379")
        plain, admitting = (EtcdSource(file, read_flags(file), False, each, False, False) for each in (False, True))
        self.assertIs(JoiningPort.taken_over(plain, signer).port.settings.authentication, False)
        self.assertRaises(ConfigError, JoiningPort.taken_over, admitting, signer)

    def test_admission_is_not_inherited_but_reported(self) -> None:
        signer = EtcdOffer(False, EtcdConfig(admit_plaintext=True).compared())
        found = JoiningPort.inherited(signer, Host(Path()), node_at(2, "192.0.2.2", 9000), False, "")
        self.assertIsNone(found.port)
        _, text = found.describe(parse(LEAST, "node1.yaml"), Host(Path()))
        self.assertIn("etcd.admit_plaintext is false instead of true", text)

    def test_own_file_that_is_more_open_than_the_cluster_needs_consent(self) -> None:
        etcd = EtcdFiles(Path(self.mktemp()).absolute())
        cluster = offer("192.0.2.1:2379", client_ca=(etcd.pki / "ca.pem").read_text())

        def join(text: str, keep_access: bool = False) -> Any:
            source = EtcdSource(etcd.file, read_flags(etcd.write(text)), False, False, keep_access, False)
            return JoiningPort.taken_over(source, cluster).port.settings

        self.assertEqual((join(YAML_FILE).authentication, join(YAML_FILE).max_txn_ops), (False, 500))
        for text in (
            YAML_FILE.replace("https://127", "http://127"),
            YAML_FILE.replace("PKI/ca.pem", "PKI/admin.pem"),
            YAML_FILE.replace("PKI/ca.pem", "").replace("auth: true", "auth: false"),
        ):
            self.assertIn("that the cluster refuses", str(self.assertRaises(ConfigError, join, text)))
            self.assertTrue(join(text, keep_access=True).has_policy)


class PolicyCase(JoinCase):
    """The cluster has replaced an etcd with authentication."""

    timeout = 180

    async def create(self, name: str) -> None:
        self.patch(http_client, "GRACE_S", WAIT_S)  # hashing a password takes seconds on a busy machine
        await self.restore(name, self.snapshot(has_auth=True), "--from-etcd", self.file, "--keep-access")

    def snapshot(self, has_auth: bool) -> Path:
        self.file = EtcdFiles(self.folder).write(f"listen-client-urls: http://127.0.0.1:{free_port()}")
        snapshot = self.folder / "etcd.db"
        root = User(name=b"root", password=bcrypt.hashpw(b"pw", bcrypt.gensalt(4)), roles=["root"])
        accounts = {
            buckets.AUTH: [(buckets.AUTH_ENABLED, bytes([has_auth]))],
            buckets.USERS: [(b"root", root.SerializeToString())],
        }
        snapshot.write_bytes(sealed(database({**accounts, buckets.KEYS: [], buckets.MEMBERS: [(b"1", b"{}")]})))
        return snapshot

    async def restore(self, name: str, *words: object) -> None:
        await self.on(name, "restore", *words, "--host", "127.0.0.1", "--port", self.port)
        await (await self.start(name)).stopService()  # the first election after a restore takes three timeouts
        with (self.folder / name / "node1.yaml").open("a") as file:
            file.write(f"heartbeat: {{timeout: {LONG_TIMEOUT_S}s}}\n")
        self.signer = await self.start(name)

    async def ports_accepting(self, name: str, password: str = "pw") -> list[str]:
        """Return the ports of a host that accept root's password without a certificate."""
        config, ca = self.host(name).config(), self.host(name).certs.ca
        basic = "Basic " + base64.b64encode(f"root:{password}".encode()).decode()
        found = ["http"] * await deferToThread(Client(str(config.listen.http), ca).is_served, "/v1/status", token=basic)
        if config.listen.etcd is not None:
            client = Client(str(config.listen.etcd), None if config.etcd.has_policy else ca)
            login = {"name": "root", "password": password}
            found += ["etcd"] * await deferToThread(client.is_served, "/v3/auth/authenticate", login)
        return found

    async def log_in(self, password: str = "pw") -> str:
        with Client(str(self.signer.config.listen.etcd), None).channel() as channel:
            return (await deferToThread(call, channel, rpcs.AUTHENTICATE, name="root", password=password))[0].token

    def ports_accepting_token(self, name: str, token: str) -> list[str]:
        config, ca = self.host(name).config(), self.host(name).certs.ca
        found = ["http"] * Client(str(config.listen.http), ca).is_served("/v1/status", token=f"Bearer {token}")
        if config.listen.etcd is not None:
            client = Client(str(config.listen.etcd), None if config.etcd.has_policy else ca)
            found += ["etcd"] * client.is_served("/v3/kv/range", {"key": "YQ=="}, token)
            tls = ClientCredentials(ca, token=token)
            with contextlib.suppress(Unreachable), blocking.connect(str(config.listen.client), tls=tls):
                found.append("native")
        return found

    async def start_witness(self) -> Service:
        await self.join("h2", await self.invite("--witness"))
        witness = Service(self.host("h2").config(), on_halt=self.on_halt)
        witness.startService()
        self.addCleanup(witness.stopService)
        await witness.listening
        await until(lambda: witness.status()["state"] == "normal" and len(witness.status()["quorum"]["voters"]) == 2)
        return witness


@thorough
class RecordTests(PolicyCase):
    async def test_password_changed_on_the_etcd_port_works_only_there(self) -> None:
        self.assertEqual(await self.ports_accepting("h1"), ["etcd"])
        certs = self.host("h1").certs
        admin = Client(str(self.signer.config.listen.etcd), certs.ca, certs.files("admin"))
        change = {"name": "root", "password": "new"}
        self.assertTrue(await deferToThread(admin.is_served, "/v3/auth/user/changepw", change))
        self.assertEqual(await self.ports_accepting("h1", "new"), ["etcd"])
        await self.vbcast("user", "password", "root", stdin="the cluster's own")
        self.assertEqual(await self.ports_accepting("h1", "the cluster's own"), ["http", "etcd"])

    async def test_session_works_only_where_its_password_does(self) -> None:
        self.assertEqual(await deferToThread(self.ports_accepting_token, "h1", await self.log_in()), ["etcd"])
        await self.vbcast("user", "password", "root", stdin="the cluster's own")
        token = await self.log_in("the cluster's own")
        self.assertEqual(await deferToThread(self.ports_accepting_token, "h1", token), ["http", "etcd", "native"])

    async def test_init_join_warns_that_the_policy_is_not_copied(self) -> None:
        result = await self.vbcast("init", self.folder / "new", "--join", self.address, "--host", "127.0.0.2")
        self.assertIn("etcd's access policy", result.stderr)

    async def test_bypass_is_refused_after_a_restore_and_by_another_signer(self) -> None:
        backup = self.folder / "backup"
        await self.vbcast("backup", backup)
        await self.signer.stopService()
        await self.restore("restored", backup)
        self.assertEqual(await self.ports_accepting("restored"), [])
        await self.join("h2", await self.invite())
        shutil.copy(self.host("restored").certs.ca_key, self.host("h2").certs.ca_key)
        config = self.host("h2").config().file
        config.write_text(config.read_text().replace("security: {", "security: {ca_key: certs/ca-key.pem, "))
        await self.start("h2")
        self.address = f"127.0.0.2:{self.port + 2}"
        options = ("--host", "127.0.0.3", "--from-etcd", self.file, "--admit-plaintext")
        for command in (("join", await self.invite()), ("restore", backup, "--port", self.port)):
            result = await self.on("h3", *command, *options, code=ExitCode.REFUSED)
            self.assertIn("--admit-plaintext would bypass", result.exception.message)
        self.assertEqual(((await self.states())[3], self.host("h3").home.exists()), ("open", False))

    async def test_witness_and_the_shared_settings_get_nothing(self) -> None:
        witness = await self.start_witness()
        self.assertEqual(self.host("h2").config().etcd, EtcdConfig())
        self.assertNotIn("etcd", shared_settings(self.host("h1").config()))
        self.assertEqual(await self.ports_accepting("h2"), [])
        token, seq = await self.log_in(), self.signer.status()["applied"]
        await until(lambda: witness.status()["applied"] >= seq)
        self.assertEqual(await deferToThread(self.ports_accepting_token, "h2", token), [])


@thorough
class LaterPolicyTests(PolicyCase):
    """The data came from an etcd without authentication, and only the configuration file has the policy."""

    async def create(self, name: str) -> None:
        await self.restore(name, self.snapshot(has_auth=False))
        await self.signer.stopService()
        with (self.folder / name / "node1.yaml").open("a") as file:
            file.write(f"etcd: {{authentication: true, plaintext_addresses: ['{self.signer.config.listen.etcd}']}}\n")
        self.signer = await self.start(name)

    async def assert_backup_warns_and_keeps_authentication(self) -> None:
        backup = self.folder / "lacking"
        options = ("--host", "127.0.0.3", "--port", self.port, "--from-etcd", self.file, "--keep-access", "--dry-run")
        results = await self.vbcast("backup", backup), await self.on("h3", "restore", backup, *options)
        self.assertEqual(["later restrictions are lost" in each.stderr for each in results], [True, True])
        self.assertIn("etcd.authentication: true", results[1].stdout)

    async def test_restores_without_the_policy_forget_neither_confinement_nor_authentication(self) -> None:
        self.assertEqual((await self.vbcast("backup", self.folder / "backup")).stderr, "")
        with Client(str(self.signer.config.listen.etcd), None).channel() as channel:
            chunks = await deferToThread(call, channel, rpcs.SNAPSHOT, await self.log_in())
        (self.folder / "nightly").write_bytes(b"".join(each.blob for each in chunks))
        for name in ("backup", "nightly"):
            await self.signer.stopService()
            await self.restore(f"from-{name}", self.folder / name)
            self.assertEqual(await self.ports_accepting(f"from-{name}"), [])
            await self.assert_backup_warns_and_keeps_authentication()

    async def test_backup_of_a_witness_records_the_authentication_of_other_members(self) -> None:
        await self.start_witness()
        self.address = f"127.0.0.2:{self.port + 2}"
        await self.assert_backup_warns_and_keeps_authentication()
