"""The identity in a certificate: a node or a user of a cluster.

The identity is taken only from a URI in the subject alternative names::

    txvbcast://CLUSTER_ID/node/3
    txvbcast://CLUSTER_ID/user/NAME

Any CA can therefore issue the certificates. Characters that a URI cannot contain are percent-encoded. A CA that was
created for a cluster has the URI ``txvbcast://CLUSTER_ID``, which identifies neither a node nor a user.
"""

import re
from typing import Final, Union
from urllib.parse import quote, unquote

import attrs
from cryptography import x509
from OpenSSL import crypto

from txvbcast.config.names import check_name
from txvbcast.wire.limits import NODE_ID_MAX

_PREFIX: Final = "txvbcast://"
_NODE: Final = "node"
_USER: Final = "user"
_EXPECTED_URI: Final = f"{_PREFIX}CLUSTER_ID/{_NODE}/NUMBER or {_PREFIX}CLUSTER_ID/{_USER}/NAME"
_NODE_ID: Final = re.compile(r"[1-9][0-9]{0,4}", re.ASCII)

#: The maximum length of a user name in bytes of UTF-8. This is X.509's limit for the certificate's common name.
USER_BYTES_MAX: Final = 64

#: How much of a URI is quoted in an error message. The URI is untrusted input.
_QUOTED_CHARS_MAX: Final = 200


@attrs.frozen
class NodeIdentity:
    """The identity of a node in a cluster."""

    cluster_id: str
    node_id: int

    def __str__(self) -> str:
        return f"node {self.node_id} of cluster {self.cluster_id}"


@attrs.frozen
class UserIdentity:
    """The identity of a user of a cluster: an operator or an application."""

    cluster_id: str
    name: str

    def __str__(self) -> str:
        return f"user {self.name} of cluster {self.cluster_id}"


Principal = Union[NodeIdentity, UserIdentity]


def uri_of(principal: Principal) -> str:
    """Return the URI that identifies ``principal`` in a certificate."""
    kind, name = (_NODE, str(principal.node_id)) if isinstance(principal, NodeIdentity) else (_USER, principal.name)
    return f"{cluster_uri(principal.cluster_id)}/{kind}/{quote(name, safe='')}"


def cluster_uri(cluster_id: str) -> str:
    """Return the URI that identifies a cluster in its CA certificate."""
    return _PREFIX + quote(cluster_id, safe="")


def cluster_of(authority: x509.Certificate) -> str:
    """Return the ID of the cluster for which a CA certificate was created.

    :raises ValueError: if the certificate has no cluster URI.
    """
    for uri in _uris(authority):
        cluster_id = unquote(uri.removeprefix(_PREFIX), errors="strict")
        if cluster_uri(cluster_id) == uri:
            return cluster_id
    raise ValueError("the CA was not created for a txvbcast cluster; issue certificates with that CA's own tools")


def principal_of(certificate: x509.Certificate | crypto.X509) -> Principal:
    """Return the node or user that ``certificate`` identifies. This does not check that the certificate is trusted.

    :raises ValueError: unless the certificate contains exactly one valid identity URI.
    """
    try:
        uris = _uris(certificate.to_cryptography() if isinstance(certificate, crypto.X509) else certificate)
    except (x509.DuplicateExtension, x509.InvalidVersion, x509.UnsupportedGeneralNameType) as error:
        raise ValueError(f"cannot parse the certificate: {error}") from error
    found = [uri for uri in uris if uri.startswith(_PREFIX)]
    if not found:
        raise ValueError(f"the certificate identifies no node or user; it needs the URI {_EXPECTED_URI}")
    if len(found) > 1:
        raise ValueError(
            f"the certificate identifies {len(found)} nodes or users; it must have exactly one {_PREFIX} URI"
        )
    return parse_uri(found[0])


def parse_uri(uri: str) -> Principal:
    """Parse an identity URI into a node or user.

    :raises ValueError: if the URI is malformed or not in canonical form.
    """
    parts = uri.removeprefix(_PREFIX).split("/")
    if not uri.startswith(_PREFIX) or len(parts) != 3 or parts[1] not in (_NODE, _USER):
        raise ValueError(f"expected the URI {_EXPECTED_URI}, got {uri[:_QUOTED_CHARS_MAX]!r}")
    cluster_id, name = unquote(parts[0], errors="strict"), unquote(parts[2], errors="strict")
    check_name(cluster_id)
    principal = _node(cluster_id, name) if parts[1] == _NODE else _user(cluster_id, name)
    if uri_of(principal) != uri:
        raise ValueError(f"the URI {uri[:_QUOTED_CHARS_MAX]!r} must be written as {uri_of(principal)!r}")
    return principal


def check_user(name: str) -> None:
    """Validate a user name.

    :raises ValueError: if the name is invalid or too long.
    """
    check_name(name)
    if len(name.encode()) > USER_BYTES_MAX:
        raise ValueError(f"expected a user name of at most {USER_BYTES_MAX} bytes, got {len(name.encode())}")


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
