"""TLS credentials: a certificate chain, its private key and the trusted CAs."""

import datetime
import functools
from collections.abc import Iterable, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Final

import attrs
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from OpenSSL import crypto

from txvbcast.errors import ConfigError
from txvbcast.security.ca import REPLACE_CA, CertificateAuthority, format_time, has_host, is_issued_by
from txvbcast.security.files import PrivateKey, certificate_file, certificates_with_key, read_certificates, read_key
from txvbcast.security.identity import NodeIdentity, Principal, principal_of

#: Warnings start this long before a certificate expires.
EXPIRY_WARNING: Final = datetime.timedelta(days=30)

_SUBJECT_CHARS_MAX: Final = 200
_END: Final = attrgetter("not_valid_after_utc")


@attrs.frozen
class CredentialFiles:
    """The paths of a set of TLS credentials.

    :ivar ca: the trusted CA certificates. The file holds two during a CA rotation.
    :ivar certificate: the leaf certificate, followed by any intermediate certificates.
    :ivar key: the leaf certificate's private key.
    :ivar ca_key: the private key of one of the trusted CAs, if these are the credentials of a signer.
    """

    ca: Path
    certificate: Path
    key: Path
    ca_key: Path | None = None


@attrs.frozen
class Credentials:
    """TLS credentials that have been loaded from files and checked for consistency.

    :ivar principal: the node or user that the leaf certificate identifies.
    :ivar chain: the leaf certificate, followed by any intermediate certificates.
    :ivar authorities: the trusted CA certificates.
    :ivar issuer: the CA with which a signer issues certificates, or None on any other node.
    """

    files: CredentialFiles
    principal: Principal
    chain: tuple[x509.Certificate, ...]
    key: PrivateKey = attrs.field(repr=False, eq=False)  # comparing the chain already compares the public key
    authorities: tuple[x509.Certificate, ...]
    issuer: CertificateAuthority | None = None

    @functools.cached_property
    def first_to_expire(self) -> x509.Certificate:
        """The certificate whose expiry ends these credentials: the leaf, or a CA on its path to the root."""
        return first_to_expire(self.chain, self.authorities)

    @functools.cached_property
    def ca_end(self) -> datetime.datetime:
        """The earliest expiry among the CAs on the path from the leaf to the root."""
        path = _path(self.chain, self.authorities)
        return min(each.not_valid_after_utc for each in path[1:] or path)

    def missing_hosts(self, hosts: Iterable[str]) -> list[str]:
        """Return those of ``hosts`` that the certificate is not valid for, without duplicates."""
        return [host for host in dict.fromkeys(hosts) if not has_host(self.chain[0], host)]

    def warnings(self, now: datetime.datetime) -> list[str]:
        """Return a warning for each certificate that expires within 30 days or has already expired."""
        trusted = [each.public_key() for each in self.authorities]  # a cross-certificate for these is not needed
        needed = [each for each in self.chain if each in self.authorities or each.public_key() not in trusted]
        candidates = [(self.files.certificate, certificate, "renew it") for certificate in needed]
        candidates += [(self.files.ca, certificate, "renew or remove it") for certificate in self.authorities]
        found = (expiry_warning(path, certificate, now, advice) for path, certificate, advice in candidates)
        return [warning for warning in found if warning]


def expiry_warning(path: Path | None, certificate: x509.Certificate, now: datetime.datetime, advice: str) -> str:
    """Return a warning if a certificate from the file ``path`` expires within 30 days, or else an empty string."""
    if certificate.not_valid_after_utc > now + EXPIRY_WARNING:
        return ""
    return f"{path}: the certificate of {subject_of(certificate)} {_expiry(certificate, now)}; {advice}"


def load(files: CredentialFiles, now: datetime.datetime, expected: NodeIdentity | None = None) -> Credentials:
    """Load credentials, and verify them as the other end of a connection would.

    :param now: the current time, timezone-aware.
    :param expected: the node that the certificate must identify, or None to accept any node or user.
    :raises ConfigError: for the first problem found. The message names the file, the problem and the remedy.
    """
    authorities = read_authorities(files.ca)
    chain = read_certificates(certificate_file(files.certificate, files.key))
    key = read_key(files.key)
    try:
        if chain[0].public_key() != key.public_key():
            raise ValueError(f"does not match the key in {files.key}; specify a matching certificate and key")
        principal = principal_of(chain[0])
        _check_time(chain[0], first_to_expire(chain, authorities), now)
        _check_principal(principal, expected)
        _check_uses(chain[0], principal)
        _check_chain(chain, authorities, files.ca, now)
    except ValueError as error:
        raise ConfigError(f"{files.certificate}: {error}") from error
    issuer = None if files.ca_key is None else load_authority(files.ca, files.ca_key)
    return Credentials(files, principal, chain, key, authorities, issuer)


def load_authority(ca: Path, ca_key: Path) -> CertificateAuthority:
    """Load the CA whose certificate is among those in ``ca`` and whose private key is in ``ca_key``.

    :raises ConfigError: if a file is unusable, or the key belongs to none of the CAs.
    """
    key, authorities = read_key(ca_key), read_authorities(ca)
    crosses = [each for each in certificates_with_key(ca_key) if not is_issued_by(each, each)]
    for certificate in authorities:
        if certificate.public_key() == key.public_key():
            # A cross-certificate is obsolete once its issuer is no longer trusted.
            in_use = tuple(each for each in crosses if each not in authorities and is_trusted_by([each], authorities))
            return CertificateAuthority(certificate, key, in_use)
    raise ConfigError(f"{ca_key}: does not match any CA in {ca}; specify the directory where both were created")


def read_authorities(path: Path) -> tuple[x509.Certificate, ...]:
    """Read the CA certificates in a file.

    :raises ConfigError: if the file is unusable, or contains a certificate that is not a CA's.
    """
    certificates = read_certificates(path)
    for certificate in certificates:
        if not is_authority(certificate):
            raise ConfigError(
                f"{path}: {subject_of(certificate)} is not a CA; specify the file with the cluster's CA certificates"
            )
    return certificates


def is_trusted_by(chain: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate]) -> bool:
    """Return whether signatures lead from the leaf of ``chain`` to one of ``authorities``, regardless of dates."""
    return any(is_issued_by(each, authority) for each in _path(chain, ()) for authority in authorities)


def subject_of(certificate: x509.Certificate) -> str:
    """Return a certificate's subject as a single printable line of limited length."""
    subject = certificate.subject.rfc4514_string()[:_SUBJECT_CHARS_MAX] or "nobody"
    return subject if subject.isprintable() else repr(subject)


def first_to_expire(chain: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate]) -> x509.Certificate:
    """Return the certificate on the path from the leaf to the root that expires first.

    Of several that expire together, the one nearest to the root is returned, because it must be replaced first.
    """
    return min(reversed(_path(chain, authorities)), key=_END)


def _path(chain: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate]) -> list[x509.Certificate]:
    """Return the certificates from the leaf towards the root, choosing the longest-lived issuer of each."""
    path = [chain[0]]
    while issuers := [each for each in (*authorities, *chain) if each not in path and is_issued_by(path[-1], each)]:
        path.append(max(issuers, key=_END))
        if is_issued_by(path[-1], path[-1]):
            break
    return path


def _expiry(certificate: x509.Certificate, now: datetime.datetime) -> str:
    end = certificate.not_valid_after_utc
    return f"{'expired' if end <= now else 'expires'} on {format_time(end)}"


def is_authority(certificate: x509.Certificate) -> bool:
    """Return whether a certificate belongs to a CA."""
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:
        return False


def _check_time(certificate: x509.Certificate, first_to_expire: x509.Certificate, now: datetime.datetime) -> None:
    if now > first_to_expire.not_valid_after_utc and first_to_expire != certificate:
        raise ValueError(f"its CA, {subject_of(first_to_expire)}, {_expiry(first_to_expire, now)}; {REPLACE_CA}")
    if now > certificate.not_valid_after_utc:
        raise ValueError(f"the certificate {_expiry(certificate, now)}; renew it")
    if now < certificate.not_valid_before_utc:
        begin = format_time(certificate.not_valid_before_utc)
        raise ValueError(
            f"the certificate is not valid before {begin}, but it is now {format_time(now)}; check the clock"
        )


def _check_principal(principal: Principal, expected: NodeIdentity | None) -> None:
    if expected is None or principal == expected:
        return
    if principal.cluster_id != expected.cluster_id:
        raise ValueError(
            f"is for {principal}, but this is cluster {expected.cluster_id}; use this cluster's certificate"
        )
    raise ValueError(f"is for {principal}, but this is node {expected.node_id}; use this node's certificate")


def _check_uses(certificate: x509.Certificate, principal: Principal) -> None:
    """Check the extended key usage. A certificate without that extension is valid for every usage."""
    wanted = {ExtendedKeyUsageOID.CLIENT_AUTH: "clientAuth"}
    if isinstance(principal, NodeIdentity):
        wanted[ExtendedKeyUsageOID.SERVER_AUTH] = "serverAuth"
    try:
        uses = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return
    missing = [name for use, name in wanted.items() if use not in uses]
    if missing:
        raise ValueError(f"lacks {' and '.join(missing)} in its extendedKeyUsage; have the certificate reissued")


def _check_chain(
    chain: Sequence[x509.Certificate], authorities: Iterable[x509.Certificate], ca: Path, now: datetime.datetime
) -> None:
    """Verify the chain against the trusted CAs, as OpenSSL does during a handshake."""
    store = crypto.X509Store()
    store.set_time(now.astimezone(datetime.UTC))
    store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)
    for authority in authorities:
        store.add_cert(crypto.X509.from_cryptography(authority))
    own, *intermediates = map(crypto.X509.from_cryptography, chain)
    try:
        crypto.X509StoreContext(store, own, intermediates).verify_certificate()
    except crypto.X509StoreContextError as error:
        about = subject_of(error.certificate.to_cryptography())
        raise ValueError(
            f"cannot be verified by any CA in {ca} ({about}: {error}); add the issuing CA's certificate to that file"
        ) from error
