"""Tests of a cluster's CA and the certificates that it issues."""

import datetime
import ipaddress
from collections.abc import Sequence

from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from OpenSSL import crypto
from twisted.trial import unittest

from tests.security.samples import AUTHORITY, CLUSTER, DAY, KEY, NOW, OTHER_AUTHORITY, node, user
from txvbcast.security.ca import (
    BACKDATED,
    DUE_FRACTION,
    CertificateAuthority,
    hosts_of,
    life_of,
    new_authority,
    new_key,
)
from txvbcast.security.identity import NodeIdentity


def verify(
    certificate: x509.Certificate, *authorities: CertificateAuthority, chain: Sequence[x509.Certificate] = ()
) -> None:
    """Verify a certificate with OpenSSL in strict RFC 5280 mode."""
    store = crypto.X509Store()
    store.set_time(NOW)
    store.set_flags(crypto.X509StoreFlags.X509_STRICT | crypto.X509StoreFlags.CHECK_SS_SIGNATURE)
    for authority in authorities:
        store.add_cert(crypto.X509.from_cryptography(authority.certificate))
    others = [crypto.X509.from_cryptography(each) for each in chain]
    crypto.X509StoreContext(store, crypto.X509.from_cryptography(certificate), others).verify_certificate()


def common_name(certificate: x509.Certificate) -> str | bytes:
    (attribute,) = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
    return attribute.value


class AuthorityTests(unittest.TestCase):
    """The CA's own certificate."""

    def test_ca_is_named_after_the_cluster_and_valid_for_20_years(self) -> None:
        certificate = AUTHORITY.certificate
        self.assertEqual(common_name(certificate), "rack")
        self.assertEqual(certificate.not_valid_before_utc, NOW - BACKDATED)
        self.assertEqual(certificate.not_valid_after_utc, NOW + 20 * 365 * DAY)

    def test_long_cluster_name_is_truncated_to_the_x509_limit(self) -> None:
        self.assertEqual(common_name(new_authority("é" * 33, CLUSTER, NOW).certificate), "é" * 32)

    def test_issued_certificate_cannot_act_as_a_ca(self) -> None:
        usurper = CertificateAuthority(node(3), KEY)
        issued = usurper.certify_node(NodeIdentity(CLUSTER, 4), KEY.public_key(), NOW)
        self.assertRaises(crypto.X509StoreContextError, verify, issued, AUTHORITY, chain=[node(3)])
        constraints = AUTHORITY.certificate.extensions.get_extension_for_class(x509.BasicConstraints)
        self.assertEqual((constraints.critical, constraints.value.path_length), (True, 0))

    def test_repr_omits_the_private_key(self) -> None:
        self.assertNotIn("key=", repr(AUTHORITY))


class CertificateTests(unittest.TestCase):
    """Node and user certificates."""

    def test_certificates_pass_strict_openssl_verification(self) -> None:
        verify(node(), AUTHORITY)
        verify(user(), AUTHORITY)

    def test_two_cas_with_the_same_name_are_told_apart(self) -> None:
        verify(node(authority=OTHER_AUTHORITY), AUTHORITY, OTHER_AUTHORITY)
        self.assertRaises(crypto.X509StoreContextError, verify, node(authority=OTHER_AUTHORITY), AUTHORITY)

    def test_node_certificate_has_its_uri_hosts_and_both_usages(self) -> None:
        names = node().extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        self.assertEqual(names.get_values_for_type(x509.UniformResourceIdentifier), [f"txvbcast://{CLUSTER}/node/3"])
        self.assertEqual(names.get_values_for_type(x509.DNSName), ["alpha.example.org", "localhost"])
        addresses = [ipaddress.ip_address(address) for address in ("192.0.2.1", "127.0.0.1", "::1")]
        self.assertEqual(names.get_values_for_type(x509.IPAddress), addresses)
        self.assertEqual(self.uses(node()), {ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH})
        self.assertEqual(node().not_valid_after_utc, NOW + 730 * DAY)

    def test_user_certificate_is_for_client_authentication_only(self) -> None:
        self.assertEqual(common_name(user("eve")), "eve")
        self.assertEqual(self.uses(user()), {ExtendedKeyUsageOID.CLIENT_AUTH})
        self.assertEqual(user().not_valid_after_utc, NOW + 365 * DAY)

    def test_hosts_are_normalized_deduplicated_and_can_be_reissued(self) -> None:
        hosts = ["fe80::1%eth0", "alpha.", "::1", "localhost"]
        certificate = AUTHORITY.certify_node(NodeIdentity(CLUSTER, 3), KEY.public_key(), NOW, hosts)
        self.assertEqual(hosts_of(certificate), ("alpha", "localhost", "fe80::1", "::1", "127.0.0.1"))
        again = AUTHORITY.certify_node(NodeIdentity(CLUSTER, 3), KEY.public_key(), NOW, hosts_of(certificate))
        self.assertEqual(set(hosts_of(again)), set(hosts_of(certificate)))

    def test_certificate_does_not_outlive_its_ca(self) -> None:
        short = new_authority("rack", CLUSTER, NOW, 30 * DAY)
        self.assertEqual(node(authority=short).not_valid_after_utc, NOW + 30 * DAY)

    def test_validity_does_not_depend_on_the_time_zone(self) -> None:
        local_now = NOW.astimezone(datetime.timezone(datetime.timedelta(hours=9)))
        certificate = AUTHORITY.certify_node(NodeIdentity(CLUSTER, 3), KEY.public_key(), local_now)
        self.assertEqual(certificate.not_valid_before_utc, NOW - BACKDATED)

    def test_serial_numbers_differ(self) -> None:
        self.assertNotEqual(node().serial_number, node().serial_number)

    def uses(self, certificate: x509.Certificate) -> set[x509.ObjectIdentifier]:
        return set(certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value)


class RenewalTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.authority, self.key = new_authority("rack", "id", NOW, 9000 * DAY), new_key().public_key()

    def issue(self, at: datetime.datetime, days: int, previous: x509.Certificate | None) -> x509.Certificate:
        return self.authority.certify_node(NodeIdentity("id", 1), self.key, at, (), days * DAY, previous)

    def test_interval_and_validity_are_constant_for_20_years_and_a_fast_clock_is_harmless(self) -> None:
        for days in (90, 720):
            at, certificate = NOW, self.issue(NOW, days, None)
            while at < NOW + 20 * 365 * DAY:
                self.assertLess(self.issue(at + 800 * DAY, days, certificate).not_valid_before_utc, at)
                due = certificate.not_valid_after_utc - life_of(certificate) * DUE_FRACTION
                self.assertEqual(due - at, days * DAY * 2 / 3)
                at, certificate = due, self.issue(due, days, certificate)
                self.assertEqual(at - certificate.not_valid_before_utc, days * DAY * 2 / 3 + BACKDATED)

    def test_repeated_renewals_while_the_clock_is_a_year_ahead_stay_valid(self) -> None:
        certificate = self.issue(NOW, 730, None)
        for _ in range(3):
            certificate = self.issue(NOW + 545 * DAY, 730, certificate)
            self.assertLess(certificate.not_valid_before_utc, NOW + 180 * DAY)
