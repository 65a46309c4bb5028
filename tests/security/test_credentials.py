"""Tests of loading credential files and checking them for consistency."""

import base64
import datetime
from pathlib import Path

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from hypothesis import strategies as st
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from tests.security.samples import AUTHORITY, CLUSTER, DAY, KEY, NOW, OTHER_AUTHORITY, OTHER_KEY, node, user
from txvbcast.errors import ConfigError
from txvbcast.security.ca import REPLACE_CA, CertificateAuthority, new_key
from txvbcast.security.credentials import CredentialFiles, Credentials, load
from txvbcast.security.files import PrivateKey, write_certificates, write_key
from txvbcast.security.identity import NodeIdentity, UserIdentity

NODE = NodeIdentity(CLUSTER, 3)
DER = node().public_bytes(Encoding.DER)


class CredentialsCase(unittest.TestCase):
    """Base class with one node's credential files in a temporary directory."""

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

    def load_error(self, *chain: x509.Certificate, now: datetime.datetime = NOW) -> str:
        message = str(self.assertRaises(ConfigError, self.load, *chain, now=now))
        self.assertNotIn("\n", message)
        return message.replace(f"{self.files.ca.parent}/", "")


class LoadTests(CredentialsCase):
    """Credentials that are accepted, and the error for each kind that is not."""

    def test_node_credentials_load_and_repr_omits_the_key(self) -> None:
        credentials = self.load()
        self.assertEqual(credentials.principal, NODE)
        self.assertEqual(credentials.authorities, (AUTHORITY.certificate,))
        self.assertNotIn("key=<", repr(credentials))

    def test_user_credentials_load(self) -> None:
        self.assertEqual(self.load(user("eve"), expected=None).principal, UserIdentity(CLUSTER, "eve"))

    def test_mismatched_key_is_rejected(self) -> None:
        write_key(self.files.key, OTHER_KEY)
        self.assertEqual(
            self.load_error(),
            "node3.pem: does not match the key in node3-key.pem; specify a matching certificate and key",
        )

    def test_expired_certificate_is_rejected(self) -> None:
        self.load(now=NOW + 730 * DAY)
        message = self.load_error(now=NOW + 731 * DAY)
        self.assertEqual(message, "node3.pem: the certificate expired on 2032-02-03 04:05 UTC; renew it")

    def test_certificate_is_rejected_only_before_its_backdated_start(self) -> None:
        """A machine's clock may be a day slow, or be set to another time zone's local time."""
        self.load(now=NOW - 2 * DAY)
        self.assertEqual(
            self.load_error(now=NOW - 3 * DAY),
            "node3.pem: the certificate is not valid before 2030-02-01 04:05 UTC, but it is now 2030-01-31 04:05 UTC; "
            "check the clock",
        )

    def test_certificate_from_an_untrusted_ca_is_rejected(self) -> None:
        message = self.load_error(node(authority=OTHER_AUTHORITY))
        self.assertIn("node3.pem: cannot be verified by any CA in ca.pem (CN=node3: ", message)

    def test_certificate_of_another_cluster_is_rejected(self) -> None:
        message = self.load_error(node(cluster_id="feed", authority=OTHER_AUTHORITY))
        wanted = f"is for node 3 of cluster feed, but this is cluster {CLUSTER}; use this cluster's certificate"
        self.assertEqual(message, f"node3.pem: {wanted}")

    def test_certificate_of_another_node_or_a_user_is_rejected(self) -> None:
        wanted = f"of cluster {CLUSTER}, but this is node 3; use this node's certificate"
        self.assertEqual(self.load_error(node(4)), f"node3.pem: is for node 4 {wanted}")
        self.assertEqual(self.load_error(user("eve")), f"node3.pem: is for user eve {wanted}")

    def test_certificate_without_an_identity_is_rejected(self) -> None:
        write_key(self.files.key, AUTHORITY.key)
        self.assertIn("node3.pem: expected the URI txvbcast://CLUSTER_ID/node/", self.load_error(AUTHORITY.certificate))

    def test_node_certificate_needs_both_key_usages_or_none(self) -> None:
        uri = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(f"txvbcast://{CLUSTER}/node/3")])
        plain = x509.CertificateBuilder(
            AUTHORITY.certificate.subject, x509.Name([]), KEY.public_key(), 1, NOW, NOW + DAY
        ).add_extension(uri, critical=False)
        for use, missing in ((x509.OID_SERVER_AUTH, "clientAuth"), (x509.OID_CLIENT_AUTH, "serverAuth")):
            usage = x509.ExtendedKeyUsage([use])
            message = self.load_error(plain.add_extension(usage, critical=False).sign(AUTHORITY.key, SHA256()))
            self.assertIn(f"node3.pem: lacks {missing} in its extendedKeyUsage; have the", message)
        self.load(plain.sign(AUTHORITY.key, SHA256()))

    def test_leaf_certificate_in_the_ca_file_is_rejected(self) -> None:
        write_certificates(self.files.ca, [AUTHORITY.certificate, node()])
        self.assertIn("ca.pem: CN=node3 is not a CA; specify the file", self.load_error())

    def test_ca_file_can_hold_an_old_and_a_new_ca_with_the_same_name(self) -> None:
        for both in ([AUTHORITY, OTHER_AUTHORITY], [OTHER_AUTHORITY, AUTHORITY]):
            write_certificates(self.files.ca, [each.certificate for each in both])
            for authority in both:
                self.load(node(authority=authority))

    def test_expired_ca_is_reported_instead_of_the_certificates_that_ended_with_it(self) -> None:
        own = AUTHORITY.certify_node(NODE, KEY.public_key(), NOW, lifetime=30 * 365 * DAY)
        self.assertIn("its CA, CN=rack, expired on 2050", self.load_error(own, now=NOW + 21 * 365 * DAY))

    def test_hosts_missing_from_the_certificate_are_listed(self) -> None:
        hosts = ["ALPHA.example.org.", "192.0.2.1", "0:0::1", "192.0.2.9", "beta.example.org", "192.0.2.9"]
        self.assertEqual(self.load().missing_hosts(hosts), ["192.0.2.9", "beta.example.org"])
        wildcard = AUTHORITY.certify_node(NODE, KEY.public_key(), NOW, ["*.example.org"])
        self.assertEqual(self.load(wildcard).missing_hosts(["a.example.org", "a.b.example.org"]), ["a.b.example.org"])

    def test_ca_key_is_loaded_only_if_given_and_must_match_a_trusted_ca(self) -> None:
        self.assertIsNone(self.load().issuer)
        ca_key = self.files.ca.with_name("ca-key.pem")
        self.files = attrs.evolve(self.files, ca_key=ca_key)
        write_key(ca_key, AUTHORITY.key)
        self.assertEqual(self.load().issuer, AUTHORITY)
        write_key(ca_key, OTHER_KEY)
        self.assertIn("ca-key.pem: does not match any CA in ca.pem", self.load_error())

    def test_key_readable_by_others_is_rejected(self) -> None:
        self.files.key.chmod(0o644)
        self.assertIn("node3-key.pem: the private key is accessible to other users", self.load_error())

    @given(st.integers(0, len(DER) - 1), st.integers(1, 255))
    @examples()
    def test_certificate_with_any_corrupt_byte_is_rejected(self, offset: int, difference: int) -> None:
        corrupt = DER[:offset] + bytes([DER[offset] ^ difference]) + DER[offset + 1 :]
        armour = b"-----%s CERTIFICATE-----\n"
        self.files.certificate.write_bytes(armour % b"BEGIN" + base64.encodebytes(corrupt) + armour % b"END")
        self.load_error()


class IntermediateCaTests(CredentialsCase):
    """A company's root CA has an intermediate CA, which issues the certificates."""

    def setUp(self) -> None:
        super().setUp()
        self.root_key = new_key()
        self.root = CertificateAuthority(self.authority("root", self.root_key, 1000), self.root_key)
        key = new_key()
        self.intermediate = CertificateAuthority(self.authority("below", key), key)

    def authority(self, name: str, key: PrivateKey, days: int = 10) -> x509.Certificate:
        names = [x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, each)]) for each in ("root", name)]
        builder = x509.CertificateBuilder(*names, key.public_key(), x509.random_serial_number(), NOW, NOW + days * DAY)
        return builder.add_extension(x509.BasicConstraints(True, None), critical=True).sign(self.root_key, SHA256())

    def test_chain_must_include_the_intermediate_certificate(self) -> None:
        write_certificates(self.files.ca, [self.root.certificate])
        own = node(authority=self.intermediate)
        self.assertEqual(self.load(own, self.intermediate.certificate).chain, (own, self.intermediate.certificate))
        self.assertIn("cannot be verified by any CA in ca.pem", self.load_error(own))

    def test_trusting_only_the_intermediate_ca_is_enough(self) -> None:
        write_certificates(self.files.ca, [self.intermediate.certificate])
        self.load(node(authority=self.intermediate))

    def test_expired_intermediate_certificate_is_rejected(self) -> None:
        write_certificates(self.files.ca, [self.root.certificate])
        renewed = self.authority("below", self.intermediate.key, 100)
        own = node(authority=CertificateAuthority(renewed, self.intermediate.key))
        message = self.load_error(own, self.intermediate.certificate, now=NOW + 11 * DAY)
        self.assertEqual(message, f"node3.pem: its CA, CN=below, expired on 2030-02-13 04:05 UTC; {REPLACE_CA}")

    def test_expiry_is_the_earliest_in_the_chain(self) -> None:
        renewed = self.authority("below", self.intermediate.key, 100)
        own = node(authority=CertificateAuthority(renewed, self.intermediate.key))
        for trusted, chain, first in (
            ([self.root.certificate], [own, self.intermediate.certificate], self.intermediate.certificate),
            ([self.intermediate.certificate], [own], self.intermediate.certificate),
            ([self.intermediate.certificate, renewed], [own], renewed),
        ):
            write_certificates(self.files.ca, trusted)
            self.assertEqual(self.load(*chain).first_to_expire, first)

    def test_expiry_includes_the_root_but_no_unrelated_ca(self) -> None:
        root = self.authority("root", self.root_key, 5)
        write_certificates(self.files.ca, [root, self.authority("other", new_key(), 1)])
        credentials = self.load(node(authority=self.intermediate), self.intermediate.certificate)
        self.assertEqual(credentials.first_to_expire, root)


class ExpiryWarningTests(CredentialsCase):
    """Warnings about certificates that expire soon."""

    def warnings(self, now: datetime.datetime) -> list[str]:
        return [line.replace(f"{self.files.ca.parent}/", "") for line in self.load().warnings(now)]

    def test_warning_starts_30_days_before_expiry(self) -> None:
        self.assertEqual(self.warnings(NOW + 699 * DAY), [])
        self.assertEqual(
            self.warnings(NOW + 700 * DAY),
            ["node3.pem: the certificate of CN=node3 expires on 2032-02-03 04:05 UTC; renew it"],
        )

    def test_expired_leaf_and_ca_each_get_a_warning(self) -> None:
        self.assertEqual(
            self.warnings(NOW + 20 * 365 * DAY),
            [
                "node3.pem: the certificate of CN=node3 expired on 2032-02-03 04:05 UTC; renew it",
                "ca.pem: the certificate of CN=rack expired on 2050-01-29 04:05 UTC; renew or remove it",
            ],
        )
