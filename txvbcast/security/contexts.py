"""TLS connection creators for Twisted: for links between nodes, for client-facing ports, and for clients.

Instances can be passed wherever Twisted takes a context factory: ``startTLS``, ``listenSSL``, ``connectSSL`` and the
endpoints. Credentials passed to ``use()`` apply to subsequent connections only.

A certificate is identified by its URI (:mod:`txvbcast.security.identity`), never by host name, so nodes can change
address. Session resumption is disabled, so every connection has fresh keys and every certificate is verified.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final
from weakref import WeakSet

from cryptography import x509
from OpenSSL import SSL, crypto
from twisted.internet.interfaces import IOpenSSLClientConnectionCreator, IOpenSSLServerConnectionCreator
from zope.interface import implementer

from txvbcast.config.etcd import AddressPolicy, EtcdConfig
from txvbcast.errors import ConfigError
from txvbcast.security.certificate_forms import CANNOT_SIGN, NAMED_LIKE_ISSUER
from txvbcast.security.credentials import Credentials
from txvbcast.security.etcd_chains import verify_client
from txvbcast.security.etcd_credentials import EtcdCredentials
from txvbcast.security.expiry import now
from txvbcast.security.identity import Principal, principal_of
from txvbcast.security.signing_requests import key_digest
from txvbcast.security.tls_errors import CertificateRefused, check_peer, form_behind, parsed, refusal

#: The ALPN protocols for HTTP, in order of preference.
HTTP_PROTOCOLS: Final = (b"h2", b"http/1.1")

#: The cipher suites allowed with TLS 1.2: only those with forward secrecy and authenticated encryption.
_TLS12_CIPHERS: Final = b"ECDHE+AESGCM:ECDHE+CHACHA20"

#: RFC 5705 allows labels that start with "EXPERIMENTAL" to be used without registration.
_EXPORTER_LABEL: Final = b"EXPERIMENTAL txvbcast datagrams"
_MATERIAL_BYTES: Final = 32

_NO_ETCD: Final = EtcdCredentials()
_USUAL_POLICY: Final = EtcdConfig().policy_at(None)


def keying_material(transport: Any) -> bytes:
    """Export 32 secret bytes that only the two ends of a TLS connection share. The handshake must be complete."""
    material: bytes = transport.getHandle().export_keying_material(_EXPORTER_LABEL, _MATERIAL_BYTES)
    return material


def peer_of(transport: Any) -> Principal | None:
    """Return the identity in the other end's certificate, or None if it presented none.

    The handshake must be complete.
    """
    certificate = transport.getPeerCertificate()
    return None if certificate is None else principal_of(certificate)


def peer_chain_of(transport: Any) -> list[x509.Certificate]:
    """Return the certificates that the other end has presented, starting with its own. It must have presented one."""
    own: x509.Certificate = transport.getPeerCertificate().to_cryptography()
    others = transport.getHandle().get_peer_cert_chain() or ()  # OpenSSL includes the leaf only for a server
    return list(dict.fromkeys([own, *(each.to_cryptography() for each in others)]))


def verified_chain_of(transport: Any) -> list[x509.Certificate]:
    """Return the path from the other end's certificate to a trusted one, or an empty list if it presented none."""
    return [each.to_cryptography() for each in transport.getHandle().get_verified_chain() or ()]


def peer_key_of(transport: Any) -> bytes:
    """Return the SHA-256 of the public key in the other end's certificate, or empty bytes if it presented none."""
    certificate = transport.getPeerCertificate()
    return b"" if certificate is None else key_digest(certificate.to_cryptography().public_key())


class _Connections:
    """Base class that creates TLS connections from a shared OpenSSL context.

    To change credentials, subclasses replace the context instead of modifying it, so existing connections are
    unaffected.
    """

    _context: SSL.Context

    def _connection(self) -> SSL.Connection:
        return SSL.Connection(self._context, None)


@implementer(IOpenSSLClientConnectionCreator, IOpenSSLServerConnectionCreator)
class NodeTLS(_Connections):
    """Mutual TLS 1.3 for links between nodes. Both ends must be nodes of the same cluster.

    The caller must still compare the certificate's node ID (:func:`peer_of`) with the ID that the peer claims.
    """

    def __init__(self, credentials: Credentials) -> None:
        self.use(credentials)

    def use(self, credentials: Credentials) -> None:
        """Use these credentials for subsequent connections."""
        context = _context(credentials.authorities, credentials)
        mode = SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT
        _set_verify(context, mode, _verifier(credentials.principal.cluster_id, nodes_only=True))
        self._context = context

    def clientConnectionForTLS(self, tlsProtocol: Any) -> SSL.Connection:
        """Create the TLS connection for a link that this node dials."""
        return self._connection()

    def serverConnectionForTLS(self, tlsProtocol: Any) -> SSL.Connection:
        """Create the TLS connection for a link that this node accepts."""
        return self._connection()


@implementer(IOpenSSLServerConnectionCreator)
class PortTLS(_Connections):
    """Server-side TLS for a client-facing port. Clients without a certificate can authenticate after the handshake.

    :param protocols: the ALPN protocols, in order of preference. If empty, ALPN is not used.
    :param tls12: whether to also accept TLS 1.2, which some HTTP and gRPC clients need.
    """

    def __init__(self, credentials: Credentials, protocols: Sequence[bytes] = (), tls12: bool = False) -> None:
        self._protocols = protocols
        self._tls12 = tls12
        self._unverified: WeakSet[SSL.Connection] = WeakSet()
        self.use(credentials)

    def use(
        self, credentials: Credentials, etcd: EtcdCredentials = _NO_ETCD, policy: AddressPolicy = _USUAL_POLICY
    ) -> None:
        """Use these credentials for subsequent connections.

        :param etcd: a server certificate to present instead, and further CAs to trust.
        :param policy: decides whether the handshake fails without a certificate, and with an invalid one.
        """
        authorities = dict.fromkeys((*credentials.authorities, *etcd.client_authorities))
        oldest = SSL.TLS1_2_VERSION if self._tls12 else SSL.TLS1_3_VERSION
        context = _context(authorities, etcd if etcd.chain else credentials, oldest)
        verify = _verifier(credentials.principal.cluster_id, nodes_only=False)
        if policy.certified is None:
            verify = self._note_unverified
        elif etcd.client_authorities:
            verify = self._defer_etcd_forms if policy.verifies_as_etcd else _verify_chain
        required = SSL.VERIFY_FAIL_IF_NO_PEER_CERT if policy.anonymous == "refused" else 0
        _set_verify(context, SSL.VERIFY_PEER | required, verify)
        for authority in authorities:
            context.add_client_ca(authority)  # browsers then offer only certificates issued by these CAs
        if self._protocols:
            context.set_alpn_select_callback(self._choose)
        self._context, self._credentials = context, credentials
        self._etcd_authorities = etcd.client_authorities if policy.verifies_as_etcd else ()

    def _note_unverified(
        self, connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, is_valid: int
    ) -> bool:
        """Continue the handshake with any certificate, but hide an invalid one from :meth:`chain_of`."""
        try:
            _verify_chain(connection, certificate, error, depth, is_valid)
        except CertificateRefused:
            self._unverified.add(connection)
        return True

    def _defer_etcd_forms(
        self, connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, is_valid: int
    ) -> bool:
        """Continue the handshake with a form that etcd accepts, but leave the whole verification to :meth:`chain_of`.

        The client's intermediate certificates are not available before the handshake is complete.
        """
        if not is_valid and form_behind(error, depth, certificate) in (CANNOT_SIGN, NAMED_LIKE_ISSUER):
            self._unverified.add(connection)
            return True
        return _verify_chain(connection, certificate, error, depth, is_valid)

    def chain_of(self, transport: Any) -> list[x509.Certificate]:
        """Return the path from a client's certificate to a trusted one, or an empty list if it has none that counts.

        :raises CertificateRefused: if the verification was deferred, and fails now.
        """
        connection = transport.getHandle()
        if connection not in self._unverified:
            return verified_chain_of(transport)
        if not self._etcd_authorities:
            return []
        presented = [
            parsed(each) for each in (transport.getPeerCertificate(), *(connection.get_peer_cert_chain() or ()))
        ]
        try:
            return verify_client(presented, self._etcd_authorities, now())
        except ValueError as error:
            raise CertificateRefused(f"the other end's certificate {error}", str(error)) from error

    def member_or_user_of(self, transport: Any) -> Principal | None:
        """Return the node or user of the cluster that a client's certificate identifies, if any.

        A URI counts only if OpenSSL has verified a chain to one of the cluster's CAs. The handshake must be complete.
        """
        chain = [] if transport.getHandle() in self._unverified else verified_chain_of(transport)
        if not chain or chain[-1] not in self._credentials.authorities:
            return None
        try:
            peer = principal_of(chain[0])
        except ValueError:
            return None
        return peer if peer.cluster_id == self._credentials.principal.cluster_id else None

    def serverConnectionForTLS(self, tlsProtocol: Any) -> SSL.Connection:
        """Create the TLS connection for an incoming client."""
        return self._connection()

    def _choose(self, connection: SSL.Connection, offered: list[bytes]) -> Any:
        return next((each for each in self._protocols if each in offered), SSL.NO_OVERLAPPING_PROTOCOLS)


@implementer(IOpenSSLClientConnectionCreator)
class ClientTLS(_Connections):
    """Client-side TLS for connections to a cluster's nodes.

    :param authorities: the trusted CA certificates.
    :param cluster_id: the cluster that the nodes must belong to, or None to accept any node that the CAs certify.
    :param credentials: the client's certificate and key, if it has any.
    :param protocols: the ALPN protocols to offer, in order of preference.
    """

    def __init__(
        self,
        authorities: Iterable[x509.Certificate],
        cluster_id: str | None = None,
        credentials: Credentials | None = None,
        protocols: Sequence[bytes] = (),
    ) -> None:
        context = _context(authorities, credentials)
        _set_verify(context, SSL.VERIFY_PEER, _verifier(cluster_id, nodes_only=True))
        if protocols:
            context.set_alpn_protos(list(protocols))
        self._context = context

    def clientConnectionForTLS(self, tlsProtocol: Any) -> SSL.Connection:
        """Create the client side of a TLS connection to a node."""
        return self._connection()


def _context(
    authorities: Iterable[x509.Certificate], own: Credentials | EtcdCredentials | None, oldest: int = SSL.TLS1_3_VERSION
) -> SSL.Context:
    context = SSL.Context(SSL.TLS_METHOD)
    context.set_min_proto_version(oldest)
    context.set_cipher_list(_TLS12_CIPHERS)
    context.set_options(SSL.OP_NO_TICKET | SSL.OP_NO_RENEGOTIATION | SSL.OP_NO_COMPRESSION)
    context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
    context.set_session_id(b"txvbcast")  # without this, OpenSSL rejects clients that try to resume a session
    store: Any = context.get_cert_store()
    store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)
    for authority in authorities:
        store.add_cert(crypto.X509.from_cryptography(authority))
    if own is not None and own.key is not None:
        context.use_certificate(own.chain[0])
        for intermediate in own.chain[1:]:
            context.add_extra_chain_cert(intermediate)
        context.use_privatekey(own.key)
    return context


def _set_verify(context: SSL.Context, mode: int, verify: Callable[..., bool]) -> None:
    """Set the verify callback, which is the first callback of each context.

    :raises ConfigError: the host forbids the memory in which cffi creates a callback.
    """
    try:
        context.set_verify(mode, verify)
    except MemoryError as error:
        raise ConfigError(
            "cannot set up TLS: pyOpenSSL's callbacks need memory that is both writable and executable; remove "
            "MemoryDenyWriteExecute=yes from the systemd unit, or allow such memory in the host's security policy"
        ) from error


def _verify_chain(connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, is_valid: int) -> bool:
    """Accept every certificate that OpenSSL has verified and that can be parsed, whomever it names."""
    if not is_valid:
        raise refusal(error, depth, certificate)
    parsed(certificate)
    return True


def _verifier(cluster_id: str | None, nodes_only: bool) -> Callable[[SSL.Connection, crypto.X509, int, int, int], bool]:
    """Return a verify callback for OpenSSL, which calls it for each certificate in the remote chain, leaf last.

    :param cluster_id: the cluster that the leaf certificate must belong to, or None for any cluster.
    :param nodes_only: whether the leaf certificate must identify a node.
    """

    def verify(connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, is_valid: int) -> bool:
        if not is_valid:
            raise refusal(error, depth, certificate)
        if depth == 0:
            check_peer(certificate, cluster_id, nodes_only)
        return True

    return verify
