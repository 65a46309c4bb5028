"""Identify the clients that only the etcd port accepts: those with a certificate of its own CAs, or without TLS."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

from cryptography import x509

from txvbcast.config import EtcdConfig
from txvbcast.security.access import ADMITTED, NOBODY, WITHOUT_TLS, AuthContext, Credential, CredentialKind, Trust
from txvbcast.security.etcd_credentials import EtcdCredentials, user_of
from txvbcast.security.signing_requests import key_digest


class EtcdClients:
    """The etcd port's policy for clients without a certificate of the cluster, and the connections that rely on it.

    A connection keeps its identity, so :meth:`recheck` closes those that would get another one.
    """

    def __init__(self) -> None:
        self.settings = EtcdConfig()
        self.credentials = EtcdCredentials()
        self._connections: WeakKeyDictionary[Any, tuple[AuthContext, Callable[[], AuthContext]]] = WeakKeyDictionary()

    def by_chain(self, chain: Sequence[x509.Certificate], tcp: Any) -> AuthContext:
        """Identify a client by its verified chain, which leads from its certificate to a trusted one."""
        credential = Credential(CredentialKind.CERTIFICATE, key_digest(chain[0].public_key()))
        return self.track(tcp, partial(self._by_issuer, chain[-1], user_of(chain[0]), credential))

    def _by_issuer(self, issuer: x509.Certificate, user: str, credential: Credential) -> AuthContext:
        if issuer not in self.credentials.client_authorities:
            return NOBODY
        if self.settings.admit_certificates:
            return AuthContext(Trust.ADMITTED, user, credential)
        return AuthContext(Trust.NAMED if user else Trust.NONE, user, credential)

    def plaintext(self, on_other_ports: AuthContext) -> AuthContext:
        """Return the identity of a plaintext client, given the one that the node's other ports would give it."""
        return ADMITTED if on_other_ports == WITHOUT_TLS and self.settings.admit_plaintext else on_other_ports

    def track(self, tcp: Any, identify: Callable[[], AuthContext]) -> AuthContext:
        """Return a connection's identity, and remember it for :meth:`recheck`."""
        auth = identify()
        self._connections[tcp] = auth, identify
        return auth

    def recheck(self) -> None:
        """Close the connections whose identity has changed with the policy."""
        for tcp, (auth, identify) in list(self._connections.items()):
            now = identify()
            if tcp.connected and (now, now.credential) != (auth, auth.credential):
                del self._connections[tcp]
                tcp.abortConnection()
