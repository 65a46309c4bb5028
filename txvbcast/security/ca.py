"""A cluster's certificate authority (CA), and the certificates that it issues to nodes and users.

Keys use the P-256 curve, which every TLS library supports.
"""

import datetime
import ipaddress
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import attrs
from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric import ec, ed448, ed25519
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from txvbcast.errors import ConfigError
from txvbcast.security.files import PrivateKey
from txvbcast.security.identity import NodeIdentity, UserIdentity, cluster_uri, uri_of
from txvbcast.security.issue_times import serial_number, unix_us

AUTHORITY_LIFETIME: Final = datetime.timedelta(days=20 * 365)
NODE_LIFETIME: Final = datetime.timedelta(days=2 * 365)
USER_LIFETIME: Final = datetime.timedelta(days=365)

#: Certificates are backdated by this much, because other machines' clocks may be slow.
BACKDATED: Final = datetime.timedelta(days=2)

#: A certificate is due for renewal in this last part of its life.
DUE_FRACTION: Final = 1 / 3

#: A renewed certificate records its time of issue as the start of its private key usage period (RFC 3280, 4.2.1.4).
#: The format gives that extension's DER encoding, because older versions of ``cryptography`` have no class for it.
_ISSUED_OID: Final = x509.ObjectIdentifier("2.5.29.16")
_ISSUED_FORMAT: Final = "\x30\x11\x80\x0f%Y%m%d%H%M%SZ"

#: Included in every node certificate, so that clients on the same machine can verify the host name.
LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")

#: The remedy for a CA that has expired or soon will.
REPLACE_CA: Final = "replace the CA with 'vbcast cert rotate', or with your own CA's tools, and renew all certificates"

#: The maximum length of an X.509 common name, in bytes of UTF-8.
_COMMON_NAME_BYTES_MAX: Final = 64


def new_key() -> ec.EllipticCurvePrivateKey:
    """Generate a P-256 private key."""
    return ec.generate_private_key(ec.SECP256R1())


@attrs.frozen
class CertificateAuthority:
    """A CA that issues node and user certificates. Anyone with its key can impersonate any node or user.

    :ivar cross_certificates: during a rotation, this CA's key as certified by the previous CA, and so on.
    """

    certificate: x509.Certificate
    key: PrivateKey = attrs.field(repr=False, eq=False)  # the certificate has the public key
    cross_certificates: tuple[x509.Certificate, ...] = ()

    def chain_of(self, leaf: x509.Certificate) -> tuple[x509.Certificate, ...]:
        """Return the chain to present with a certificate of this CA, so that trusting a previous CA is enough."""
        return (leaf, *self.cross_certificates)

    def succeeded_by(self, successor: CertificateAuthority, now: datetime.datetime) -> CertificateAuthority:
        """Return ``successor`` with a cross-certificate from this CA, unless this CA has expired.

        Both CAs have the same name, so the cross-certificate does not count towards the path length (RFC 5280, 6.1.4).
        """
        end = self.certificate.not_valid_after_utc
        if end <= now:
            return successor
        cross = (
            _builder(successor.certificate.subject, successor.key.public_key(), now, end)
            .issuer_name(self.certificate.subject)
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(_key_usage(signs_certificates=True), critical=True)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key()), critical=False)
            .sign(self.key, digest_for(self.key))
        )
        return attrs.evolve(successor, cross_certificates=self.chain_of(cross))

    def check_valid(self, now: datetime.datetime) -> None:
        """Check that the CA can still issue certificates.

        :raises ConfigError: if it has expired.
        """
        end = self.certificate.not_valid_after_utc
        if end <= now:
            raise ConfigError(f"cannot issue a certificate: the CA expired on {format_time(end)}; {REPLACE_CA}")

    def certify_node(
        self,
        node: NodeIdentity,
        public_key: CertificatePublicKeyTypes,
        now: datetime.datetime,
        hosts: Iterable[str] = (),
        lifetime: datetime.timedelta | None = NODE_LIFETIME,
        previous: x509.Certificate | None = None,
    ) -> x509.Certificate:
        """Issue a certificate that binds ``public_key`` to ``node``, for both server and client authentication.

        :param now: the current time, timezone-aware.
        :param hosts: the node's host names and IP addresses, in addition to :data:`LOCAL_HOSTS`.
        :param lifetime: the validity period, or None for the default. The certificate never outlives the CA's own.
        :param previous: the certificate that this one renews; see :func:`_renewed_start`.
        :raises ConfigError: if the CA has expired.
        """
        names = [x509.UniformResourceIdentifier(uri_of(node)), *_host_names((*hosts, *LOCAL_HOSTS))]
        uses = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        end = self._end(now, lifetime or NODE_LIFETIME)
        start = now if previous is None else _renewed_start(previous, now, end)
        builder = _builder(_name(f"node{node.node_id}"), public_key, start, end)
        if start != now:
            issued = now.astimezone(datetime.UTC).strftime(_ISSUED_FORMAT).encode("latin-1")
            builder = builder.add_extension(x509.UnrecognizedExtension(_ISSUED_OID, issued), critical=False)
        return self._certify(builder, names, uses)

    def certify_user(
        self,
        user: UserIdentity,
        public_key: CertificatePublicKeyTypes,
        now: datetime.datetime,
        lifetime: datetime.timedelta = USER_LIFETIME,
        has_common_name: bool = True,
        removed_us: int = 0,
    ) -> x509.Certificate:
        """Issue a client certificate that binds ``public_key`` to ``user``.

        ``now`` and ``lifetime`` have the same meaning as in :meth:`certify_node`.

        :param has_common_name: if False, the subject holds the name as a user ID. Nodes identify users by the URI.
        :param removed_us: when a user of this name was last removed. The certificate counts as later, whatever ``now``.
        """
        names = [x509.UniformResourceIdentifier(uri_of(user))]
        subject = _name(user.name, NameOID.COMMON_NAME if has_common_name else NameOID.USER_ID)
        serial = serial_number(max(unix_us(now), removed_us + 1))
        builder = _builder(subject, public_key, now, self._end(now, lifetime), serial)
        return self._certify(builder, names, [ExtendedKeyUsageOID.CLIENT_AUTH])

    def _end(self, now: datetime.datetime, lifetime: datetime.timedelta) -> datetime.datetime:
        self.check_valid(now)
        return min(now + lifetime, self.certificate.not_valid_after_utc)

    def _certify(
        self, builder: x509.CertificateBuilder, names: Iterable[x509.GeneralName], uses: Iterable[x509.ObjectIdentifier]
    ) -> x509.Certificate:
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(self.key.public_key())
        return (
            builder.issuer_name(self.certificate.subject)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_key_usage(signs_certificates=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(uses), critical=False)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(issuer, critical=False)
            .sign(self.key, digest_for(self.key))
        )


def new_authority(
    cluster_name: str, cluster_id: str, now: datetime.datetime, lifetime: datetime.timedelta = AUTHORITY_LIFETIME
) -> CertificateAuthority:
    """Create a self-signed CA for a cluster's nodes and users. The CA cannot issue intermediate CAs.

    :param now: the current time, timezone-aware.
    """
    key = new_key()
    names = x509.SubjectAlternativeName([x509.UniformResourceIdentifier(cluster_uri(cluster_id))])
    builder = _builder(_name(cluster_name), key.public_key(), now, now + lifetime)
    certificate = (
        builder.issuer_name(_name(cluster_name))
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(names, critical=False)
        .sign(key, SHA256())
    )
    return CertificateAuthority(certificate, key)


def hosts_of(certificate: x509.Certificate) -> tuple[str, ...]:
    """Return the host names and IP addresses in a certificate that has already been validated."""
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return (*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress)))


def life_of(certificate: x509.Certificate) -> datetime.timedelta:
    """Return the time from a certificate's issue to its expiry.

    A certificate that does not record its time of issue counts as backdated, unless that leaves nothing.
    """
    with suppress(x509.ExtensionNotFound, ValueError):
        recorded = certificate.extensions.get_extension_for_oid(_ISSUED_OID).value.public_bytes().decode("latin-1")
        issued = datetime.datetime.strptime(recorded, _ISSUED_FORMAT).replace(tzinfo=datetime.UTC)
        return certificate.not_valid_after_utc - issued
    validity = certificate.not_valid_after_utc - certificate.not_valid_before_utc
    return validity - BACKDATED if validity > BACKDATED else validity


def _renewed_start(previous: x509.Certificate, now: datetime.datetime, end: datetime.datetime) -> datetime.datetime:
    """Return the start of a renewed certificate, before backdating.

    The clock may be ahead, so the certificate reaches back to the issue of its predecessor, and at least by one
    renewal interval if the predecessor did.
    """
    issued, interval = previous.not_valid_after_utc - life_of(previous), (end - now) * (1 - DUE_FRACTION)
    return min(now, max(previous.not_valid_before_utc + BACKDATED, min(issued, now - interval)))


def is_issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    """Return whether ``authority`` signed ``certificate``, regardless of their validity periods."""
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def has_host(certificate: x509.Certificate, host: str) -> bool:
    """Return whether a client that checks host names accepts a validated certificate for ``host``."""
    wanted = _general_name(host.lower())
    accepted = {str(wanted.value)}
    if isinstance(wanted, x509.DNSName):
        accepted.add(f"*.{wanted.value.partition('.')[2]}")
    return any(each.lower() in accepted for each in hosts_of(certificate))


def format_time(time: datetime.datetime) -> str:
    """Format a time in UTC for display."""
    return f"{time.astimezone(datetime.UTC):%Y-%m-%d %H:%M} UTC"


def _builder(
    subject: x509.Name,
    public_key: CertificatePublicKeyTypes,
    now: datetime.datetime,
    until: datetime.datetime,
    serial: int = 0,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(public_key)
        .serial_number(serial or x509.random_serial_number())
        .not_valid_before(now - BACKDATED)
        .not_valid_after(until)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(public_key), critical=False)
    )


def _name(name: str, attribute: x509.ObjectIdentifier = NameOID.COMMON_NAME) -> x509.Name:
    cut = name.encode()[:_COMMON_NAME_BYTES_MAX].decode(errors="ignore")
    return x509.Name([x509.NameAttribute(attribute, cut)])


def _host_names(hosts: Iterable[str]) -> list[x509.GeneralName]:
    """Convert hosts to DNS or IP subject alternative names, without duplicates."""
    return list(dict.fromkeys(map(_general_name, hosts)))


def _general_name(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host.partition("%")[0]))
    except ValueError:
        return x509.DNSName(host.removesuffix("."))


def _key_usage(signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )


def digest_for(key: PrivateKey) -> SHA256 | None:
    """Return the hash algorithm for signing with ``key``, or None if the key type implies the algorithm."""
    return None if isinstance(key, (ed25519.Ed25519PrivateKey, ed448.Ed448PrivateKey)) else SHA256()
