"""A directory with a cluster's certificates and keys, as written by ``vbcast init``.

============================= ======================================================================
``ca.pem``, ``ca-key.pem``    the cluster's CA; the key is needed only to issue certificates
``node3.pem`` ...             a node's certificate, with its key in ``node3-key.pem``
``admin.pem`` ...             the first operator's certificate; each user's is named after that user
``eve.removed`` ...           when the cluster last removed that user, as a Unix time in microseconds
============================= ======================================================================
"""

import datetime
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import attrs
import msgspec
from cryptography import x509

from txvbcast.errors import ConfigError
from txvbcast.runtime.files import replace_file
from txvbcast.runtime.links import make_directories
from txvbcast.runtime.paths import exists
from txvbcast.security.ca import (
    USER_LIFETIME,
    CertificateAuthority,
    hosts_of,
    is_issued_by,
    new_authority,
    new_key,
)
from txvbcast.security.credentials import CredentialFiles, load_authority, read_authorities
from txvbcast.security.files import PrivateKey, read_certificates, read_key, replace_key, write_certificates, write_key
from txvbcast.security.identity import NodeIdentity, Principal, UserIdentity, check_user, cluster_of, principal_of
from txvbcast.wire.users import UnixUs

#: The user name of the first operator.
ADMIN: Final = "admin"

_CA: Final = "ca"
_SUFFIX: Final = ".pem"
_KEY_SUFFIX: Final = "-key.pem"
_REMOVED_SUFFIX: Final = ".removed"

#: User names that would collide with other files in the directory, or that are unsuitable as file names.
_RESERVED: Final = re.compile(r"ca|node[0-9]*|.*-key|[.-].*|.*/.*", re.DOTALL)


@attrs.frozen
class CertDirectory:
    """A directory of certificates and keys.

    Every method that reads or writes raises :class:`~txvbcast.errors.ConfigError` if a file is unusable.
    """

    path: Path

    @property
    def ca(self) -> Path:
        """The path of the file with the trusted CA certificates."""
        return self.path / f"{_CA}{_SUFFIX}"

    @property
    def ca_key(self) -> Path:
        """The path of the private key that signs new certificates."""
        return self.path / f"{_CA}{_KEY_SUFFIX}"

    def files(self, name: str) -> CredentialFiles:
        """Return the file paths for a node or user, given its base file name, such as ``node3`` or ``admin``."""
        return CredentialFiles(self.ca, self.path / f"{name}{_SUFFIX}", self.path / f"{name}{_KEY_SUFFIX}")

    def names(self) -> list[str]:
        """Return the base file names of all nodes and users that have a certificate in this directory."""
        names = [path.name.removesuffix(_SUFFIX) for path in self.path.glob(f"*{_SUFFIX}")]
        return sorted((name for name in names if name != _CA and not name.endswith("-key")), key=_by_number)

    # --- certificate authority ---------------------------------------------------------

    def create_ca(self, cluster_name: str, cluster_id: str, now: datetime.datetime) -> CertificateAuthority:
        """Create the CA of a new cluster, and write its certificate and key."""
        authority = new_authority(cluster_name, cluster_id, now)
        self._install(authority, ())
        return authority

    def authority(self) -> CertificateAuthority:
        """Load the issuing CA, which is the trusted CA whose private key is in this directory."""
        return load_authority(self.ca, self.ca_key)

    def cluster_id(self) -> str:
        """Return the ID of the cluster for which this directory's CA was created."""
        return self._cluster_id(self.authority().certificate)

    def check_cluster(self, cluster_id: str) -> None:
        """Check that this directory's CA was created for the given cluster.

        :raises ConfigError: if the CA belongs to another cluster.
        """
        own = self.cluster_id()
        if own != cluster_id:
            raise ConfigError(
                f"{self.ca}: belongs to cluster {own}, not {cluster_id}; specify the directory for {cluster_id}"
            )

    def rotate_ca(self, now: datetime.datetime) -> CertificateAuthority:
        """Start a CA rotation by creating a new issuing CA. The previous CAs remain trusted.

        The old CA certifies the new one. That cross-certificate is stored with the new key.
        """
        before = self.authority()
        successor = new_authority(_name_of(before.certificate), self._cluster_id(before.certificate), now)
        authority = before.succeeded_by(successor, now)
        self._install(authority, read_authorities(self.ca))
        return authority

    def retire(self) -> None:
        """Finish a CA rotation by trusting only the issuing CA.

        :raises ConfigError: if a certificate in this directory was issued by another CA, or a file is unusable.
        """
        authority = self.authority()
        for name in self.names():
            path = self.files(name).certificate
            if not is_issued_by(read_certificates(path)[0], authority.certificate):
                raise ConfigError(f"{path}: was issued by a previous CA; renew it and deploy it to its owner first")
        write_certificates(self.ca, [authority.certificate])

    def _install(self, authority: CertificateAuthority, others: Iterable[x509.Certificate]) -> None:
        """Write a new issuing CA's certificate and key, keeping the CAs in ``others`` trusted.

        The certificates are written first, so that the old key stays usable if writing the new key fails.
        """
        write_certificates(self.ca, [authority.certificate, *others])
        write_key(self.ca_key, authority.key, authority.cross_certificates)

    def _cluster_id(self, authority: x509.Certificate) -> str:
        try:
            return cluster_of(authority)
        except ValueError as error:
            raise ConfigError(f"{self.ca}: {error}") from error

    # --- nodes and users ---------------------------------------------------------------

    def provide(
        self, cluster_name: str, cluster_id: str, hosts: Mapping[int, str], now: datetime.datetime
    ) -> list[Path]:
        """Issue any missing node certificates.

        If the directory has no CA yet, the CA and the admin certificate are created first.

        :param hosts: each node's host name or IP address, by node ID.
        :return: the paths of the new files.
        """
        try:
            make_directories(self.path)
        except OSError as error:
            raise ConfigError(f"{self.path}: cannot create the directory: {error.strerror}") from error
        written = []
        if not exists(self.ca):
            self.create_ca(cluster_name, cluster_id, now)
            files = self.add_user(ADMIN, now)
            written += [self.ca, self.ca_key, files.certificate, files.key]
        self.check_cluster(cluster_id)
        for node_id, host in hosts.items():
            node = NodeIdentity(cluster_id, node_id)
            if not self.has(node):
                files = self.add_node(node, now, [host])
                written += [files.certificate, files.key]
        return written

    def has(self, node: NodeIdentity) -> bool:
        """Return whether the node has a certificate in this directory."""
        return exists(self.files(_file_name(node)).certificate)

    def add_node(self, node: NodeIdentity, now: datetime.datetime, hosts: Iterable[str]) -> CredentialFiles:
        """Issue a certificate and a new key for a node with the given host names or IP addresses."""
        return self._add(_file_name(node), node, now, hosts, None)

    def add_user(
        self,
        name: str,
        now: datetime.datetime,
        lifetime: datetime.timedelta | None = None,
        has_common_name: bool = True,
    ) -> CredentialFiles:
        """Issue a certificate and a new key for an operator or an application.

        :raises ConfigError: if the name is invalid or already taken, or a file is unusable.
        """
        authority = self.authority()
        try:
            check_user(name)
        except ValueError as error:
            raise ConfigError(str(error)) from error
        if _RESERVED.fullmatch(name):
            raise ConfigError(f"invalid user name {name!r}: it is reserved or cannot be used as a file name")
        user = UserIdentity(self._cluster_id(authority.certificate), name)
        return self._add(name, user, now, (), lifetime, has_common_name)

    def renew(
        self,
        name: str,
        now: datetime.datetime,
        lifetime: datetime.timedelta | None = None,
        hosts: Iterable[str] = (),
        with_new_key: bool = False,
    ) -> x509.Certificate:
        """Issue a new certificate for an existing node or user.

        :param hosts: the node's new host names or IP addresses. If empty, the existing ones are kept.
        :param with_new_key: also replace the key. Otherwise only the certificate file changes.
        """
        files = self.files(name)
        before = read_certificates(files.certificate)[0]
        try:
            principal = principal_of(before)
        except ValueError as error:
            raise ConfigError(f"{files.certificate}: {error}") from error
        authority = self.authority()
        key = new_key() if with_new_key else read_key(files.key)
        hosts, has_common_name = tuple(hosts) or hosts_of(before), bool(_name_of(before))
        certificate = self._certify(authority, principal, key, now, hosts, lifetime, has_common_name, before)
        if with_new_key:
            replace_key(files.certificate, files.key, certificate, key, authority.cross_certificates)
        else:
            write_certificates(files.certificate, authority.chain_of(certificate))
        return certificate

    def note_removal(self, name: str, removed_us: int) -> None:
        """Record when a user was removed, so that later certificates count as later even if this clock is behind.

        This does nothing if the directory cannot issue certificates for that name.

        :raises OSError: the note cannot be written.
        """
        if exists(self.ca_key) and not _RESERVED.fullmatch(name):
            replace_file(self.path / f"{name}{_REMOVED_SUFFIX}", b"%d\n" % removed_us, 0o644)

    def _removed_us(self, name: str) -> int:
        path = self.path / f"{name}{_REMOVED_SUFFIX}"
        try:
            return msgspec.json.decode(path.read_bytes(), type=UnixUs)
        except FileNotFoundError:
            return 0
        except (OSError, msgspec.MsgspecError) as error:
            raise ConfigError(f"{path}: cannot read the time of the removal: {error}; delete the file") from error

    def _add(
        self,
        name: str,
        principal: Principal,
        now: datetime.datetime,
        hosts: Iterable[str],
        lifetime: datetime.timedelta | None,
        has_common_name: bool = True,
    ) -> CredentialFiles:
        authority, files, key = self.authority(), self.files(name), new_key()
        for path in (files.certificate, files.key):
            if exists(path):
                raise ConfigError(f"{path}: already exists; renew it or choose another name")
        certificate = self._certify(authority, principal, key, now, hosts, lifetime, has_common_name)
        write_key(files.key, key)
        write_certificates(files.certificate, authority.chain_of(certificate))
        return files

    def _certify(
        self,
        authority: CertificateAuthority,
        principal: Principal,
        key: PrivateKey,
        now: datetime.datetime,
        hosts: Iterable[str],
        lifetime: datetime.timedelta | None,
        has_common_name: bool,
        previous: x509.Certificate | None = None,
    ) -> x509.Certificate:
        if isinstance(principal, NodeIdentity):
            return authority.certify_node(principal, key.public_key(), now, hosts, lifetime, previous)
        lifetime, removed_us = lifetime or USER_LIFETIME, self._removed_us(principal.name)
        return authority.certify_user(principal, key.public_key(), now, lifetime, has_common_name, removed_us)


def _file_name(node: NodeIdentity) -> str:
    return f"node{node.node_id}"


def _by_number(name: str) -> tuple[str, int]:
    """Return a sort key that puts node10 after node9."""
    letters = name.rstrip("0123456789")
    return letters, int(name[len(letters) :] or 0)


def _name_of(certificate: x509.Certificate) -> str:
    return "".join(str(each.value) for each in certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME))
