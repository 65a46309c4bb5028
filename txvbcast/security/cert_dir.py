"""The certificates and keys of a cluster in one directory, as ``vbcast init`` writes them.

============================= ==========================================================
``ca.pem``, ``ca-key.pem``    its authority; only who issues certificates needs the key
``node3.pem`` ...             a node's certificate, and its key in ``node3-key.pem``
``admin.pem`` ...             the first operator's; others are called as their users are
============================= ==========================================================
"""

from __future__ import annotations

import datetime
import re
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import attrs
from cryptography import x509
from cryptography.exceptions import InvalidSignature

from txvbcast.errors import ConfigError
from txvbcast.security.ca import NODE_LIFETIME, USER_LIFETIME, CertificateAuthority, hosts_of, new_authority, new_key
from txvbcast.security.credentials import CredentialFiles, read_authorities
from txvbcast.security.files import PrivateKey, read_certificates, read_key, write_certificates, write_key
from txvbcast.security.identity import NodeIdentity, Principal, UserIdentity, check_user, cluster_of, principal_of

#: The first operator.
ADMIN: Final = "admin"

_CA: Final = "ca"
_SUFFIX: Final = ".pem"
_KEY_SUFFIX: Final = "-key.pem"

#: What a user's files cannot be called: names of other files, and what is no name of a file.
_RESERVED: Final = re.compile(r"ca|node[0-9]*|.*-key|[.-].*|.*/.*", re.DOTALL)


@attrs.frozen
class CertDirectory:
    """One directory.

    Every method that reads or writes raises ConfigError if a file cannot be used.
    """

    path: Path

    @property
    def ca(self) -> Path:
        """The file of the authorities that are believed."""
        return self.path / f"{_CA}{_SUFFIX}"

    @property
    def ca_key(self) -> Path:
        """That of the key with which certificates are issued."""
        return self.path / f"{_CA}{_KEY_SUFFIX}"

    def files(self, name: str) -> CredentialFiles:
        """Those of the node or user that is called so here."""
        return CredentialFiles(self.ca, self.path / f"{name}{_SUFFIX}", self.path / f"{name}{_KEY_SUFFIX}")

    def names(self) -> list[str]:
        """Of all nodes and users that have a certificate here."""
        found = [path.name.removesuffix(_SUFFIX) for path in self.path.glob(f"*{_SUFFIX}")]
        return sorted((name for name in found if name != _CA and not name.endswith("-key")), key=_by_number)

    # --- the authority -----------------------------------------------------------------

    def found(self, cluster_name: str, cluster_id: str, now: datetime.datetime) -> CertificateAuthority:
        """Make the authority of a new cluster."""
        authority = new_authority(cluster_name, cluster_id, now)
        self._believe(authority, ())
        return authority

    def authority(self) -> CertificateAuthority:
        """The one that issues certificates: whose key is here."""
        key = read_key(self.ca_key)
        for certificate in read_authorities(self.ca):
            if certificate.public_key() == key.public_key():
                return CertificateAuthority(certificate, key)
        raise ConfigError(
            f"{self.ca_key}: belongs to no authority in {self.ca}: name the directory where both were made"
        )

    def check_cluster(self, cluster_id: str) -> None:
        """Whether the authority here was made for that cluster.

        :raises ConfigError: it was not.
        """
        own = self._cluster_id(self.authority().certificate)
        if own != cluster_id:
            raise ConfigError(
                f"{self.ca}: is of cluster {own}, and not of {cluster_id}: name the directory of that one"
            )

    def succeed(self, now: datetime.datetime) -> CertificateAuthority:
        """Make a new authority, which issues from now on; those before are still believed."""
        before = self.authority().certificate
        authority = new_authority(_name_of(before), self._cluster_id(before), now)
        self._believe(authority, read_authorities(self.ca))
        return authority

    def retire(self) -> None:
        """Believe only the authority that issues now.

        :raises ConfigError: also if a certificate here is still of another one.
        """
        authority = self.authority()
        for name in self.names():
            path = self.files(name).certificate
            if not _is_issued_by(read_certificates(path)[0], authority.certificate):
                raise ConfigError(f"{path}: is of the authority before: renew it first, and give it to whom it is for")
        write_certificates(self.ca, [authority.certificate])

    def _believe(self, authority: CertificateAuthority, others: Iterable[x509.Certificate]) -> None:
        """In this order the old key still finds its certificate, should the new one not be written."""
        write_certificates(self.ca, [authority.certificate, *others])
        write_key(self.ca_key, authority.key)

    def _cluster_id(self, authority: x509.Certificate) -> str:
        try:
            return cluster_of(authority)
        except ValueError as error:
            raise ConfigError(f"{self.ca}: {error}") from error

    # --- nodes and users ---------------------------------------------------------------

    def provide(
        self, cluster_name: str, cluster_id: str, hosts: Mapping[int, str], now: datetime.datetime
    ) -> list[Path]:
        """Have a certificate here for every node, and first of all an authority and one for the first operator.

        :param hosts: by node id, where each is reached.
        :return: the new files.
        """
        try:
            self.path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise ConfigError(f"{self.path}: cannot be made: {error.strerror}") from error
        written = []
        if not self.ca.exists():
            self.found(cluster_name, cluster_id, now)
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
        """Whether it has a certificate here."""
        return self.files(_file_name(node)).certificate.exists()

    def add_node(self, node: NodeIdentity, now: datetime.datetime, hosts: Iterable[str]) -> CredentialFiles:
        """Issue a certificate, with a new key, for a node that is reached by these hosts."""
        return self._add(_file_name(node), node, now, hosts, None)

    def add_user(
        self, name: str, now: datetime.datetime, lifetime: datetime.timedelta | None = None
    ) -> CredentialFiles:
        """Issue a certificate, with a new key, for an operator or a program.

        :raises ConfigError: also if the name cannot be used, or is taken.
        """
        authority = self.authority()
        try:
            check_user(name)
        except ValueError as error:
            raise ConfigError(str(error)) from error
        if _RESERVED.fullmatch(name):
            raise ConfigError(f"a user cannot be called {name!r}: its files are to have that name")
        user = UserIdentity(self._cluster_id(authority.certificate), name)
        return self._add(name, user, now, (), lifetime)

    def renew(
        self,
        name: str,
        now: datetime.datetime,
        lifetime: datetime.timedelta | None = None,
        hosts: Iterable[str] = (),
        with_new_key: bool = False,
    ) -> x509.Certificate:
        """Issue a certificate anew, for the same node or user.

        :param hosts: by which a node is reached now; none: as before.
        :param with_new_key: else it is for the key that is there, and only one file changes.
        """
        files = self.files(name)
        before = read_certificates(files.certificate)[0]
        try:
            principal = principal_of(before)
        except ValueError as error:
            raise ConfigError(f"{files.certificate}: {error}") from error
        authority = self.authority()
        if with_new_key:
            write_key(files.key, new_key())
        certificate = _certify(
            authority, principal, read_key(files.key), now, tuple(hosts) or hosts_of(before), lifetime
        )
        write_certificates(files.certificate, [certificate])
        return certificate

    def _add(
        self,
        name: str,
        principal: Principal,
        now: datetime.datetime,
        hosts: Iterable[str],
        lifetime: datetime.timedelta | None,
    ) -> CredentialFiles:
        authority, files, key = self.authority(), self.files(name), new_key()
        for path in (files.certificate, files.key):
            if path.exists():
                raise ConfigError(f"{path}: is there already: renew it, or choose another name")
        write_key(files.key, key)
        write_certificates(files.certificate, [_certify(authority, principal, key, now, hosts, lifetime)])
        return files


def _certify(
    authority: CertificateAuthority,
    principal: Principal,
    key: PrivateKey,
    now: datetime.datetime,
    hosts: Iterable[str],
    lifetime: datetime.timedelta | None,
) -> x509.Certificate:
    if isinstance(principal, NodeIdentity):
        return authority.certify_node(principal, key.public_key(), now, hosts, lifetime or NODE_LIFETIME)
    return authority.certify_user(principal, key.public_key(), now, lifetime or USER_LIFETIME)


def _file_name(node: NodeIdentity) -> str:
    return f"node{node.node_id}"


def _by_number(name: str) -> tuple[str, int]:
    """node10 comes after node9."""
    letters = name.rstrip("0123456789")
    return letters, int(name[len(letters) :] or 0)


def _name_of(certificate: x509.Certificate) -> str:
    return "".join(str(each.value) for each in certificate.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME))


def _is_issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except (ValueError, TypeError, InvalidSignature):
        return False
    return True
