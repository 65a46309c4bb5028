"""The etcd port's own server certificate and client CAs, which count on no other port."""

import datetime
from pathlib import Path
from typing import Final

import attrs
from cryptography import x509
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID
from OpenSSL import SSL

from txvbcast.config import Config, EtcdConfig
from txvbcast.config.addresses import is_wildcard
from txvbcast.config.declaration import Section
from txvbcast.errors import ConfigError
from txvbcast.security.ca import has_host
from txvbcast.security.credentials import expiry_warning, first_to_expire
from txvbcast.security.files import PrivateKey, check_complete, encode_certificates, read_certificates, read_key
from txvbcast.security.identity import check_user
from txvbcast.security.permissions import ADMIN
from txvbcast.wire.etcd_offer import EtcdOffer
from txvbcast.wire.status import EtcdPortStatus

_MS: Final = datetime.timedelta(milliseconds=1)

#: The keys of the ``etcd`` section that a joining host inherits with etcd's access policy.
_INHERITED: Final = (
    "authentication", "plaintext_addresses", "tls_addresses", "client_certificates", "max_txn_ops", "tls_min_version",
    "progress_interval",
)  # fmt: skip


@attrs.frozen
class EtcdCredentials:
    """The contents of the files in the ``etcd`` section. Each is empty if its file is not configured.

    :ivar chain: the server certificate, followed by any intermediate certificates.
    :ivar client_authorities: the CAs whose certificates name a user by their common name.
    """

    chain: tuple[x509.Certificate, ...] = ()
    key: PrivateKey | None = attrs.field(default=None, repr=False, eq=False)  # the chain has the public key
    client_authorities: tuple[x509.Certificate, ...] = ()


def files_of(config: Config) -> tuple[Path | None, ...]:
    """Return the paths that :func:`load` reads."""
    return config.etcd.cert, config.etcd.key, config.etcd.client_ca


def load(config: Config) -> EtcdCredentials:
    """Load the etcd port's files.

    An expired certificate is accepted, so that it cannot keep a voter from starting.

    :raises ConfigError: for the first problem found. The message names the file, the problem and the remedy.
    """
    if config.security is None:
        return EtcdCredentials()
    etcd = config.etcd
    authorities = () if etcd.client_ca is None else _read(etcd.client_ca)
    if etcd.cert is None or etcd.key is None:
        return EtcdCredentials(client_authorities=authorities)
    chain, key = _read(etcd.cert), read_key(etcd.key)
    if chain[0].public_key() != key.public_key():
        raise ConfigError(f"{etcd.cert}: does not match the key in {etcd.key}; specify a matching certificate and key")
    check_usable(chain, etcd.cert)
    return EtcdCredentials(chain, key, authorities)


def _read(path: Path) -> tuple[x509.Certificate, ...]:
    check_complete(path)
    return read_certificates(path)


def check_usable(chain: tuple[x509.Certificate, ...], path: Path) -> None:
    """Raise ConfigError if a server cannot present the certificate chain from the file ``path``."""
    for extension in chain[0].extensions:
        uses = extension.value
        if isinstance(uses, x509.ExtendedKeyUsage) and ExtendedKeyUsageOID.SERVER_AUTH not in uses:
            raise ConfigError(f"{path}: lacks serverAuth in its extendedKeyUsage; specify a server certificate")
    context = SSL.Context(SSL.TLS_METHOD)
    try:
        context.use_certificate(chain[0])
        for intermediate in chain[1:]:
            context.add_extra_chain_cert(intermediate)
    except SSL.Error as error:
        raise ConfigError(f"{path}: OpenSSL rejects the certificate ({error}); have it reissued") from error


def user_of(certificate: x509.Certificate) -> str:
    """Return the user that a certificate of a client CA names, or an empty string if it names none.

    The certificate must have exactly one common name, which is a valid user name other than ``admin``.
    """
    try:
        (attribute,) = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        name = str(attribute.value)
        check_user(name)
    except ValueError:
        return ""
    return "" if name == ADMIN else name


def warnings(config: Config, credentials: EtcdCredentials, now: datetime.datetime) -> list[str]:
    """Return warnings about certificates that expire within 30 days or lack the advertised address, and plaintext."""
    etcd = config.etcd
    found = [expiry_warning(etcd.cert, each, now, "renew it") for each in credentials.chain]
    found += [
        expiry_warning(etcd.client_ca, each, now, "renew or remove it") for each in credentials.client_authorities
    ]
    found += [
        f"{etcd.cert}: the certificate lacks the address {host}, so clients that check host names reject it; "
        "have it reissued, or set advertise.etcd"
        for host in _missing_hosts(config, credentials)
    ]
    if etcd.admit_plaintext:
        found.append("etcd.admit_plaintext: anyone who can connect to the etcd port may read and change all keys")
    found += [
        f"etcd.authentication is false: anyone who can connect to {address} may read and change all keys"
        for address in _open_addresses(config)
    ]
    return [warning for warning in found if warning]


def _open_addresses(config: Config) -> list[str]:
    etcd = config.etcd
    return [str(each) for each in config.listen.etcd_addresses if etcd.has_policy and etcd.policy_at(each).is_open]


def _missing_hosts(config: Config, credentials: EtcdCredentials) -> list[str]:
    address = config.advertised.etcd
    if address is None or not credentials.chain:
        return []
    own = next(member.peer.host for member in config.members if member.id == config.node_id)
    host = own if is_wildcard(address.host) else address.host
    try:
        return [] if has_host(credentials.chain[0], host) else [host]
    except x509.ExtensionNotFound:
        return [host]


def status_of(config: Config, credentials: EtcdCredentials, now: datetime.datetime) -> EtcdPortStatus:
    """Return which clients the etcd port admits, and how long its certificates remain valid."""
    authorities = credentials.client_authorities
    end = first_to_expire(credentials.chain, authorities).not_valid_after_utc if credentials.chain else None
    ca_end = min((each.not_valid_after_utc for each in authorities), default=None)
    return {
        "admit_certificates": config.etcd.admit_certificates,
        "admit_plaintext": config.etcd.admit_plaintext,
        "open_addresses": _open_addresses(config),
        "valid_ms": None if end is None else (end - now) // _MS,
        "cert": None if config.etcd.cert is None else str(config.etcd.cert.absolute()),
        "client_ca_valid_ms": None if ca_end is None else (ca_end - now) // _MS,
        "missing_hosts": _missing_hosts(config, credentials),
    }


def offer_of(config: Config, credentials: EtcdCredentials, had_auth: bool | None) -> EtcdOffer:
    """Describe the etcd port for a joining host."""
    etcd = config.etcd
    if not etcd.has_policy or config.listen.etcd is None:
        return EtcdOffer(had_auth, etcd.compared())
    declared = Section(EtcdConfig).settings.items()
    own = next(member.peer for member in config.members if member.id == config.node_id)
    return EtcdOffer(
        had_auth,
        etcd.compared(),
        {each.key: each.type.to_yaml(getattr(etcd, name)) for name, each in declared if each.key in _INHERITED},
        encode_certificates(credentials.client_authorities),
        own.host if is_wildcard(config.listen.peer.host) else config.listen.peer.host,
        str(config.advertised.etcd),
        str(config.listen.etcd_metrics or ""),
    )
