"""Tests of the identity URIs in certificates."""

from cryptography import x509
from cryptography.hazmat.primitives.hashes import SHA256
from hypothesis import strategies as st
from OpenSSL import crypto
from twisted.trial import unittest

from tests.core.samples import examples
from tests.properties import given
from tests.security.samples import AUTHORITY, CLUSTER, KEY, NOW, OTHER_AUTHORITY, node, user
from txvbcast.config.names import NAME_CHARS_MAX
from txvbcast.security.identity import (
    USER_BYTES_MAX,
    NodeIdentity,
    UserIdentity,
    cluster_of,
    parse_uri,
    principal_of,
    uri_of,
)

NAMES = st.text(st.characters(codec="utf-8", exclude_categories=["C", "Z"]), min_size=1, max_size=NAME_CHARS_MAX)


def with_names(*names: x509.GeneralName) -> x509.Certificate:
    """Return a self-signed certificate with exactly these subject alternative names."""
    subject = x509.Name([])
    builder = x509.CertificateBuilder().subject_name(subject).issuer_name(subject).public_key(KEY.public_key())
    builder = builder.serial_number(1).not_valid_before(NOW).not_valid_after(NOW)
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=True)
    return builder.sign(KEY, SHA256())


class PrincipalTests(unittest.TestCase):
    """Extracting the identity from a certificate."""

    def error_for(self, certificate: x509.Certificate) -> str:
        return str(self.assertRaises(ValueError, principal_of, certificate))

    def test_node_certificate_identifies_the_node(self) -> None:
        self.assertEqual(principal_of(node(3)), NodeIdentity(CLUSTER, 3))
        self.assertEqual(principal_of(crypto.X509.from_cryptography(node(3))), NodeIdentity(CLUSTER, 3))

    def test_user_certificate_identifies_the_user(self) -> None:
        self.assertEqual(principal_of(user("Zoë / ops")), UserIdentity(CLUSTER, "Zoë / ops"))

    def test_identity_does_not_depend_on_the_issuer(self) -> None:
        self.assertEqual(principal_of(node(authority=OTHER_AUTHORITY)), NodeIdentity(CLUSTER, 3))

    def test_unrelated_uris_are_ignored(self) -> None:
        names = [x509.UniformResourceIdentifier(uri) for uri in ("spiffe://example.org/x", "txvbcast://c/node/1")]
        self.assertEqual(principal_of(with_names(*names)), NodeIdentity("c", 1))

    def test_certificate_without_an_identity_uri_is_rejected(self) -> None:
        self.assertIn("identifies no node or user", self.error_for(with_names()))
        self.assertIn("identifies no node or user", self.error_for(with_names(x509.DNSName("txvbcast"))))

    def test_certificate_with_two_identity_uris_is_rejected(self) -> None:
        names = [x509.UniformResourceIdentifier(f"txvbcast://c/node/{number}") for number in (1, 2)]
        self.assertIn("identifies 2 nodes or users", self.error_for(with_names(*names)))

    def test_ca_certificate_names_its_cluster_but_no_principal(self) -> None:
        self.assertEqual(cluster_of(AUTHORITY.certificate), CLUSTER)
        self.assertIn("expected the URI", self.error_for(AUTHORITY.certificate))
        for certificate in (node(), with_names(), with_names(x509.UniformResourceIdentifier("https://example.org"))):
            self.assertRaises(ValueError, cluster_of, certificate)


class UriTests(unittest.TestCase):
    """Each identity has exactly one canonical URI."""

    def error_for(self, uri: str) -> str:
        return str(self.assertRaises(ValueError, parse_uri, uri))

    def test_uri_is_percent_encoded(self) -> None:
        self.assertEqual(uri_of(NodeIdentity(CLUSTER, 3)), f"txvbcast://{CLUSTER}/node/3")
        self.assertEqual(uri_of(UserIdentity("a/b", "é x")), "txvbcast://a%2Fb/user/%C3%A9%20x")

    @given(NAMES, st.integers(1, 65535))
    @examples()
    def test_any_node_identity_round_trips(self, cluster_id: str, node_id: int) -> None:
        self.assertEqual(parse_uri(uri_of(NodeIdentity(cluster_id, node_id))), NodeIdentity(cluster_id, node_id))

    @given(NAMES, NAMES.filter(lambda name: len(name.encode()) <= USER_BYTES_MAX))
    @examples()
    def test_any_user_identity_round_trips(self, cluster_id: str, name: str) -> None:
        uri = uri_of(UserIdentity(cluster_id, name))
        self.assertTrue(uri.isascii())
        self.assertEqual(parse_uri(uri), UserIdentity(cluster_id, name))

    @given(st.text() | st.text("%/abC012").map("txvbcast://{}".format))
    @examples()
    def test_any_accepted_uri_is_canonical(self, uri: str) -> None:
        try:
            principal = parse_uri(uri)
        except ValueError:
            return
        self.assertEqual(uri_of(principal), uri)

    def test_invalid_uris_are_rejected_with_a_reason(self) -> None:
        for uri, expected in {
            "https://c/node/3": "expected the URI txvbcast://CLUSTER_ID/node/NUMBER",
            "txvbcast://c/node": "expected the URI",
            "txvbcast://c/node/3/4": "expected the URI",
            "txvbcast://c/admin/3": "expected the URI",
            "txvbcast://c/node/03": "expected a node id from 1 to 65535, got '03'",
            "txvbcast://c/node/65536": "expected a node id from 1 to 65535, got '65536'",
            "txvbcast://c/node/٣": "expected a node id",
            "txvbcast://c/user/%65ve": "must be written as 'txvbcast://c/user/eve'",
            "txvbcast://c/user/a%0Ab": "printable characters",
            "txvbcast://c/user/%FF": "invalid start byte",
            "txvbcast:///user/eve": "expected 1 to 64 printable characters",
            f"txvbcast://c/user/{'%C3%A9' * 33}": "at most 64 bytes, got 66",
        }.items():
            self.assertIn(expected, self.error_for(uri), uri)
