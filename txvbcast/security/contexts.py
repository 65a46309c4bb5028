"""TLS for Twisted: between nodes, for their ports, and for programs.

An object of each class here goes where Twisted takes a context factory: ``startTLS``, ``listenSSL``, ``connectSSL``
and the endpoints.  What :meth:`~_Connections.use` is given holds for the connections that are made from then on.

A certificate counts by the URI in it (:mod:`txvbcast.security.identity`) and never by a host name, so that nodes may
move.  Sessions are not resumed: each connection has keys of its own, and each certificate is looked at.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from cryptography import x509
from OpenSSL import SSL, crypto
from twisted.internet.interfaces import IOpenSSLClientConnectionCreator, IOpenSSLServerConnectionCreator
from zope.interface import implementer

from txvbcast.security.credentials import Credentials
from txvbcast.security.identity import Principal, principal_of
from txvbcast.security.tls_errors import check_peer, refusal

#: For HTTP, in the order of preference.
HTTP_PROTOCOLS: Final = (b"h2", b"http/1.1")

#: What TLS 1.2 may use: keys that are forgotten after the connection, and authenticated ciphers.
_TLS12_CIPHERS: Final = b"ECDHE+AESGCM:ECDHE+CHACHA20"

#: RFC 5705 leaves labels that begin so to everybody.
_EXPORTER_LABEL: Final = b"EXPERIMENTAL txvbcast datagrams"
_MATERIAL_BYTES: Final = 32


def keying_material(transport: Any) -> bytes:
    """32 bytes that only the two ends of a connection know, once its handshake is done."""
    material: bytes = transport.getHandle().export_keying_material(_EXPORTER_LABEL, _MATERIAL_BYTES)
    return material


def peer_of(transport: Any) -> Principal | None:
    """Who is at the other end of a connection whose handshake is done; None: it showed no certificate."""
    certificate = transport.getPeerCertificate()
    return None if certificate is None else principal_of(certificate)


class _Connections:
    """Connections under one context, which is replaced as a whole."""

    _context: SSL.Context

    def _connection(self) -> SSL.Connection:
        return SSL.Connection(self._context, None)


@implementer(IOpenSSLClientConnectionCreator, IOpenSSLServerConnectionCreator)
class NodeTLS(_Connections):
    """Both ends of the links between nodes: TLS 1.3, and each is a node of the same cluster.

    Which node it is has to be compared with what it says of itself (:func:`peer_of`).
    """

    def __init__(self, credentials: Credentials) -> None:
        self.use(credentials)

    def use(self, credentials: Credentials) -> None:
        """Show and believe these from now on."""
        context = _context(credentials.authorities, credentials)
        mode = SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT
        context.set_verify(mode, _verifier(credentials.principal.cluster_id, nodes_only=True))
        self._context = context

    def clientConnectionForTLS(self, tlsProtocol: Any) -> SSL.Connection:
        """Twisted's: for a link that this node dials."""
        return self._connection()

    def serverConnectionForTLS(self, tlsProtocol: Any) -> SSL.Connection:
        """Twisted's: for a link that this node accepts."""
        return self._connection()


@implementer(IOpenSSLServerConnectionCreator)
class PortTLS(_Connections):
    """A node's port for programs and people; who has a certificate may show it, and others say later who they are.

    :param protocols: what ALPN may choose from, the most wanted first; empty: whatever is spoken there.
    :param tls12: whether TLS 1.2 will do, which some programs for HTTP and gRPC need.
    """

    def __init__(self, credentials: Credentials, protocols: Sequence[bytes] = (), tls12: bool = False) -> None:
        self._protocols = protocols
        self._tls12 = tls12
        self.use(credentials)

    def use(self, credentials: Credentials) -> None:
        """Show and believe these from now on."""
        context = _context(
            credentials.authorities, credentials, SSL.TLS1_2_VERSION if self._tls12 else SSL.TLS1_3_VERSION
        )
        context.set_verify(SSL.VERIFY_PEER, _verifier(credentials.principal.cluster_id, nodes_only=False))
        for authority in credentials.authorities:
            context.add_client_ca(authority)  # a browser offers its user only certificates of these
        if self._protocols:
            context.set_alpn_select_callback(self._choose)
        self._context = context

    def serverConnectionForTLS(self, tlsProtocol: Any) -> SSL.Connection:
        """Twisted's: for a connection that came in."""
        return self._connection()

    def _choose(self, connection: SSL.Connection, offered: list[bytes]) -> Any:
        return next((each for each in self._protocols if each in offered), SSL.NO_OVERLAPPING_PROTOCOLS)


@implementer(IOpenSSLClientConnectionCreator)
class ClientTLS(_Connections):
    """A program's connections to the nodes of a cluster.

    :param authorities: those that are believed.
    :param cluster_id: the nodes are of this cluster; None: of any that the authorities vouch for.
    :param credentials: what the program shows of itself, if it has a certificate.
    :param protocols: what it speaks, for ALPN, the most wanted first.
    """

    def __init__(
        self,
        authorities: Iterable[x509.Certificate],
        cluster_id: str | None = None,
        credentials: Credentials | None = None,
        protocols: Sequence[bytes] = (),
    ) -> None:
        context = _context(authorities, credentials)
        context.set_verify(SSL.VERIFY_PEER, _verifier(cluster_id, nodes_only=True))
        if protocols:
            context.set_alpn_protos(list(protocols))
        self._context = context

    def clientConnectionForTLS(self, tlsProtocol: Any) -> SSL.Connection:
        """Twisted's: for a connection that the program makes."""
        return self._connection()


def _context(
    authorities: Iterable[x509.Certificate], own: Credentials | None, oldest: int = SSL.TLS1_3_VERSION
) -> SSL.Context:
    context = SSL.Context(SSL.TLS_METHOD)
    context.set_min_proto_version(oldest)
    context.set_cipher_list(_TLS12_CIPHERS)
    context.set_options(SSL.OP_NO_TICKET | SSL.OP_NO_RENEGOTIATION | SSL.OP_NO_COMPRESSION)
    context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
    context.set_session_id(b"txvbcast")  # without one, a client that tries to resume a session is thrown out
    store: Any = context.get_cert_store()
    store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)
    for authority in authorities:
        store.add_cert(crypto.X509.from_cryptography(authority))
    if own is not None:
        context.use_certificate(own.chain[0])
        for between in own.chain[1:]:
            context.add_extra_chain_cert(between)
        context.use_privatekey(own.key)
    return context


def _verifier(cluster_id: str | None, nodes_only: bool) -> Callable[[SSL.Connection, crypto.X509, int, int, int], bool]:
    """What OpenSSL asks about each certificate of the other end, its own one last.

    :param cluster_id: its own one must be of this cluster, if this is known; nodes_only: and of a node.
    """

    def verify(connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, is_valid: int) -> bool:
        if not is_valid:
            raise refusal(error, depth)
        if depth == 0:
            check_peer(certificate, cluster_id, nodes_only)
        return True

    return verify
