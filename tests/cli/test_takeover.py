"""Tests of ``--from-etcd`` and ``vbcast cert import-etcd`` that need no running node."""

import json
import os
import re
import shutil
import socket
from pathlib import Path
from typing import Any

import click
import yaml
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from tests.api.etcd.dbfile.samples import database, put, sealed
from tests.cli.join_case import JoinCase
from tests.net.samples import free_port
from tests.security.etcd_ca import NO_SIGNING, EtcdCa
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.api.etcd.dbfile import buckets
from txvbcast.cli.diagnostics.security_checks import of_imported_certificates
from txvbcast.cli.hosts.host import Host
from txvbcast.cli.hosts.takeover import describe
from txvbcast.cli.main import root
from txvbcast.config import Address
from txvbcast.deploy.etcd_flag_effects import history_warning
from txvbcast.deploy.etcd_flags import EtcdFlags, read_flags
from txvbcast.deploy.etcd_process import read_source, saved_text, unit_of
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.deploy.takeover import Takeover
from txvbcast.errors import ConfigError
from txvbcast.security import etcd_credentials
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.expiry import now
from txvbcast.security.files import read_certificates

ENVIRONMENT = """\
[Member]
; a comment
ETCD_NAME=one
export ETCD_LISTEN_CLIENT_URLS="https://127.0.0.1:2379,\\
https://192.0.2.1:2379"
ETCD_ADVERTISE_CLIENT_URLS = 'https://192.0.2.1:2379'  # for clients
ETCD_LISTEN_METRICS_URLS=http://127.0.0.1:2381
ETCD_CERT_FILE=PKI/server.pem
ETCD_KEY_FILE=PKI/server-key.pem
ETCD_TRUSTED_CA_FILE=PKI/ca.pem
ETCD_CLIENT_CERT_AUTH=1
ETCD_CLIENT_CRL_FILE=
ETCD_QUOTA_BACKEND_BYTES=1
ETCD_EXPERIMENTAL_WATCH_PROGRESS_NOTIFY_INTERVAL=1m30s
DAEMON_ARGS="--quota-backend-bytes 8589934592 -max-request-bytes=10485760"
"""
YAML_FILE = """\
name: one
wal-dir:
listen-client-urls: https://127.0.0.1:2379, https://192.0.2.1:2379
advertise-client-urls: https://192.0.2.1:2379
listen-metrics-urls: http://127.0.0.1:2381
quota-backend-bytes: 8589934592
max-request-bytes: 10485760
watch-progress-notify-interval: 90000000000
client-transport-security:
  cert-file: PKI/server.pem
  key-file: PKI/server-key.pem
  trusted-ca-file: PKI/ca.pem
  client-cert-auth: true
  auto-tls: false
"""
PLAINTEXT = "ETCD_LISTEN_CLIENT_URLS=http://192.0.2.1:2379\n"
AUTO_TLS = "ETCD_LISTEN_CLIENT_URLS=https://192.0.2.1:2379\nETCD_AUTO_TLS=true\n"
MANIFEST = """\
apiVersion: v1
kind: Pod
spec:
  containers:
  - {name: sidecar, command: [sleep]}
  - name: etcd
    command: [/usr/local/bin/etcd, --name=one, --client-cert-auth]
    args:
    - --listen-client-urls=https://127.0.0.1:2379,https://$(IP):2379
    - --advertise-client-urls
    - https://192.0.2.1:2379
    - --listen-metrics-urls=http://127.0.0.1:2381
    - --cert-file=/certs/server.pem
    - --key-file=/certs/private/key
    - --trusted-ca-file=/certs/ca.pem
    - --max-request-bytes=10485760
    - --watch-progress-notify-interval=1.5m
    env:
    - {name: IP, value: 192.0.2.1}
    - {name: ETCD_QUOTA_BACKEND_BYTES, value: "8589934592"}
    volumeMounts:
    - {name: certs, mountPath: /certs/}
    - {name: certs, mountPath: /certs/private/key, subPath: server-key.pem}
  volumes:
  - {name: certs, hostPath: {path: PKI}}
"""

NEVER_COMPACTED = history_warning("")


class EtcdFiles:
    """An etcd member's certificates, and a file for its settings."""

    def __init__(self, folder: Path) -> None:
        self.pki, self.file = folder / "pki", folder / "etcd.conf"
        self.pki.mkdir(parents=True)
        self._certs = CertDirectory(self.pki)
        self._certs.provide("etcd", "e" * 32, {1: "127.0.0.1"}, now())
        self.renew()

    def renew(self) -> None:
        """Replace the server's certificate and key. All users can read the key, as is common."""
        self._certs.renew("node1", now(), None, (), True)
        for suffix in (".pem", "-key.pem"):
            (self.pki / f"server{suffix}").write_bytes((self.pki / f"node1{suffix}").read_bytes())
            (self.pki / f"server{suffix}").chmod(0o644)

    def write(self, text: str, encoding: str = "utf-8") -> Path:
        self.file.write_bytes(text.replace("PKI", str(self.pki)).encode(encoding))
        return self.file

    def serving(self, port: int) -> Path:
        """Write the settings of a member that listens on two loopback addresses."""
        text = YAML_FILE.replace("192.0.2.1", "127.0.0.2")
        ports = {":2379": port, ":2381": free_port()}
        return self.write(re.sub(":2379|:2381", lambda found: f":{ports[found[0]]}", text))


class SettingsTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.etcd = EtcdFiles(Path(self.mktemp()).absolute())

    def read(self, text: str, **options: bool) -> Takeover:
        return Takeover.of(self.etcd.file, read_flags(self.etcd.write(text)), **options)

    def assert_rejected(self, text: str, expected: str, **options: bool) -> None:
        self.assertIn(expected, str(self.assertRaises(ConfigError, self.read, text, **options)))

    def test_three_formats_give_the_same_settings_in_any_encoding(self) -> None:
        expected = {
            "listen.etcd": "127.0.0.1:2379, 192.0.2.1:2379",
            "listen.etcd_metrics": "127.0.0.1:2381",
            "advertise.etcd": "192.0.2.1:2379",
            "etcd.cert": f"a copy of {self.etcd.pki}/server.pem",
            "etcd.key": f"a copy of {self.etcd.pki}/server-key.pem",
            "etcd.client_ca": f"a copy of {self.etcd.pki}/ca.pem",
            "etcd.progress_interval": "90s",
            "kv.quota": "8GiB",
            "limits.payload": "10752KiB",
        }
        for text in (ENVIRONMENT, YAML_FILE, MANIFEST):
            for encoding, newline in (("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n")):
                takeover = Takeover.read(self.etcd.write(text.replace("\n", newline), encoding))
                self.assertEqual((takeover.settings(), takeover.dropped), (expected, ("name",)))

    def test_file_with_only_comments_gives_the_defaults_of_etcd(self) -> None:
        takeover = self.read('# ETCD_NAME="default"\n')
        expected = {"listen.etcd": "localhost:2379", "etcd.progress_interval": "10m", "kv.quota": "2GiB"}
        self.assertEqual(takeover.settings(), {**expected, "limits.payload": "2MiB"})
        self.assertIn("--keep-access", takeover.warnings[0])
        self.assertIn("only localhost is served", takeover.warnings[1])

    def test_limits_are_kept_within_what_a_node_supports(self) -> None:
        takeover = self.read("ETCD_OPTS=--quota-backend-bytes -1 --max-request-bytes=33554432")
        self.assertEqual((takeover.quota_bytes, takeover.payload_bytes), (0, 16 << 20))
        self.assertIn("writes of more than 16MiB are rejected", takeover.warnings[-2])

    def test_configuration_file_replaces_flags_and_variables(self) -> None:
        (self.etcd.pki / "etcd.yml").write_text("name: inner\n")
        for text in (
            f"{ENVIRONMENT}ETCD_CONFIG_FILE=PKI/etcd.yml",
            MANIFEST.replace("name=one", "config-file=/certs/etcd.yml"),
        ):
            self.assertEqual(read_flags(self.etcd.write(text)).values, {"name": "inner"})

    def test_settings_without_an_equivalent_are_listed(self) -> None:
        takeover = self.read(
            "listen-client-urls: unix://etcd.sock:0,http://[::1]:2379\n"
            "listen-metrics-urls: https://127.0.0.1:2381\nauto-compaction-retention: '1'\ncert-file: /ignored\n"
        )
        urls = ("listen-client-urls=unix://etcd.sock:0", "listen-metrics-urls=https://127.0.0.1:2381")
        self.assertEqual(takeover.dropped, ("auto-compaction-retention", "cert-file (misplaced)", *urls))
        self.assertEqual((takeover.port.listen, takeover.port.metrics), ((Address("::1", 2379),), None))

    def test_warning_says_that_ipv6_clients_of_the_ipv4_wildcard_are_lost(self) -> None:
        for url in ("http://0.0.0.0:2379", "http://:2379"):
            warning, _ = self.read(f"listen-client-urls: {url}", admit_plaintext=True).warnings
            self.assertIn("IPv6 clients, change it to [::]:2379", warning)
        self.assertEqual(
            self.read("listen-client-urls: http://[::]:2379", admit_plaintext=True).warnings, (NEVER_COMPACTED,)
        )

    def test_etcd_that_never_compacted_gives_a_warning_about_watches(self) -> None:
        for retention, text in (("", "cancelled"), ("0", "cancelled"), ("'0s'", "cancelled"), ("1h", "that period")):
            setting = retention and f"auto-compaction-retention: {retention}"
            (warning,) = self.read(f"listen-client-urls: http://[::1]:2379\n{setting}", admit_plaintext=True).warnings
            self.assertIn(text, warning)

    def test_clients_are_admitted_only_with_an_option(self) -> None:
        for text, option in ((YAML_FILE, "admit_certificates"), (PLAINTEXT, "admit_plaintext")):
            closed, opened = self.read(text), self.read(text, **{option: True})
            self.assertEqual([getattr(each.port.settings, option) for each in (closed, opened)], [False, True])
            self.assertEqual((len(closed.warnings), opened.warnings), (2, (NEVER_COMPACTED,)))

    def test_node_is_never_more_open_than_etcd(self) -> None:
        mixed = YAML_FILE.replace("https://127.0.0.1:2379", "http://127.0.0.1:2379")
        self.assert_rejected(mixed, "requires a certificate at https://192.0.2.1:2379", admit_plaintext=True)
        self.assert_rejected(AUTO_TLS, "has no http address", admit_plaintext=True)
        self.assert_rejected("name: one", "omit --admit-certificates", admit_certificates=True)
        self.assert_rejected(f"{ENVIRONMENT}ETCD_CLIENT_CRL_FILE=/crl", "client-crl-file: has no equivalent")
        self.assert_rejected(f"{YAML_FILE}  allowed-cn: [app]", "allowed-cn: has no equivalent")
        self.assert_rejected(YAML_FILE.replace("/server", "/ca"), "is the key of a CA")

    def test_certificates_name_no_user_if_they_named_none_in_etcd(self) -> None:
        for text in (YAML_FILE.replace("auth: true", "auth: false"), MANIFEST.replace("-auth]", "-auth=false]")):
            self.assert_rejected(text, "client-cert-auth: is off")
            self.assertTrue(self.read(text, admit_certificates=True).port.settings.admit_certificates)

    def test_plaintext_is_not_admitted_if_etcd_required_a_certificate_of_a_system_ca(self) -> None:
        mixed = YAML_FILE.replace("https://127.0.0.1:2379", "http://127.0.0.1:2379").replace("PKI/ca.pem", "")
        self.assert_rejected(mixed, "requires a certificate at https://192.0.2.1:2379", admit_plaintext=True)

    def test_plaintext_is_not_admitted_if_only_a_trusted_ca_made_etcd_require_a_certificate(self) -> None:
        mixed = YAML_FILE.replace("https://127.0.0.1:", "http://127.0.0.1:").replace("auth: true", "auth: false")
        self.assert_rejected(mixed, "requires a certificate at", admit_plaintext=True, admit_certificates=True)

    def test_warning_says_that_a_password_needs_no_certificate(self) -> None:
        self.assertIn("a password works without a certificate", self.read(YAML_FILE).warnings[0])

    def test_policy_that_cannot_be_enforced_is_refused(self) -> None:
        for text, expected in (
            (f"{ENVIRONMENT}ETCD_CLIENT_CERT_ALLOWED_HOSTNAME=a", "allowed-hostname: has no equivalent"),
            (f"{AUTO_TLS}ETCD_CLIENT_CRL_FILE=/crl", "client-crl-file: has no equivalent"),
            (f"{PLAINTEXT}ETCD_HOST_WHITELIST=a", "host-whitelist: has no equivalent"),
            (YAML_FILE.replace("PKI/ca.pem", ""), "trusted-ca-file: is needed"),
            (f"{AUTO_TLS}ETCD_TRUSTED_CA_FILE=PKI/ca.pem", "cert-file: is needed"),
            (f"{YAML_FILE}listen-client-http-urls: http://127.0.0.1:2382", "would also serve gRPC"),
        ):
            self.assert_rejected(text, expected, keep_access=True)

    def test_unknown_authentication_gives_a_warning_and_the_policy_requires_it(self) -> None:
        for option, authentication in (("keep_access", True), ("admit_plaintext", None)):
            takeover = self.read(PLAINTEXT, **{option: True}).with_authentication(None)
            self.assertIs(takeover.port.settings.authentication, authentication)
            self.assertIn("it is unknown whether etcd had authentication", takeover.warnings[1])

    def test_text_names_only_the_dropped_settings_that_change_behaviour(self) -> None:
        more = "data-dir: /d\nproxy: 'off'\nelection-timeout: 5000\nenable-grpc-gateway: false\nnovel: 1\n"
        _, text = describe(self.read(YAML_FILE + more, keep_access=True), Host(Path()))
        self.assertEqual(
            re.findall(r"Warning: (\S+)", text), ["election-timeout", "enable-grpc-gateway", "novel", "etcd"]
        )
        self.assertNotIn("data-dir", text)

    def test_saved_settings_are_read_back_unchanged(self) -> None:
        values = {"name": 'it\'s "a" #b\nETCD_AUTO_TLS=1 \\', "data-dir": "/größe"}
        text = saved_text(EtcdFlags(Path(), {**values, "root-password": "secret"}))
        self.assertEqual(read_flags(self.etcd.write(text)).values, values)

    def test_unit_is_named_only_if_it_is_the_one_of_etcd(self) -> None:
        for groups, is_main, unit in (
            ("0::/system.slice/etcd.service", False, "etcd.service"),
            ("2:cpu:/\n1:name=systemd:/system.slice/system-etcd.slice/etcd@a.service\n0::/", False, "etcd@a.service"),
            ("0::/store.slice/dcs.service", True, "dcs.service"),
            ("0::/system.slice/ssh.service", False, ""),
            ("0::/user.slice/user-7.slice/user@7.service/app.slice/etcd.service", True, ""),
            ("0::/kubepods.slice/cri-containerd-1.scope", False, ""),
        ):
            self.assertEqual(unit_of(groups, is_main), unit)

    def test_text_says_how_to_keep_etcd_from_starting_again(self) -> None:
        saved = saved_text(EtcdFlags(self.etcd.file, {"name": "one"}, unit="dcs.service"))
        for text, advice in ((saved, "systemctl mask dcs.service"), (PLAINTEXT, "mask UNIT"), (MANIFEST, "kubelet")):
            takeover = Takeover.of(self.etcd.file, read_source(self.etcd.write(text)))
            details, printed = describe(takeover, Host(self.etcd.pki))
            self.assertIn(advice, printed)
            self.assertIn(advice, details["from_etcd"]["retire"])

    def test_authentication_gives_a_warning_with_the_client_versions(self) -> None:
        for keeps, had_auth, warns in ((1, True, True), (1, None, True), (0, True, True), (1, False, False)):
            warnings = self.read(PLAINTEXT, keep_access=bool(keeps)).with_authentication(had_auth).warnings
            self.assertEqual(bool(re.search("Patroni to 4.1.1.*etcdctl to .*3.5.29", " ".join(warnings))), warns)

    def test_client_certificate_that_would_be_refused_gives_a_warning(self) -> None:
        ca = EtcdCa(self.etcd.pki / "clients")
        ca.issue("app", NO_SIGNING)
        text = YAML_FILE.replace("PKI/ca.pem", str(ca.path))
        self.assertIn("app.crt has a key usage", " ".join(self.read(text, admit_certificates=True).warnings))
        self.assertEqual(self.read(text, keep_access=True).warnings, (NEVER_COMPACTED,))

    def test_process_that_is_not_etcd_is_rejected(self) -> None:
        for pid, expected in ((os.getpid(), "not etcd"), (1 << 30, "neither a file nor a running process")):
            self.assertIn(expected, str(self.assertRaises(ConfigError, read_source, Path(str(pid)))))

    def test_bad_input_is_explained(self) -> None:
        for text, expected in (
            ("", "has no settings"),
            ("cluster: {name: x}", "has none of etcd's usual keys"),
            ("name: one\n\tdata-dir: x", "etcd.conf:2: is not valid YAML"),
            ("name: " + "[" * 1000, "is not valid YAML"),
            ("kind: ClusterConfiguration", "expected Pod, got 'ClusterConfiguration'"),
            ("kind: Pod\nspec: {containers: 1}", "`$.spec.containers`"),
            (MANIFEST.replace("/usr/local/bin/etcd", "sh"), "no container has etcd as its command"),
            (MANIFEST.replace("hostPath: {path: PKI}", "secret: {}"), "is not in a hostPath volume"),
            (MANIFEST.replace("value: 192.0.2.1", "valueFrom: {fieldRef: x}"), "listen-client-urls: cannot expand"),
            ("[Service]\nExecStart=/usr/bin/etcd", "is a systemd unit"),
            (PLAINTEXT.replace("http", "https"), "cert-file: is missing, but etcd needs it or auto-tls"),
            ("ETCD_TLS_MIN_VERSION=1.3", "expected TLS1.2 or TLS1.3"),
            ("ETCD_MAX_TXN_OPS=many", "expected a whole number of operations"),
            ("PATH=/bin", "sets no ETCD_ variable"),
            ('ETCD_NAME=a\nETCD_DATA_DIR="b\n', "etcd.conf:2: expected NAME=VALUE"),
            ("ETCD_OPTS=one", "expected one of etcd's flags, got 'one'"),
            ("ETCD_LISTEN_CLIENT_URLS=127.0.0.1:2379", "expected http://HOST:PORT"),
            ("ETCD_LISTEN_CLIENT_URLS=unix://a:0", "has no TCP address"),
            ("ETCD_QUOTA_BACKEND_BYTES=8GB", "expected a whole number of bytes, got '8GB'"),
            ("ETCD_WATCH_PROGRESS_NOTIFY_INTERVAL=5", "expected a duration"),
            (YAML_FILE.replace("PKI/ca", "ca"), "trusted-ca-file: expected an absolute path"),
            (YAML_FILE.replace("key-file", "other"), "key-file: is missing"),
            (YAML_FILE.replace("server-key", "admin-key"), "does not match the key"),
        ):
            self.assert_rejected(text, expected)


class RestoreTests(SynchronousTestCase):
    def setUp(self) -> None:
        folder = Path(self.mktemp()).absolute()
        self.etcd, self.host, self.snapshot = EtcdFiles(folder), Host(folder / "home"), folder / "etcd.db"
        self.snapshot.write_bytes(sealed(database({buckets.KEYS: [put(2, b"key")]})))
        base, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        self.port, self.client_port = base + 10, free_port()
        self.etcd.serving(self.client_port)

    def vbcast(self, *words: object) -> Any:
        arguments = [*map(str, words), "--home", str(self.host.home), "--json"]
        return json.loads(CliRunner().invoke(root, arguments, standalone_mode=False, catch_exceptions=False).stdout)

    def restore(self, *options: str) -> Any:
        where = ("--host", "127.0.0.1", "--port", self.port)
        return self.vbcast("restore", self.snapshot, *where, "--from-etcd", self.etcd.file, *options)

    def test_node_gets_the_settings_and_no_ca_key(self) -> None:
        ca, ca_key = (self.etcd.pki / "ca.pem").read_text(), (self.etcd.pki / "ca-key.pem").read_text()
        for name in ("ca.pem", "server.pem", "server-key.pem"):
            with (self.etcd.pki / name).open("a") as file:
                file.write(ca_key)
        self.restore("--admit-certificates")
        config = self.host.config()
        addresses = tuple(Address(host, self.client_port) for host in ("127.0.0.1", "127.0.0.2"))
        self.assertEqual((config.listen.etcd_addresses, config.advertise.etcd), (addresses, addresses[1]))
        self.assertEqual((config.kv.quota_bytes, config.protocol.limits.payload), (8 << 30, 10752 << 10))
        etcd = config.etcd
        self.assertEqual((etcd.progress_interval_s, etcd.admit_certificates, etcd.admit_plaintext), (90, True, False))
        self.assertEqual((etcd.client_ca.read_text(), etcd.key.stat().st_mode & 0o777), (ca, 0o600))
        self.assertEqual([path for path in self.host.home.rglob("*.pem") if ca_key in path.read_text()], [])

    def test_only_a_dry_run_works_while_etcd_listens(self) -> None:
        with socket.create_server(("127.0.0.1", self.client_port)):
            report = self.restore("--dry-run")
            self.assertIn("stop etcd first", self.assertRaises(CommandError, self.restore).message)
        self.assertEqual((report["keys"], report["from_etcd"]["not_carried_over"]), (1, ["name"]))
        self.assertFalse(self.host.home.exists())

    def test_settings_are_not_saved_to_stdout_or_under_the_name_of_a_directory(self) -> None:
        for name, says in (("/dev/stdout", "stdout gets the report"), (f"{self.snapshot}/", "not of a directory")):
            with self.assertRaises(click.UsageError) as refusal:
                self.restore("--dry-run", "--save-settings", name)
            self.assertIn(says, refusal.exception.message)

    def test_dry_run_rejects_the_file_of_another_host(self) -> None:
        self.etcd.write(YAML_FILE.replace("127.0.0.1", "192.0.2.2"))
        self.assertIn("this host's etcd", self.assertRaises(CommandError, self.restore, "--dry-run").message)

    def test_dry_run_rejects_a_host_with_another_ca(self) -> None:
        self.host.make_directories()
        self.host.certs.ca.write_bytes((self.etcd.pki / "ca.pem").read_bytes())
        self.assertIn("holds another CA", self.assertRaises(CommandError, self.restore, "--dry-run").message)

    def test_admitting_everyone_is_rejected_if_etcd_had_authentication(self) -> None:
        self.snapshot.write_bytes(sealed(database({buckets.AUTH: [(b"authEnabled", b"\1")], buckets.KEYS: []})))
        for options in ((), ("--dry-run",)):
            error = self.assertRaises(CommandError, self.restore, "--admit-certificates", *options)
            self.assertIn("the etcd port had authentication enabled", error.message)
        self.assertFalse(self.host.home.exists())

    def test_snapshot_that_etcd_did_not_write_does_not_turn_authentication_off(self) -> None:
        self.restore("--keep-access")
        self.assertIs(self.host.config().etcd.authentication, True)

    def test_renewed_certificate_is_imported_and_reset_sets_it_aside(self) -> None:
        self.assertIn(f"cert import-etcd {self.etcd.file}", self.restore()["from_etcd"]["refresh"])
        self.etcd.renew()
        self.vbcast("cert", "import-etcd", self.etcd.file)
        copy = self.host.config().etcd.cert
        self.assertEqual(read_certificates(copy), read_certificates(self.etcd.pki / "server.pem"))
        self.vbcast("reset", "--yes")
        self.assertFalse(copy.parent.exists())

    def test_doctor_warns_from_the_renewal_of_a_source_until_its_import(self) -> None:
        def findings() -> list[tuple[str, str]]:
            port = etcd_credentials.status_of(config, etcd_credentials.EtcdCredentials(), now())
            return [(each.state, each.about) for each in of_imported_certificates({"etcd": port})]

        self.restore()
        config = self.host.config()
        self.assertEqual(findings(), [])
        self.etcd.renew()
        shutil.copy(self.host.certs.ca, self.etcd.pki / "ca.pem")
        self.assertEqual(findings(), [("warning", "etcd.cert"), ("warning", "etcd.client_ca")])
        self.vbcast("cert", "import-etcd", self.etcd.file)
        self.assertEqual(findings(), [])
        shutil.copy(config.security.cert, config.etcd.cert)  # an import would undo the operator's own renewal
        self.assertEqual(findings(), [])
        shutil.rmtree(self.etcd.pki)
        self.assertEqual(findings(), [])
        config.etcd.cert.with_name("sources.json").unlink()
        self.assertEqual(findings(), [])

    def test_vmotion_token_survives_a_reset_by_this_or_an_earlier_release(self) -> None:
        self.restore()
        token, kept = self.host.config().data_dir / "vmware.token", self.host.home / "vmware.token"
        token.write_text("t1")
        for path in map(Path, self.vbcast("reset", "--yes")["files"]):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        self.restore()
        self.assertEqual((token.read_text(), token.stat().st_mode & 0o777, kept.exists()), ("t1", 0o600, False))

        token.write_text("t2")
        self.vbcast("reset", "--yes")
        (older := self.host.home / "node9.old-20200101-000000").mkdir()
        kept.rename(older / kept.name).write_text("t0")
        self.restore()
        self.assertEqual(token.read_text(), "t2")


class JoinTests(JoinCase):
    async def test_joining_node_keeps_the_limits_of_the_cluster_and_a_witness_takes_nothing(self) -> None:
        file = EtcdFiles(self.folder).serving(free_port())
        where = ("--host", "127.0.0.3", "--from-etcd", file)
        result = await self.on("h3", "join", await self.invite("--learner"), *where)
        config = self.host("h3").config()
        self.assertEqual((config.etcd.progress_interval_s, config.kv.quota_bytes), (90, 2 << 30))
        self.assertTrue(config.etcd.key.exists())
        self.assertIn("kv.quota: 2GiB", result.stdout)
        self.assertIn("Warning: kv.quota is the cluster's 2GiB instead of this etcd's 8GiB", result.stdout)

        result = await self.on("h4", "join", await self.invite("--witness"), "--host", "127.0.0.4", "--from-etcd", file)
        self.assertIn("a witness serves no clients", result.stderr)
        self.assertEqual(yaml.safe_load((self.host("h4").home / "node3.yaml").read_text()).get("etcd"), None)
