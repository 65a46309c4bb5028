"""Tests of the client certificates that etcd accepts and OpenSSL does not, with real handshakes in memory."""

import contextlib
import subprocess
import sys
import warnings
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID
from OpenSSL import SSL
from twisted.trial.unittest import SynchronousTestCase

from tests.security.etcd_ca import NO_SIGNING
from tests.security.samples import CLUSTER, DAY
from tests.security.test_contexts import NOW, ONE, RACK
from tests.tiers import extended
from txvbcast.config import Address, EtcdConfig
from txvbcast.deploy.etcd_certificates import EtcdCertificates
from txvbcast.deploy.refused_certificates import certificate_warnings
from txvbcast.errors import ConfigError
from txvbcast.security.ca import new_key
from txvbcast.security.contexts import NodeTLS, PortTLS
from txvbcast.security.etcd_credentials import EtcdCredentials
from txvbcast.security.files import read_certificates, write_certificates, write_key
from txvbcast.security.identity import NodeIdentity, UserIdentity, uri_of
from txvbcast.security.tls_errors import CertificateRefused

IS_CA = x509.BasicConstraints(True, None)
SERVER_ONLY = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
NETSCAPE_SERVER = x509.UnrecognizedExtension(x509.ObjectIdentifier("2.16.840.1.113730.1.1"), b"\x03\x02\x06\x40")
UNKNOWN = x509.UnrecognizedExtension(x509.ObjectIdentifier("2.999.1"), b"\x05\x00")
ADDRESS = Address("127.0.0.1", 2379)
POLICY = EtcdConfig(authentication=True, tls_addresses=(ADDRESS,))
VERSIONS = SSL.TLS1_2_VERSION, SSL.TLS1_3_VERSION


@attrs.frozen
class Holder:
    """A key, and its chain up to and including the root."""

    key: Any
    chain: list[x509.Certificate]


def issue(issuer: Holder | None, name: str, *extensions: Any, days=(-2, 2), key: Any = None) -> Holder:
    key, subject = key or new_key(), x509.Name.from_rfc4514_string(name)
    builder = x509.CertificateBuilder(
        issuer.chain[0].subject if issuer else subject,
        subject,
        key.public_key(),
        x509.random_serial_number(),
        *(NOW + each * DAY for each in days),
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=extension is UNKNOWN)
    signer = issuer.key if issuer else key
    digest = None if isinstance(signer, ed25519.Ed25519PrivateKey) else SHA256()
    return Holder(key, [builder.sign(signer, digest), *(issuer.chain if issuer else ())])


def forms(issuer: Holder, *extensions: Any, **options: Any) -> list[Holder]:
    """Issue a certificate in each of the two forms, and one in both."""
    same = issuer.chain[0].subject.rfc4514_string()
    shapes = ("CN=app", NO_SIGNING), (same,), (same, NO_SIGNING)
    return [issue(issuer, *shape, *extensions, **options) for shape in shapes]


CA = issue(None, "CN=etcd-ca", IS_CA)
OWN_CA = Holder(RACK.key, [RACK.certificate])


def port(ca: Holder = CA, settings: EtcdConfig = POLICY, tls: PortTLS | None = None) -> PortTLS:
    tls = tls or PortTLS(ONE, tls12=True)
    tls.use(ONE, EtcdCredentials(client_authorities=(ca.chain[0],)), settings.policy_at(ADDRESS))
    return tls


def client_of(holder: Holder, version: int = SSL.TLS1_3_VERSION) -> SSL.Connection:
    context = SSL.Context(SSL.TLS_METHOD)
    context.set_cipher_list(b"DEFAULT:@SECLEVEL=0")
    context.set_max_proto_version(version)
    context.use_certificate(holder.chain[0])
    for each in holder.chain[1:-1]:
        context.add_extra_chain_cert(each)
    context.use_privatekey(holder.key)
    return SSL.Connection(context)


def handshake(tls: Any, client: SSL.Connection) -> Any:
    """Complete a handshake, and return the server's transport."""
    server = tls.serverConnectionForTLS(None)
    server.set_accept_state()
    client.set_connect_state()
    for sender, receiver in [(client, server), (server, client)] * 3:
        with contextlib.suppress(SSL.WantReadError):
            sender.recv(1)
        with contextlib.suppress(SSL.WantReadError):
            receiver.bio_write(sender.bio_read(1 << 20))
    server.do_handshake()
    return SimpleNamespace(getHandle=lambda: server, getPeerCertificate=server.get_peer_certificate)


class ChainCase(SynchronousTestCase):
    def assert_refused(self, holders: list[Holder], reason: str, tls: PortTLS | None = None) -> None:
        tls = tls or port()
        for holder in holders:
            for version in VERSIONS:
                with self.assertRaises(CertificateRefused) as caught:
                    tls.chain_of(handshake(tls, client_of(holder, version)))
                self.assertRegex(str(caught.exception), reason)


class VerificationTests(ChainCase):
    def test_both_forms_are_accepted_directly_and_through_an_intermediate(self):
        middle = issue(CA, "CN=middle", IS_CA)
        for trusted, issuer, length in ((CA, CA, 2), (CA, middle, 3), (middle, middle, 2)):
            tls = port(trusted)
            for holder in forms(issuer):
                for version in VERSIONS:
                    self.assertEqual(tls.chain_of(handshake(tls, client_of(holder, version))), holder.chain[:length])

    def test_forged_certificates_are_refused(self):
        forger = issue(None, "CN=etcd-ca", IS_CA)
        self.assert_refused(forms(forger), "signature")
        self.assert_refused([issue(None, "CN=etcd-ca")], "not issued by a trusted CA")
        self.assert_refused(forms(issue(forger, "CN=middle", IS_CA)), "signature")
        self.assert_refused(forms(issue(None, "CN=other", IS_CA)), "not issued by a trusted CA|another CA")

    def test_certificates_outside_their_dates_are_refused(self):
        self.assert_refused(forms(CA, days=(-2, -1)), "has expired")
        self.assert_refused(forms(CA, days=(1, 2)), "not valid yet")
        self.assert_refused(forms(issue(CA, "CN=middle", IS_CA, days=(-2, -1))), "expired|not valid at")
        expired = issue(None, "CN=old", IS_CA, days=(-2, -1))
        self.assert_refused(forms(expired), "expired|not valid at", port(expired))

    def test_server_only_certificates_and_cas_are_refused(self):
        self.assert_refused([issue(CA, "CN=app", SERVER_ONLY), *forms(CA, SERVER_ONLY)], "extended key usage")
        self.assert_refused(forms(issue(CA, "CN=middle", IS_CA, SERVER_ONLY)), "extended key usage")
        self.assert_refused(forms(CA, NETSCAPE_SERVER), "nsCertType")

    def test_certificates_issued_by_a_leaf_are_refused(self):
        for extensions in ((), (x509.BasicConstraints(False, None),), (IS_CA, NO_SIGNING)):
            leaf = issue(CA, "CN=leaf", *extensions)
            for tls in (port(), port(leaf)):
                self.assert_refused(forms(leaf), "may not issue|cA must be|keyCertSign|missing required extension", tls)
        self.assert_refused(forms(issue(CA, "CN=etcd-ca")), "signature|may not issue|missing required extension")

    def test_constraints_of_the_ca_and_critical_extensions_are_enforced(self):
        last = issue(None, "CN=last", x509.BasicConstraints(True, 0))
        self.assert_refused(forms(issue(last, "CN=middle", IS_CA)), "path length", port(last))
        narrow = issue(CA, "CN=narrow", IS_CA, x509.NameConstraints([x509.DNSName("a.example")], None))
        self.assert_refused(forms(narrow, x509.SubjectAlternativeName([x509.DNSName("b.example")])), "name constraint")
        self.assert_refused(forms(CA, UNKNOWN), "critical extension")

    def test_cas_that_all_certify_each_other_do_not_prolong_the_search(self):
        key = new_key()
        loop = Holder(key, [issue(None, "CN=loop", IS_CA, key=key).chain[0] for _ in range(30)])
        self.assert_refused([issue(loop, "CN=loop")], "depth|another CA")

    def test_neither_form_is_a_node_or_user_of_the_cluster_on_any_port(self):
        ignoring = port(settings=attrs.evolve(POLICY, client_certificates="ignored"))
        for claimed in (NodeIdentity(CLUSTER, 2), UserIdentity(CLUSTER, "admin")):
            uri = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri_of(claimed))])
            self.assert_refused(forms(OWN_CA, uri), "another CA")
            for ca in (CA, OWN_CA):
                for holder in forms(ca, uri):
                    for tls in (port(ca), ignoring):
                        self.assertIsNone(tls.member_or_user_of(handshake(tls, client_of(holder))))
                    self.assertEqual(ignoring.chain_of(handshake(ignoring, client_of(holder))), [])
                    for other in (PortTLS(ONE), NodeTLS(ONE)):
                        self.assertRaises(CertificateRefused, handshake, other, client_of(holder))

    def test_without_the_policy_both_forms_are_refused_for_the_true_reason(self):
        plaintext = EtcdConfig(authentication=False, plaintext_addresses=(ADDRESS,))
        for settings in (EtcdConfig(), EtcdConfig(admit_certificates=True), plaintext):
            self.assert_refused(forms(CA)[:1], "without digitalSignature", port(CA, settings))
            self.assert_refused(forms(CA)[1:], "subject of its issuer", port(CA, settings))
            self.assert_refused([issue(None, "CN=stranger")], "not issued by a trusted CA", port(CA, settings))

    def test_session_of_a_refused_client_is_not_resumed(self):
        tls = port()
        for version in VERSIONS:
            first = client_of(issue(issue(None, "CN=etcd-ca", IS_CA), "CN=etcd-ca"), version)
            transport = handshake(tls, first)
            second = SSL.Connection(first.get_context())
            second.set_session(first.get_session())
            for each in (transport, handshake(tls, second)):
                self.assertRaises(CertificateRefused, tls.chain_of, each)

    def test_ca_that_is_replaced_during_a_handshake_no_longer_counts(self):
        for holder in forms(CA):
            tls = port()
            transport = handshake(tls, client_of(holder))
            port(issue(None, "CN=new", IS_CA), tls=tls)
            self.assertRaises(CertificateRefused, tls.chain_of, transport)
            tls.use(ONE)
            self.assertEqual(tls.chain_of(transport), [])


class RehearsalTests(ChainCase):
    def warnings(self, holder: Holder, ca: Holder = CA, has_policy: bool = True) -> str:
        folder, server = Path(self.mktemp()), issue(ca, "CN=server", SERVER_ONLY, NETSCAPE_SERVER)
        folder.mkdir()
        for name, each in (("ca", ca), ("server", server), ("client", holder)):
            write_certificates(folder / f"{name}.pem", each.chain)
        write_key(folder / "server-key.pem", server.key)
        sources = {"cert": folder / "server.pem", "client_ca": folder / "ca.pem"}
        certificates = EtcdCertificates(sources, tuple(server.chain), server.key, tuple(ca.chain))
        return "\n".join(certificate_warnings(certificates, has_policy))

    def test_both_forms_are_named_only_without_the_policy(self):
        for holder in forms(CA):
            self.assertEqual(self.warnings(holder), "")
            self.assertRegex(self.warnings(holder, has_policy=False), "client.pem .* --keep-access")

    def test_ordinary_expired_and_unrelated_certificates_are_not_named(self):
        for holder in (issue(CA, "CN=app"), *forms(CA, days=(-2, -1)), *forms(OWN_CA)):
            self.assertEqual(self.warnings(holder, has_policy=False), "")

    def test_forms_that_remain_refused_are_named_with_the_reason_that_the_port_gives(self):
        short = rsa.generate_private_key(65537, 1024)
        weak = issue(None, "CN=weak", IS_CA, key=short)
        any_use = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.ANY_EXTENDED_KEY_USAGE])
        for ca, holders, reason in (
            (CA, [issue(CA, "CN=app", key=short), *forms(CA, key=short)], "too short"),
            (CA, [issue(issue(CA, "CN=middle", IS_CA, key=short), "CN=app")], "too short"),
            (weak, [issue(weak, "CN=app")], "too short"),
            (CA, [issue(CA, "CN=app", NETSCAPE_SERVER)], "nsCertType"),
            (CA, [issue(CA, "CN=app", any_use)], "extended key usage"),
            (CA, forms(issue(CA, "CN=middle", IS_CA, any_use)), "extended key usage"),
        ):
            self.assert_refused(holders, reason, port(ca))
            for holder in holders:
                self.assertIn(reason, self.warnings(holder, ca))

    def test_ca_with_which_neither_form_works_is_named_without_a_sample_of_them(self):
        edwards = issue(None, "CN=edwards", IS_CA, key=ed25519.Ed25519PrivateKey.generate())
        self.assert_refused(forms(edwards)[:1], "client_ca: Forbidden public key algorithm(?!:)", port(edwards))
        for ca in (edwards, issue(None, "CN=no extensions")):
            self.assertRegex(self.warnings(issue(ca, "CN=app"), ca), "ca.pem is not an X.509 v3 CA")

    def test_any_failure_of_the_port_is_named(self):
        last = issue(None, "CN=last", x509.BasicConstraints(True, 0))
        narrow = issue(CA, "CN=narrow", IS_CA, x509.NameConstraints([x509.DNSName("a.example")], None))
        long = x509.SubjectAlternativeName([x509.DNSName(f"{number}.b.example") for number in range(1500)])
        self.assertEqual(self.warnings(issue(CA, "CN=app", long)), "")
        for ca, holder, reason in (
            (last, issue(issue(last, "CN=middle", IS_CA), "CN=app"), "path length"),
            (CA, issue(narrow, "CN=app", long), "name constraint"),
            (CA, issue(CA, "CN=app", UNKNOWN), "critical extension"),
            (CA, issue(CA, "CN=app", IS_CA, NETSCAPE_SERVER), "nsCertType"),
            (CA, issue(CA, "CN=app", x509.UnrecognizedExtension(IS_CA.oid, b"\x30\x03\x02\x01\x00")), "malformed"),
            (CA, issue(issue(None, "CN=etcd-ca", IS_CA), "CN=app"), "signature"),
        ):
            self.assert_refused([holder], reason, port(ca))
            self.assertRegex(self.warnings(holder, ca), f"client.pem .*{reason}")

    def test_certificates_that_a_renewal_of_the_ca_locks_out_are_named_with_the_true_reason(self):
        old = CA.chain[0]
        pinned = issue(
            CA, "CN=app", x509.AuthorityKeyIdentifier(None, [x509.DirectoryName(old.issuer)], old.serial_number)
        )
        renewed = issue(None, "CN=etcd-ca", IS_CA, key=CA.key)
        self.assertEqual(self.warnings(pinned), "")
        self.assertRegex(self.warnings(pinned, renewed), "client.pem .* of an earlier CA certificate")
        second = issue(None, "CN=etcd-ca", IS_CA)
        both = Holder(CA.key, CA.chain + second.chain)
        found = "".join(self.warnings(issue(ca, "CN=app"), both) for ca in (CA, second))
        self.assertRegex(found, "client.pem .* CAs of the same name")


def with_serial_zero(ca: Holder) -> str:
    """Return a certificate for a CA's name and key with the serial number 0, which the builder's methods reject."""
    name = ca.chain[0].subject
    builder = x509.CertificateBuilder(name, name, ca.key.public_key(), 0, NOW - DAY, NOW + DAY)
    with warnings.catch_warnings(action="ignore"):
        return builder.add_extension(IS_CA, True).sign(ca.key, SHA256()).public_bytes(Encoding.PEM).decode()


#: Runs in its own process, because trial replaces the warning filters.
SERVE_CLIENTS = """
from tests.security.test_etcd_chains import *
from txvbcast.security.files import decode_certificates

ca = Holder(CA.key, [*decode_certificates(with_serial_zero(CA).encode())])
pinned = x509.AuthorityKeyIdentifier(None, [x509.DirectoryName(ca.chain[0].subject)], 0)
tls = port(ca)
for holder in (issue(ca, "CN=app"), issue(ca, "CN=app", pinned), *forms(ca)):
    assert tls.chain_of(handshake(tls, client_of(holder))) == holder.chain
"""


class SerialZeroTests(SynchronousTestCase):
    @extended
    def test_clients_are_served_without_a_python_warning(self):
        command = [sys.executable, "-c", SERVE_CLIENTS]
        result = subprocess.run(command, capture_output=True, text=True, cwd=Path(__file__).parents[2], check=False)
        self.assertEqual((result.returncode, result.stderr), (0, ""))

    def test_refusal_by_a_later_cryptography_names_the_file_and_the_remedy(self):
        def refuse(content: bytes) -> None:
            raise ValueError("invalid certificate")

        path = Path(self.mktemp())
        path.write_text(with_serial_zero(CA))
        self.patch(x509, "load_pem_x509_certificates", refuse)
        error = self.assertRaises(ConfigError, read_certificates, path)
        self.assertRegex(str(error), f"{path}: .* serial number 0, which cryptography .* refuses; reissue it")
