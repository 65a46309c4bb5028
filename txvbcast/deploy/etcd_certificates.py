"""Copy an etcd member's server certificate, its key and its client CAs, because the service cannot read etcd's."""

import os
from collections.abc import Iterable
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final

import attrs
import msgspec
from cryptography import x509

from txvbcast.config.file import read_bytes
from txvbcast.deploy.etcd_flag_effects import CERTIFICATE_FILTERS
from txvbcast.deploy.etcd_flags import EtcdFlags
from txvbcast.deploy.init_files import CERTS
from txvbcast.errors import ConfigError
from txvbcast.runtime.files import replace_file
from txvbcast.runtime.links import pinned
from txvbcast.runtime.paths import is_file
from txvbcast.security.ca import format_time
from txvbcast.security.etcd_credentials import check_usable
from txvbcast.security.expiry import now
from txvbcast.security.files import (
    PrivateKey,
    encode_certificates,
    read_certificates,
    read_key,
    write_certificates,
    write_key,
)

#: The directory of the copies, relative to the node's configuration file.
ETCD_CERTS: Final = Path(CERTS, "etcd")

#: The path of each copy, by its key in the ``etcd`` section.
COPIES: Final = {
    "cert": ETCD_CERTS / "server.pem",
    "key": ETCD_CERTS / "server-key.pem",
    "client_ca": ETCD_CERTS / "client-ca.pem",
}
#: The file beside the copies that records the origin of the certificates, by the same keys.
_SOURCES_NAME: Final = "sources.json"


class _Source(msgspec.Struct):
    path: str
    digest: str


@attrs.frozen
class EtcdCertificates:
    """The contents of the files with which an etcd member serves TLS.

    :ivar sources: the paths of etcd's files, by the keys of :data:`COPIES`.
    """

    sources: dict[str, Path]
    chain: tuple[x509.Certificate, ...]
    key: PrivateKey = attrs.field(repr=False)
    authorities: tuple[x509.Certificate, ...]

    @classmethod
    def read(cls, flags: EtcdFlags) -> EtcdCertificates | None:
        """Read and check the files that the flags name. Return None if there is no server certificate.

        :raises ConfigError: if a file is unusable, or a copy would grant more than etcd does.
        """
        cert, key_file = flags.path("cert-file"), flags.path("key-file")
        if cert is None and key_file is None:
            return None
        if cert is None or key_file is None:
            raise flags.error(
                "key-file" if cert else "cert-file", "is missing; etcd needs both a certificate and a key"
            )
        ca = flags.path("trusted-ca-file")
        for name in CERTIFICATE_FILTERS:
            if ca and name in flags.values:
                problem = "has no equivalent, so the node would accept certificates that etcd rejects"
                raise flags.error(name, f"{problem}; to accept that, remove it from a copy of the file")
        chain, key = read_certificates(cert), read_key(key_file, checks_access=False)
        authorities = read_certificates(ca) if ca else ()
        if chain[0].public_key() != key.public_key():
            raise ConfigError(f"{cert}: does not match the key in {key_file}")
        if any(each.public_key() == key.public_key() for each in authorities):
            raise ConfigError(f"{key_file}: is the key of a CA in {ca}; issue a server certificate with another key")
        check_usable(chain, cert)
        if chain[0].not_valid_after_utc < now():
            raise ConfigError(f"{cert}: expired on {format_time(chain[0].not_valid_after_utc)}; renew it first")
        return cls({"cert": cert, "key": key_file, **({"client_ca": ca} if ca else {})}, chain, key, authorities)

    def write(self, home: Path) -> list[Path]:
        """Write the copies, and return their paths. They get nothing else that etcd's files contain, such as a CA key.

        :param home: the directory of the node's configuration file.
        """
        make_copies_directory(home)
        if self.authorities:
            write_certificates(home / COPIES["client_ca"], self.authorities)
        write_key(home / COPIES["key"], self.key)
        write_certificates(home / COPIES["cert"], self.chain)
        copied = {"cert": self.chain, "client_ca": self.authorities}
        sources = {name: _Source(str(self.sources[name]), _digest(each)) for name, each in copied.items() if each}
        with pinned(home / ETCD_CERTS) as directory:
            replace_file(directory / _SOURCES_NAME, msgspec.json.encode(sources), 0o644)
        return [home / COPIES[name] for name in self.sources]


def renewed_sources(cert: Path) -> dict[str, Path]:
    """Return etcd's certificate files that have changed since they were copied, by their keys in :data:`COPIES`.

    Missing and unreadable files are skipped, because an operator may delete etcd's files after the move.

    :param cert: the node's ``etcd.cert``.
    """
    renewed = {}
    with suppress(ConfigError, OSError, msgspec.DecodeError):
        if cert.name != COPIES["cert"].name or not is_file(record := cert.with_name(_SOURCES_NAME)):
            return {}
        for name, source in msgspec.json.decode(read_bytes(record), type=dict[str, _Source]).items():
            with suppress(ConfigError, OSError, KeyError):
                path, copy = Path(source.path), read_certificates(cert.with_name(COPIES[name].name))
                if is_file(path) and _digest(read_certificates(path)) not in (source.digest, _digest(copy)):
                    renewed[name] = path
    return renewed


def _digest(certificates: Iterable[x509.Certificate]) -> str:
    return sha256(encode_certificates(certificates).encode()).hexdigest()


def make_copies_directory(home: Path) -> None:
    """Create the directory of the copies, given that of the node's configuration file."""
    with pinned((home / ETCD_CERTS).parent) as certs, suppress(FileExistsError):
        umask = os.umask(0o022)
        try:
            (certs / ETCD_CERTS.name).mkdir()
        finally:
            os.umask(umask)
