"""Identify the clients that only the etcd port accepts: those with a certificate of its own CAs, or without TLS."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final
from weakref import WeakKeyDictionary

from cryptography import x509

from txvbcast.config import Address, EtcdConfig
from txvbcast.security.access import WITHOUT_TLS, AuthContext, Credential, CredentialKind, Trust
from txvbcast.security.etcd_credentials import EtcdCredentials, user_of
from txvbcast.security.identity import UserIdentity, principal_of
from txvbcast.security.issue_times import issued_us_of
from txvbcast.security.signing_requests import key_digest

_TRUST: Final = {"refused": Trust.UNSAFE, "log in": Trust.NONE, "admitted": Trust.ADMITTED}


class EtcdClients:
    """The clients of one address of the etcd port that have no certificate of the cluster.

    A refused client gets the identity ``WITHOUT_TLS``. A connection keeps its identity, so :meth:`use` closes those
    that would get another one.
    """

    def __init__(self, address: Address | None, settings: EtcdConfig, credentials: EtcdCredentials) -> None:
        self._address = address
        self._connections: WeakKeyDictionary[Any, tuple[AuthContext, Callable[[], AuthContext]]] = WeakKeyDictionary()
        self.use(settings, credentials)

    def by_chain(self, chain: Sequence[x509.Certificate], tcp: Any) -> AuthContext:
        """Identify a client by its verified chain, which leads from its certificate to a trusted one."""
        key = key_digest(chain[0].public_key())
        credential = Credential(CredentialKind.CERTIFICATE, key, issued_us=_issued_us(chain[0]))
        return self.track(tcp, partial(self._by_issuer, chain[-1], user_of(chain[0]), credential))

    def _by_issuer(self, issuer: x509.Certificate, user: str, credential: Credential) -> AuthContext:
        treatment = self.policy.certified
        if treatment is None or issuer not in self.credentials.client_authorities:
            return self.anonymous()
        if treatment != "named":
            return AuthContext(_TRUST[treatment], user if treatment == "admitted" else "", credential)
        if not user:
            return AuthContext(Trust.NONE, "", credential)
        return AuthContext(Trust.NAMED, user, credential, is_grpc_only=self._follows_etcd)

    def anonymous(self) -> AuthContext:
        """Return the identity of a TLS client without a certificate that counts."""
        return AuthContext(_TRUST[self.policy.anonymous])

    def plaintext(self, on_other_ports: AuthContext) -> AuthContext:
        """Return the identity of a plaintext client, given the one that the node's other ports would give it."""
        return AuthContext(_TRUST[self.policy.plaintext]) if on_other_ports == WITHOUT_TLS else on_other_ports

    def track(self, tcp: Any, identify: Callable[[], AuthContext]) -> AuthContext:
        """Return a connection's identity, and remember it for :meth:`use`."""
        auth = identify()
        self._connections[tcp] = auth, identify
        return auth

    def use(self, settings: EtcdConfig, credentials: EtcdCredentials) -> None:
        """Apply new settings and CAs, and close the connections whose identity changes with them."""
        self.policy, self.credentials = settings.policy_at(self._address), credentials
        self._follows_etcd = settings.has_policy
        for tcp, (auth, identify) in list(self._connections.items()):
            now = identify()
            if tcp.connected and (now, now.credential) != (auth, auth.credential):
                del self._connections[tcp]
                tcp.abortConnection()


def _issued_us(certificate: x509.Certificate) -> int:
    """Return when txvbcast issued a user's certificate, as for the cluster from which this one was restored, or 0."""
    try:
        return issued_us_of(certificate) if isinstance(principal_of(certificate), UserIdentity) else 0
    except ValueError:
        return 0
