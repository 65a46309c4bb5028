"""The certificates and keys of a cluster in one directory."""

from __future__ import annotations

from pathlib import Path

from twisted.trial import unittest

from tests.security.samples import CLUSTER, DAY, NOW
from txvbcast.errors import ConfigError
from txvbcast.security import cert_dir
from txvbcast.security.ca import hosts_of
from txvbcast.security.cert_dir import ADMIN, CertDirectory
from txvbcast.security.credentials import Credentials, load
from txvbcast.security.identity import NodeIdentity, UserIdentity


class DirectoryTests(unittest.TestCase):
    """As for a new cluster of two nodes."""

    def setUp(self) -> None:
        self.there = CertDirectory(Path(self.mktemp()))
        self.there.path.mkdir()
        self.there.found("rack", CLUSTER, NOW)
        for node_id in (10, 9):
            self.there.add_node(NodeIdentity(CLUSTER, node_id), NOW, ["alpha.example.org"])
        self.there.add_user(ADMIN, NOW)

    def load(self, name: str) -> Credentials:
        return load(self.there.files(name), NOW)

    def test_the_files(self) -> None:
        self.assertEqual(self.there.names(), ["admin", "node9", "node10"])
        names = {path.name for path in self.there.path.iterdir()}
        each = ("ca", "node9", "node10", "admin")
        self.assertEqual(names, {f"{name}.pem" for name in each} | {f"{name}-key.pem" for name in each})
        self.assertEqual(self.load("node9").principal, NodeIdentity(CLUSTER, 9))
        self.assertEqual(self.load("admin").principal, UserIdentity(CLUSTER, "admin"))

    def test_nothing_is_overwritten(self) -> None:
        error = self.assertRaises(ConfigError, self.there.add_user, "admin", NOW)
        self.assertIn("admin.pem: is there already", str(error))

    def test_names_of_other_files(self) -> None:
        for name in ("ca", "node3", "eve-key", "a/b", ".", "..", "-h", "x" * 65, ""):
            self.assertRaises(ConfigError, self.there.add_user, name, NOW)
        self.there.add_user("Zoë of ops", NOW)

    def test_renewed(self) -> None:
        """For the same node, hosts and key."""
        before = self.load("node9")
        self.there.renew("node9", NOW + DAY)
        after = load(self.there.files("node9"), NOW + DAY)
        self.assertEqual(after.principal, before.principal)
        self.assertEqual(hosts_of(after.chain[0]), hosts_of(before.chain[0]))
        self.assertEqual(after.chain[0].public_key(), before.chain[0].public_key())
        self.assertEqual(after.chain[0].not_valid_after_utc, NOW + 731 * DAY)

    def test_renewed_in_another_way(self) -> None:
        before = self.load("node9")
        self.there.renew("node9", NOW, 7 * DAY, ["beta.example.org"], with_new_key=True)
        (after,) = self.load("node9").chain
        self.assertEqual(after.not_valid_after_utc, NOW + 7 * DAY)
        self.assertIn("beta.example.org", hosts_of(after))
        self.assertNotIn("alpha.example.org", hosts_of(after))
        self.assertNotEqual(after.public_key(), before.chain[0].public_key())

    def test_interrupted_with_a_new_key(self) -> None:
        """The next renewal puts it right."""
        patched = self.patch(cert_dir, "write_certificates", self.interrupt)
        self.assertRaises(KeyboardInterrupt, self.there.renew, "node9", NOW, with_new_key=True)
        patched.restore()
        self.assertRaises(ConfigError, self.load, "node9")
        self.there.renew("node9", NOW)
        self.load("node9")

    def test_rotation(self) -> None:
        old = self.load("node9")
        self.there.succeed(NOW)
        self.assertEqual(len(self.load("node9").authorities), 2)
        self.there.renew("admin", NOW)
        error = self.assertRaises(ConfigError, self.there.retire)
        self.assertIn("node9.pem: is of the authority before: renew it first", str(error))
        for name in self.there.names():
            self.there.renew(name, NOW)
        self.there.retire()
        (authority,) = self.load("node9").authorities
        self.assertNotIn(authority, old.authorities)
        self.assertEqual(authority.subject, old.authorities[0].subject)

    def test_rotation_that_was_interrupted(self) -> None:
        """The old authority goes on."""
        patched = self.patch(cert_dir, "write_key", self.interrupt)
        self.assertRaises(KeyboardInterrupt, self.there.succeed, NOW)
        patched.restore()
        self.there.renew("node9", NOW)
        self.load("node9")
        self.there.retire()

    def test_the_key_of_another_authority(self) -> None:
        other = CertDirectory(Path(self.mktemp()))
        other.path.mkdir()
        other.found("rack", CLUSTER, NOW)
        other.ca_key.replace(self.there.ca_key)
        error = self.assertRaises(ConfigError, self.there.renew, "node9", NOW)
        self.assertIn("ca-key.pem: belongs to no authority in", str(error))

    def interrupt(self, *_: object) -> None:
        raise KeyboardInterrupt
