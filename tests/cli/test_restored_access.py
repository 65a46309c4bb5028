"""Tests of the etcd port that ``vbcast restore`` derives from a backup's header."""

import json
from pathlib import Path
from typing import Any

import click
from click.testing import CliRunner, Result
from twisted.trial.unittest import SynchronousTestCase

from tests.cli.test_takeover import YAML_FILE, EtcdFiles
from tests.net.samples import free_port
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.cli.backups.backup import backup_warnings
from txvbcast.cli.backups.backup_origin import BackupOrigin
from txvbcast.cli.backups.etcd_accounts import ImportedAccounts
from txvbcast.cli.backups.restored_access import restored_port
from txvbcast.cli.hosts import node_service
from txvbcast.cli.hosts.host import Host
from txvbcast.cli.hosts.ports import node_at
from txvbcast.cli.main import root
from txvbcast.config import EtcdConfig
from txvbcast.core.base.compacted_prefix import CompactedPrefix
from txvbcast.deploy.etcd_flags import read_flags
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.deploy.takeover import Takeover
from txvbcast.node.formats.backup_format import BackupHeader, pack
from txvbcast.node.formats.snapshot_format import VERSION, DeltaHeader, Packer, pack_rows
from txvbcast.wire.etcd_offer import EtcdOffer
from txvbcast.wire.messages import LEVEL, Run
from txvbcast.wire.users import USERS_MANAGER


def backup(offer: EtcdOffer | None, kept_access: bool = True) -> bytes:
    """Return the backup of a cluster whose data came from an etcd without authentication."""
    head = DeltaHeader(VERSION, CompactedPrefix(1, 0, (Run(1, 1),), members=(), seen=()), 0, (USERS_MANAGER,), (), 0.0)
    packer, rows = Packer(), pack_rows(USERS_MANAGER, ImportedAccounts((), (), False, kept_access).rows())
    data = b"".join(map(packer.pack, (head, *rows))) + packer.end()
    limits = offer and (3 << 30, 5 << 20)
    header = BackupHeader(1, "old", "old", 1, (1,), 0.0, len(data), level=LEVEL, etcd=offer, etcd_limits=limits)
    return b"".join(pack(header, [data], ()))


class RestoreTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.folder = Path(self.mktemp()).absolute()
        self.etcd, self.host = EtcdFiles(self.folder), Host(self.folder / "home")
        base, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        self.port, self.address = base + 10, f"127.0.0.1:{free_port()}"
        self.etcd.serving(free_port())
        self.ca = (EtcdFiles(self.folder / "later").pki / "ca.pem").read_text()

    def offer(self, had_auth: bool = False, peer: str = "127.0.0.1", **settings: Any) -> EtcdOffer:
        settings = {"authentication": True, "tls_addresses": [self.address], **settings}
        return EtcdOffer(had_auth, {"etcd.cert": "set"}, settings, self.ca, peer, self.address, kept_access=True)

    def vbcast(self, data: bytes, *words: object) -> Result:
        arguments = ["restore", "-", *map(str, words)]
        return CliRunner().invoke(root, arguments, data, standalone_mode=False, catch_exceptions=False)

    def restore(self, offer: EtcdOffer | None, *words: object) -> Result:
        return self.vbcast(backup(offer), "--host", "127.0.0.1", "--port", self.port, "--home", self.host.home, *words)

    def test_saved_policy_and_limits_need_no_file(self) -> None:
        offer = self.offer(had_auth=True, authentication=False)
        self.assertIn("set etcd.cert and etcd.key", self.restore(offer, "--keep-access", "--dry-run").stdout)
        self.assertFalse(self.host.home.exists())
        self.restore(offer, "--keep-access")
        config = self.host.config()
        self.assertEqual((str(config.listen.etcd), config.etcd.authentication), (self.address, False))
        self.assertEqual((config.kv.quota_bytes, config.protocol.limits.payload), (3 << 30, 5 << 20))
        self.assertEqual(config.etcd.client_ca.read_text(), self.ca)

    def test_saved_policy_overrides_the_file_which_supplies_the_certificate(self) -> None:
        file = self.etcd.write(YAML_FILE.replace("https://127", "http://127"))
        offer = self.offer(client_certificates="required", tls_min_version="TLS1.3")
        self.assertIn("saved client CAs override", self.restore(offer, "--keep-access", "--from-etcd", file).stdout)
        etcd = self.host.config().etcd
        self.assertEqual((etcd.authentication, etcd.plaintext_addresses), (True, ()))
        self.assertEqual((etcd.client_certificates, etcd.tls_min_version), ("required", "TLS1.3"))
        self.assertEqual((etcd.client_ca.read_text(), etcd.key.exists()), (self.ca, True))

    def test_addresses_of_the_file_count_only_if_they_match_the_saved_ones(self) -> None:
        for saved, host, written, expected in (
            ("10.0.0.1", "192.0.2.1", "203.0.113.1", "10.0.0.1"),
            ("10.0.0.1", "192.0.2.2", "10.0.0.2", "10.0.0.2"),
            ("192.0.2.1", "192.0.2.2", "203.0.113.2", "192.0.2.2"),
            ("192.0.2.1", "192.0.2.2", "0.0.0.0", "192.0.2.2"),
            ("127.0.0.1", "192.0.2.2", "192.0.2.2", "127.0.0.1"),
        ):
            file = self.etcd.write(f"listen-client-urls: http://{written}:2379")
            policy = {"authentication": False, "tls_addresses": [], "plaintext_addresses": [f"{saved}:2379"]}
            origin = BackupOrigin(offer=self.offer(peer="192.0.2.1", **policy))
            takeover = Takeover.of(file, read_flags(file), keep_access=True)
            found = restored_port(origin, self.host, node_at(1, host, 9000), takeover, True)
            self.assertEqual([each.host for each in found.port.listen], [expected])

    def test_restore_without_the_option_opens_nothing_and_names_the_clients(self) -> None:
        write_cluster(self.folder / "new", 1, ["127.0.0.1"], 8400, "new", insecure=False)
        for result in (self.restore(self.offer()), self.vbcast(backup(self.offer()), self.folder / "new")):
            self.assertRegex(result.stderr, f"https://{self.address} will not be served.*--keep-access")
        self.assertEqual(self.host.config().etcd, EtcdConfig())

    def test_file_cannot_undo_a_restriction_without_the_option(self) -> None:
        for number, (text, has_auth, *options) in enumerate((
            (YAML_FILE, True),
            (YAML_FILE, False, "--admit-certificates"),
            (f"listen-client-urls: http://{self.address}", False, "--admit-plaintext"),
        )):  # fmt: skip
            self.host = Host(self.folder / f"home{number}")
            file = self.etcd.file if text == YAML_FILE else self.etcd.write(text)
            result = self.restore(self.offer(authentication=has_auth), "--from-etcd", file, *options)
            self.assertIn("that the backed-up node refused", result.stdout)
            self.assertRegex(result.stderr, "will not be served.*--keep-access")
            etcd = self.host.config().etcd
            self.assertEqual((etcd.client_ca, etcd.admit_certificates, etcd.admit_plaintext), (None, False, False))
            self.assertEqual(bool(etcd.key and etcd.key.exists()), text == YAML_FILE)

    def test_admission_within_the_saved_policy_is_kept_but_cannot_bypass_authentication(self) -> None:
        self.ca, options = (self.etcd.pki / "ca.pem").read_text(), ("--from-etcd", self.etcd.file)
        error = self.assertRaises(CommandError, self.restore, self.offer(), *options, "--admit-certificates")
        self.assertIn("would bypass", error.message)
        self.restore(self.offer(authentication=False), *options, "--admit-certificates")
        self.assertTrue(self.host.config().etcd.admit_certificates)

    def test_service_is_not_started_with_a_policy_that_may_be_outdated(self) -> None:
        self.patch(node_service, "has_service", lambda host: True)
        self.patch(node_service, "_systemctl", lambda verb, config, problem: None)
        for offer, is_started in ((self.offer(), True), (None, False)):
            self.host = Host(self.folder / f"home-{is_started}")
            result = self.restore(offer, "--keep-access", "--from-etcd", self.etcd.file, "--json")
            self.assertEqual(json.loads(result.stdout)["started"], is_started)
            self.assertEqual("before you start the node" in result.stderr, not is_started)

    def test_earlier_backup_needs_the_file_and_gets_a_warning(self) -> None:
        self.assertRaises(click.UsageError, self.restore, None, "--keep-access")
        result = self.restore(None, "--keep-access", "--from-etcd", self.etcd.file, "--dry-run")
        self.assertIn("etcd.authentication: false", result.stdout)
        for each in (result, self.restore(None)):
            self.assertIn("later restrictions are lost", each.stderr)
            self.assertEqual("before you start the node" in each.stderr, each is result)
        for kept_access in (False, True):
            self.assertEqual(any(backup_warnings(BackupOrigin.of_backup([backup(None, kept_access)]))), kept_access)
