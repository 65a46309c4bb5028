"""Files that go together, and those that do not."""

from __future__ import annotations

import base64
import datetime
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from tests.security.samples import AUTHORITY, CLUSTER, DAY, KEY, NOW, OTHER_AUTHORITY, OTHER_KEY, node, user
from txvbcast.errors import ConfigError
from txvbcast.security.ca import CertificateAuthority, new_key
from txvbcast.security.credentials import CredentialFiles, Credentials, load
from txvbcast.security.files import PrivateKey, write_certificates, write_key
from txvbcast.security.identity import NodeIdentity, UserIdentity

NODE = NodeIdentity(CLUSTER, 3)
DER = node().public_bytes(Encoding.DER)


class CredentialsTests(unittest.TestCase):
    """Files of one node in one directory."""

    def setUp(self) -> None:
        directory = Path(self.mktemp())
        directory.mkdir()
        self.files = CredentialFiles(directory / "ca.pem", directory / "node3.pem", directory / "node3-key.pem")
        write_certificates(self.files.ca, [AUTHORITY.certificate])
        write_certificates(self.files.certificate, [node(3)])
        write_key(self.files.key, KEY)

    def load(
        self, *chain: x509.Certificate, now: datetime.datetime = NOW, expected: NodeIdentity | None = NODE
    ) -> Credentials:
        if chain:
            write_certificates(self.files.certificate, chain)
        return load(self.files, now, expected)

    def refusal(self, *chain: x509.Certificate, now: datetime.datetime = NOW) -> str:
        told = str(self.assertRaises(ConfigError, self.load, *chain, now=now))
        self.assertNotIn("\n", told)
        return told.replace(f"{self.files.ca.parent}/", "")


class LoadTests(CredentialsTests):
    """What is accepted, and each refusal."""

    def test_node(self) -> None:
        credentials = self.load()
        self.assertEqual(credentials.principal, NODE)
        self.assertEqual(credentials.authorities, (AUTHORITY.certificate,))
        self.assertNotIn("key=<", repr(credentials))

    def test_user(self) -> None:
        self.assertEqual(self.load(user("eve"), expected=None).principal, UserIdentity(CLUSTER, "eve"))

    def test_another_key(self) -> None:
        write_key(self.files.key, OTHER_KEY)
        self.assertEqual(
            self.refusal(),
            "node3.pem: does not belong to the key in node3-key.pem: name the two that were made together",
        )

    def test_expired(self) -> None:
        self.load(now=NOW + 730 * DAY)
        said = self.refusal(now=NOW + 731 * DAY)
        self.assertEqual(said, "node3.pem: the certificate expired on 2032-02-03 04:05 UTC: renew it")

    def test_not_yet_valid(self) -> None:
        """The clock of a machine may be a day behind, or tell another zone's time."""
        self.load(now=NOW - 2 * DAY)
        self.assertEqual(
            self.refusal(now=NOW - 3 * DAY),
            "node3.pem: the certificate is not valid before 2030-02-01 04:05 UTC, and it is 2030-01-31 04:05 UTC: "
            "set the clock right",
        )

    def test_another_authority(self) -> None:
        said = self.refusal(node(authority=OTHER_AUTHORITY))
        self.assertIn("node3.pem: no authority in ca.pem vouches for it (CN=node3: ", said)

    def test_another_cluster(self) -> None:
        said = self.refusal(node(cluster_id="feed", authority=OTHER_AUTHORITY))
        wanted = f"is for node 3 of cluster feed, and this is cluster {CLUSTER}: name a file of this cluster"
        self.assertEqual(said, f"node3.pem: {wanted}")

    def test_another_node(self) -> None:
        wanted = f"of cluster {CLUSTER}, and this is node 3: name the file of this node"
        self.assertEqual(self.refusal(node(4)), f"node3.pem: is for node 4 {wanted}")
        self.assertEqual(self.refusal(user("eve")), f"node3.pem: is for user eve {wanted}")

    def test_nobody(self) -> None:
        write_key(self.files.key, AUTHORITY.key)
        self.assertIn("node3.pem: expected the URI txvbcast://CLUSTER_ID/node/", self.refusal(AUTHORITY.certificate))

    def test_a_needed_use(self) -> None:
        """Both for a node; a certificate that names none is for all."""
        uri = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(f"txvbcast://{CLUSTER}/node/3")])
        plain = x509.CertificateBuilder(
            AUTHORITY.certificate.subject, x509.Name([]), KEY.public_key(), 1, NOW, NOW + DAY
        ).add_extension(uri, critical=False)
        for use, missing in ((x509.OID_SERVER_AUTH, "clientAuth"), (x509.OID_CLIENT_AUTH, "serverAuth")):
            usage = x509.ExtendedKeyUsage([use])
            said = self.refusal(plain.add_extension(usage, critical=False).sign(AUTHORITY.key, SHA256()))
            self.assertIn(f"node3.pem: is not for the use {missing}: have one issued", said)
        self.load(plain.sign(AUTHORITY.key, SHA256()))

    def test_no_authority(self) -> None:
        write_certificates(self.files.ca, [AUTHORITY.certificate, node()])
        self.assertIn("ca.pem: CN=node3 is not an authority: name the file", self.refusal())

    def test_two_authorities(self) -> None:
        """The old and the new one, with one name, side by side."""
        for both in ([AUTHORITY, OTHER_AUTHORITY], [OTHER_AUTHORITY, AUTHORITY]):
            write_certificates(self.files.ca, [each.certificate for each in both])
            for authority in both:
                self.load(node(authority=authority))

    def test_a_key_that_others_may_read(self) -> None:
        self.files.key.chmod(0o644)
        self.assertIn("node3-key.pem: others than its user may use", self.refusal())

    @given(st.integers(0, len(DER) - 1), st.integers(1, 255))
    @examples()
    def test_any_other_byte(self, place: int, difference: int) -> None:
        """A certificate in which one byte is another is refused."""
        damaged = DER[:place] + bytes([DER[place] ^ difference]) + DER[place + 1 :]
        armour = b"-----%s CERTIFICATE-----\n"
        self.files.certificate.write_bytes(armour % b"BEGIN" + base64.encodebytes(damaged) + armour % b"END")
        self.refusal()


class CompanyTests(CredentialsTests):
    """A company's authority has another one below it, which issues the certificates."""

    def setUp(self) -> None:
        super().setUp()
        self.root_key = new_key()
        self.root = CertificateAuthority(self.authority("root", self.root_key, 1000), self.root_key)
        key = new_key()
        self.below = CertificateAuthority(self.authority("below", key), key)

    def authority(self, name: str, key: PrivateKey, days: int = 10) -> x509.Certificate:
        names = [x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, each)]) for each in ("root", name)]
        builder = x509.CertificateBuilder(*names, key.public_key(), x509.random_serial_number(), NOW, NOW + days * DAY)
        return builder.add_extension(x509.BasicConstraints(True, None), critical=True).sign(self.root_key, SHA256())

    def test_between(self) -> None:
        write_certificates(self.files.ca, [self.root.certificate])
        own = node(authority=self.below)
        self.assertEqual(self.load(own, self.below.certificate).chain, (own, self.below.certificate))
        self.assertIn("no authority in ca.pem vouches for it", self.refusal(own))

    def test_only_the_nearest_is_believed(self) -> None:
        write_certificates(self.files.ca, [self.below.certificate])
        self.load(node(authority=self.below))

    def test_one_between_that_has_expired(self) -> None:
        write_certificates(self.files.ca, [self.root.certificate])
        renewed = self.authority("below", self.below.key, 100)
        own = node(authority=CertificateAuthority(renewed, self.below.key))
        said = self.refusal(own, self.below.certificate, now=NOW + 11 * DAY)
        self.assertIn("vouches for it (CN=below: certificate has expired)", said)


class WarningsTests(CredentialsTests):
    """Weeks ahead."""

    def warnings(self, now: datetime.datetime) -> list[str]:
        return [line.replace(f"{self.files.ca.parent}/", "") for line in self.load().warnings(now)]

    def test_in_time(self) -> None:
        self.assertEqual(self.warnings(NOW + 699 * DAY), [])
        self.assertEqual(
            self.warnings(NOW + 700 * DAY),
            ["node3.pem: the certificate of CN=node3 expires on 2032-02-03 04:05 UTC: renew it"],
        )

    def test_too_late(self) -> None:
        self.assertEqual(
            self.warnings(NOW + 20 * 365 * DAY),
            [
                "node3.pem: the certificate of CN=node3 expired on 2032-02-03 04:05 UTC: renew it",
                "ca.pem: the certificate of CN=rack expired on 2050-01-29 04:05 UTC: renew or remove it",
            ],
        )
