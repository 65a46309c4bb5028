"""Who a certificate speaks for: a node of a cluster, or a user of one.

That stands in a URI among the subject alternative names, and nowhere else::

    txvbcast://CLUSTER_ID/node/3
    txvbcast://CLUSTER_ID/user/NAME

So any authority can issue the certificates.  What a URI cannot hold is percent-encoded.  The authority that was made
for a cluster names that alone, ``txvbcast://CLUSTER_ID``, and speaks for nobody.
"""

from __future__ import annotations

import re
from typing import Final, Union
from urllib.parse import quote, unquote

import attrs
from cryptography import x509
from OpenSSL import crypto

from txvbcast.config.validation import check_name
from txvbcast.wire.messages import NODE_ID_MAX

_PREFIX: Final = "txvbcast://"
_NODE: Final = "node"
_USER: Final = "user"
_WANTED: Final = f"{_PREFIX}CLUSTER_ID/{_NODE}/NUMBER or {_PREFIX}CLUSTER_ID/{_USER}/NAME"
_NODE_ID: Final = re.compile(r"[1-9][0-9]{0,4}", re.ASCII)

#: The longest name of a user in UTF-8: it is the common name of the certificate too, where X.509 allows no more.
USER_BYTES_MAX: Final = 64

#: How much of a URI goes into an error, since a stranger may have written it.
_QUOTED_CHARS_MAX: Final = 200


@attrs.frozen
class NodeIdentity:
    """A node of a cluster."""

    cluster_id: str
    node_id: int

    def __str__(self) -> str:
        return f"node {self.node_id} of cluster {self.cluster_id}"


@attrs.frozen
class UserIdentity:
    """An operator or a program."""

    cluster_id: str
    name: str

    def __str__(self) -> str:
        return f"user {self.name} of cluster {self.cluster_id}"


Principal = Union[NodeIdentity, UserIdentity]


def uri_of(principal: Principal) -> str:
    """The URI that names ``principal`` in a certificate."""
    kind, name = (_NODE, str(principal.node_id)) if isinstance(principal, NodeIdentity) else (_USER, principal.name)
    return f"{cluster_uri(principal.cluster_id)}/{kind}/{quote(name, safe='')}"


def cluster_uri(cluster_id: str) -> str:
    """The URI that names a cluster in the certificate of its authority."""
    return _PREFIX + quote(cluster_id, safe="")


def cluster_of(authority: x509.Certificate) -> str:
    """The id of the cluster for which an authority was made.

    :raises ValueError: it was made for none.
    """
    for uri in _uris(authority):
        cluster_id = unquote(uri.removeprefix(_PREFIX), errors="strict")
        if cluster_uri(cluster_id) == uri:
            return cluster_id
    raise ValueError("the authority was not made for a cluster: have it issue the certificates by its own means")


def principal_of(certificate: x509.Certificate | crypto.X509) -> Principal:
    """Who ``certificate`` speaks for; whether it is to be believed has to be known already.

    :raises ValueError: it names nobody, or not one alone.
    """
    try:
        uris = _uris(certificate.to_cryptography() if isinstance(certificate, crypto.X509) else certificate)
    except (x509.DuplicateExtension, x509.InvalidVersion, x509.UnsupportedGeneralNameType) as error:
        raise ValueError(f"the certificate cannot be read: {error}") from error
    found = [uri for uri in uris if uri.startswith(_PREFIX)]
    if not found:
        raise ValueError(f"the certificate names no node and no user: it needs the URI {_WANTED}")
    if len(found) > 1:
        raise ValueError(f"the certificate names {len(found)} nodes or users: it must have one URI {_PREFIX}... alone")
    return parse_uri(found[0])


def parse_uri(uri: str) -> Principal:
    """Who is named by ``uri``.

    :raises ValueError: what is wrong with it.
    """
    parts = uri.removeprefix(_PREFIX).split("/")
    if not uri.startswith(_PREFIX) or len(parts) != 3 or parts[1] not in (_NODE, _USER):
        raise ValueError(f"expected the URI {_WANTED}, got {uri[:_QUOTED_CHARS_MAX]!r}")
    cluster_id, name = unquote(parts[0], errors="strict"), unquote(parts[2], errors="strict")
    check_name(cluster_id)
    principal = _node(cluster_id, name) if parts[1] == _NODE else _user(cluster_id, name)
    if uri_of(principal) != uri:
        raise ValueError(f"the URI {uri[:_QUOTED_CHARS_MAX]!r} must be written {uri_of(principal)!r}")
    return principal


def check_user(name: str) -> None:
    """Whether a user may be called ``name``.

    :raises ValueError: what is wrong with it.
    """
    check_name(name)
    if len(name.encode()) > USER_BYTES_MAX:
        raise ValueError(f"expected a user's name of at most {USER_BYTES_MAX} bytes, got {len(name.encode())}")


def _node(cluster_id: str, name: str) -> NodeIdentity:
    if not _NODE_ID.fullmatch(name) or int(name) > NODE_ID_MAX:
        raise ValueError(f"expected a node id from 1 to {NODE_ID_MAX}, got {name[:_QUOTED_CHARS_MAX]!r}")
    return NodeIdentity(cluster_id, int(name))


def _user(cluster_id: str, name: str) -> UserIdentity:
    check_user(name)
    return UserIdentity(cluster_id, name)


def _uris(certificate: x509.Certificate) -> list[str]:
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return []
    return names.get_values_for_type(x509.UniformResourceIdentifier)
