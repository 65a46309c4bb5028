"""What one end of a TLS connection shows of itself, and whom it believes."""

from __future__ import annotations

import datetime
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Final

import attrs
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID
from OpenSSL import crypto

from txvbcast.errors import ConfigError
from txvbcast.security.files import PrivateKey, read_certificates, read_key
from txvbcast.security.identity import NodeIdentity, Principal, principal_of

#: So long before a certificate expires it is told.
WARNED: Final = datetime.timedelta(days=30)

_SUBJECT_CHARS_MAX: Final = 200


@attrs.frozen
class CredentialFiles:
    """Where credentials are.

    :ivar ca: the authorities that are believed: two while one takes over from the other.
    :ivar certificate: the own one, and then those between it and its authority.
    """

    ca: Path
    certificate: Path
    key: Path


@attrs.frozen
class Credentials:
    """Read from files, and found to go together.

    :ivar chain: the own certificate, and then those between it and its authority.
    """

    files: CredentialFiles
    principal: Principal
    chain: tuple[x509.Certificate, ...]
    key: PrivateKey = attrs.field(repr=False, eq=False)  # the chain has its other half
    authorities: tuple[x509.Certificate, ...]

    def warnings(self, now: datetime.datetime) -> list[str]:
        """A line for each certificate that expires within :data:`WARNED`, or has expired since."""
        aging = [(self.files.certificate, certificate, "renew it") for certificate in self.chain]
        aging += [(self.files.ca, certificate, "renew or remove it") for certificate in self.authorities]
        return [
            f"{path}: the certificate of {subject_of(certificate)} {_expiry(certificate, now)}: {advice}"
            for path, certificate, advice in aging
            if certificate.not_valid_after_utc <= now + WARNED
        ]


def load(files: CredentialFiles, now: datetime.datetime, expected: NodeIdentity | None = None) -> Credentials:
    """Read credentials and check them as the other end of a connection will.

    :param now: with a time zone.
    :param expected: the node that they must be for; None: for whom they are is up to them.
    :raises ConfigError: the first thing that is wrong: which file, what, and what to do.
    """
    authorities = read_authorities(files.ca)
    chain = read_certificates(files.certificate)
    key = read_key(files.key)
    try:
        if chain[0].public_key() != key.public_key():
            raise ValueError(f"does not belong to the key in {files.key}: name the two that were made together")
        principal = principal_of(chain[0])
        _check_time(chain[0], now)
        _check_principal(principal, expected)
        _check_uses(chain[0], principal)
        _check_chain(chain, authorities, files.ca, now)
    except ValueError as error:
        raise ConfigError(f"{files.certificate}: {error}") from error
    return Credentials(files, principal, chain, key, authorities)


def read_authorities(path: Path) -> tuple[x509.Certificate, ...]:
    """The certificates of authorities in a file.

    :raises ConfigError: why they cannot be used, and what to do.
    """
    certificates = read_certificates(path)
    for certificate in certificates:
        if not _is_authority(certificate):
            raise ConfigError(
                f"{path}: {subject_of(certificate)} is not an authority: name the file with the certificates of those "
                "who issue the others"
            )
    return certificates


def subject_of(certificate: x509.Certificate) -> str:
    """What a certificate calls its owner, on one line of bounded length."""
    subject = certificate.subject.rfc4514_string()[:_SUBJECT_CHARS_MAX] or "nobody"
    return subject if subject.isprintable() else repr(subject)


def told(time: datetime.datetime) -> str:
    """A time in UTC for people."""
    return f"{time.astimezone(datetime.UTC):%Y-%m-%d %H:%M} UTC"


def _expiry(certificate: x509.Certificate, now: datetime.datetime) -> str:
    end = certificate.not_valid_after_utc
    return f"{'expired' if end <= now else 'expires'} on {told(end)}"


def _is_authority(certificate: x509.Certificate) -> bool:
    try:
        return certificate.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    except x509.ExtensionNotFound:
        return False


def _check_time(certificate: x509.Certificate, now: datetime.datetime) -> None:
    if now > certificate.not_valid_after_utc:
        raise ValueError(f"the certificate {_expiry(certificate, now)}: renew it")
    if now < certificate.not_valid_before_utc:
        begin = told(certificate.not_valid_before_utc)
        raise ValueError(f"the certificate is not valid before {begin}, and it is {told(now)}: set the clock right")


def _check_principal(principal: Principal, expected: NodeIdentity | None) -> None:
    if expected is None or principal == expected:
        return
    if principal.cluster_id != expected.cluster_id:
        raise ValueError(f"is for {principal}, and this is cluster {expected.cluster_id}: name a file of this cluster")
    raise ValueError(f"is for {principal}, and this is node {expected.node_id}: name the file of this node")


def _check_uses(certificate: x509.Certificate, principal: Principal) -> None:
    """A certificate that names no uses is for all."""
    wanted = {ExtendedKeyUsageOID.CLIENT_AUTH: "clientAuth"}
    if isinstance(principal, NodeIdentity):
        wanted[ExtendedKeyUsageOID.SERVER_AUTH] = "serverAuth"
    try:
        uses = certificate.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    except x509.ExtensionNotFound:
        return
    missing = [name for use, name in wanted.items() if use not in uses]
    if missing:
        raise ValueError(f"is not for the use {' and '.join(missing)}: have one issued whose extendedKeyUsage has it")


def _check_chain(
    chain: Sequence[x509.Certificate], authorities: Iterable[x509.Certificate], ca: Path, now: datetime.datetime
) -> None:
    """As OpenSSL checks it when a connection is made."""
    store = crypto.X509Store()
    store.set_time(now.astimezone(datetime.UTC))
    store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)
    for authority in authorities:
        store.add_cert(crypto.X509.from_cryptography(authority))
    own, *between = map(crypto.X509.from_cryptography, chain)
    try:
        crypto.X509StoreContext(store, own, between).verify_certificate()
    except crypto.X509StoreContextError as error:
        about = subject_of(error.certificate.to_cryptography())
        raise ValueError(
            f"no authority in {ca} vouches for it ({about}: {error}): name the certificate of its authority there"
        ) from error
