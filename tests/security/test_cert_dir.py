"""Tests of the directory that holds a cluster's certificates and keys."""

from pathlib import Path
from typing import Any

import attrs
from twisted.trial import unittest

from tests.security.samples import CLUSTER, DAY, NOW
from txvbcast.errors import ConfigError
from txvbcast.security import cert_dir, files
from txvbcast.security.ca import hosts_of
from txvbcast.security.cert_dir import ADMIN, CertDirectory
from txvbcast.security.credentials import Credentials, load
from txvbcast.security.files import write_certificates
from txvbcast.security.identity import NodeIdentity, UserIdentity


class CertDirectoryTests(unittest.TestCase):
    """The directory of a new two-node cluster."""

    def setUp(self) -> None:
        self.certs = CertDirectory(Path(self.mktemp()))
        self.certs.path.mkdir()
        self.certs.create_ca("rack", CLUSTER, NOW)
        for node_id in (10, 9):
            self.certs.add_node(NodeIdentity(CLUSTER, node_id), NOW, ["alpha.example.org"])
        self.certs.add_user(ADMIN, NOW)

    def load(self, name: str) -> Credentials:
        return load(self.certs.files(name), NOW)

    def test_directory_has_a_certificate_and_key_per_principal(self) -> None:
        self.assertEqual(self.certs.names(), ["admin", "node9", "node10"])
        names = {path.name for path in self.certs.path.iterdir()}
        each = ("ca", "node9", "node10", "admin")
        self.assertEqual(names, {f"{name}.pem" for name in each} | {f"{name}-key.pem" for name in each})
        self.assertEqual(self.load("node9").principal, NodeIdentity(CLUSTER, 9))
        self.assertEqual(self.load("admin").principal, UserIdentity(CLUSTER, "admin"))

    def test_adding_an_existing_user_is_rejected(self) -> None:
        error = self.assertRaises(ConfigError, self.certs.add_user, "admin", NOW)
        self.assertIn("admin.pem: already exists", str(error))

    def test_reserved_or_invalid_user_names_are_rejected(self) -> None:
        for name in ("ca", "node3", "eve-key", "a/b", ".", "..", "-h", "x" * 65, ""):
            self.assertRaises(ConfigError, self.certs.add_user, name, NOW)
        self.certs.add_user("Zoë of ops", NOW)

    def test_renewal_keeps_the_identity_hosts_and_key(self) -> None:
        before = self.load("node9")
        self.certs.renew("node9", NOW + DAY)
        after = load(self.certs.files("node9"), NOW + DAY)
        self.assertEqual(after.principal, before.principal)
        self.assertEqual(hosts_of(after.chain[0]), hosts_of(before.chain[0]))
        self.assertEqual(after.chain[0].public_key(), before.chain[0].public_key())
        self.assertEqual(after.chain[0].not_valid_after_utc, NOW + 731 * DAY)

    def test_renewal_can_change_the_lifetime_hosts_and_key(self) -> None:
        before = self.load("node9")
        self.certs.renew("node9", NOW, 7 * DAY, ["beta.example.org"], with_new_key=True)
        (after,) = self.load("node9").chain
        self.assertEqual(after.not_valid_after_utc, NOW + 7 * DAY)
        self.assertIn("beta.example.org", hosts_of(after))
        self.assertNotIn("alpha.example.org", hosts_of(after))
        self.assertNotEqual(after.public_key(), before.chain[0].public_key())

    def test_credentials_are_usable_after_each_step_of_a_key_replacement(self) -> None:
        write, usable = files._write, []

        def write_and_load(*arguments: Any) -> None:
            write(*arguments)
            usable.append(self.load("node9").principal)

        self.patch(files, "_write", write_and_load)
        self.certs.renew("node9", NOW, with_new_key=True)
        self.assertEqual(set(usable), {NodeIdentity(CLUSTER, 9)})
        self.assertNotIn("CERTIFICATE", self.certs.files("node9").key.read_text())

    def test_old_ca_can_be_retired_only_after_all_certificates_are_renewed(self) -> None:
        old = self.load("node9")
        self.certs.rotate_ca(NOW)
        self.assertEqual(len(self.load("node9").authorities), 2)
        self.certs.renew("admin", NOW)
        error = self.assertRaises(ConfigError, self.certs.retire)
        self.assertIn("node9.pem: was issued by a previous CA; renew it and deploy it", str(error))
        for name in self.certs.names():
            self.certs.renew(name, NOW)
        self.certs.retire()
        (authority,) = self.load("node9").authorities
        self.assertNotIn(authority, old.authorities)
        self.assertEqual(authority.subject, old.authorities[0].subject)

    def test_certificate_is_valid_for_those_who_trust_any_ca_of_unfinished_rotations(self) -> None:
        authorities = [self.certs.authority(), self.certs.rotate_ca(NOW), self.certs.rotate_ca(NOW)]
        self.certs.renew("node9", NOW, with_new_key=True)
        only = attrs.evolve(self.certs.files("node9"), ca=self.certs.path / "only.crt")
        for authority in authorities:
            write_certificates(only.ca, [authority.certificate])
            self.assertEqual(len(load(only, NOW).chain), 3)

    def test_cross_certificate_is_not_issued_after_the_rotation(self) -> None:
        self.certs.rotate_ca(NOW)
        for name in self.certs.names():
            self.certs.renew(name, NOW)
        self.certs.retire()
        self.certs.renew("node9", NOW)
        self.assertEqual(len(load(self.certs.files("node9"), NOW).chain), 1)

    def test_old_ca_remains_usable_after_an_interrupted_rotation(self) -> None:
        patched = self.patch(cert_dir, "write_key", self.interrupt)
        self.assertRaises(KeyboardInterrupt, self.certs.rotate_ca, NOW)
        patched.restore()
        self.certs.renew("node9", NOW)
        self.load("node9")
        self.certs.retire()

    def test_key_of_another_ca_is_rejected(self) -> None:
        other = CertDirectory(Path(self.mktemp()))
        other.path.mkdir()
        other.create_ca("rack", CLUSTER, NOW)
        other.ca_key.replace(self.certs.ca_key)
        error = self.assertRaises(ConfigError, self.certs.renew, "node9", NOW)
        self.assertIn("ca-key.pem: does not match any CA in", str(error))

    def interrupt(self, *_: object) -> None:
        raise KeyboardInterrupt
