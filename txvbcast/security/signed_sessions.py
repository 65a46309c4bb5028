"""Session and viewer tokens that a node signs with a key that exists only in its memory.

The public half of that session key is replicated. Every node can therefore verify the tokens, also while their issuer
is down, but nothing in a backup or on a disk can sign one.
"""

import secrets
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from txvbcast.security.access import AuthContext, Credential, CredentialKind, Trust
from txvbcast.security.withdrawals import Withdrawals
from txvbcast.wire.users import KEY_ID_BYTES, SESSION_ID_BYTES, AddSessionKey

#: How long a session lasts after the login or its latest use, by the nodes' wall clocks.
SESSION_S: Final = 3600
#: The number of sessions whose latest use a node remembers. The others end :data:`SESSION_S` after their login.
EXTENDED_MAX: Final = 10_000
_CHARS_MAX: Final = 500
_SIGNATURE_BYTES: Final = 64


class Claims(msgspec.Struct, frozen=True, array_like=True):
    """The signed payload of a token.

    :ivar credential: the session itself or, in a viewer token, the credential that the viewer presented.
    :ivar until_s: the Unix time at which the token expires, unless it is a session that is in use.
    :ivar key_id: the first bytes of the public key with which node ``node_id`` signed the token.
    :ivar may_end: whether a viewer token also lets its user end absences.
    """

    user: str
    credential: Credential
    is_viewer: bool
    until_s: int
    node_id: int
    key_id: bytes
    may_end: bool = False


_claims = msgspec.msgpack.Decoder(Claims)


class SignedSessions:
    """Issues and verifies tokens on one node. The caller checks whether their credential has been withdrawn.

    :param is_member: returns whether a node ID belongs to a current member.
    :ivar own_key: the command that publishes this node's session key.
    :ivar on_signed: called after a token was signed, which other nodes accept only once ``own_key`` is published.
    """

    def __init__(self, table: Withdrawals, is_member: Callable[[int], bool], wall_s: Callable[[], float]) -> None:
        self.on_signed: Callable[[], None] = lambda: None
        self._table = table
        self._is_member = is_member
        self._wall_s = wall_s
        # The verified sessions with their expiry times, least recent use first.
        self._used: OrderedDict[bytes, tuple[Claims, float]] = OrderedDict()
        self.replace_key(0, b"")

    def replace_key(self, node_id: int, tls_key_id: bytes) -> None:
        """Generate a new session key, which is valid until the node is removed or this TLS key is revoked."""
        self._private = Ed25519PrivateKey.generate()
        self.own_key = AddSessionKey(node_id, self._private.public_key().public_bytes_raw(), tls_key_id)

    @property
    def is_published(self) -> bool:
        """Whether the cluster knows this node's session key."""
        return self.own_key in self._table.session_keys.get(self.own_key.node_id, ())

    def begin(self, user: str, password: bytes) -> str:
        """Create a session token for the user whose password hash has the fingerprint ``password``."""
        session_id, now_ms = secrets.token_bytes(SESSION_ID_BYTES), int(self._wall_s() * 1000)
        return self._sign(user, Credential(CredentialKind.SESSION, session_id, 0, password, now_ms), is_viewer=False)

    def begin_viewing(self, user: str, credential: Credential, may_end: bool = False) -> str:
        """Create a viewer token that ends after an hour, or together with ``credential``."""
        return self._sign(user, credential, is_viewer=True, may_end=may_end)

    def _sign(self, user: str, credential: Credential, is_viewer: bool, may_end: bool = False) -> str:
        own, until_s = self.own_key, int(self._wall_s()) + SESSION_S
        claims = Claims(user, credential, is_viewer, until_s, own.node_id, own.public_key[:KEY_ID_BYTES], may_end)
        payload = msgspec.msgpack.encode(claims)
        self.on_signed()
        return urlsafe_b64encode(self._private.sign(payload) + payload).decode()

    def use(self, token: str, is_viewer: bool = False, may_end: bool = False) -> AuthContext | None:
        """Return the caller that a token identifies, or None if it is invalid or has expired.

        As in etcd, using a session extends its lifetime on this node.
        """
        if len(token) > _CHARS_MAX:
            return None
        try:
            data = urlsafe_b64decode(token + "==")  # a WebSocket subprotocol cannot contain the padding
            claims, until_s = self._used.get(data) or self._verify(data)
        except ValueError, msgspec.MsgspecError, InvalidSignature:
            return None
        now_s = self._wall_s()
        if (
            (claims.is_viewer, claims.may_end) != (is_viewer, may_end)
            or now_s >= until_s
            or self._public_key(claims) is None
        ):
            return None
        if not is_viewer:
            self._used[data] = claims, max(claims.until_s, now_s + SESSION_S)
            self._used.move_to_end(data)
            if len(self._used) > EXTENDED_MAX:
                self._used.popitem(last=False)
        return AuthContext(Trust.NAMED, claims.user, claims.credential)

    def _verify(self, data: bytes) -> tuple[Claims, float]:
        signature, payload = data[:_SIGNATURE_BYTES], data[_SIGNATURE_BYTES:]
        claims = _claims.decode(payload)
        public_key = self._public_key(claims)
        if public_key is None:
            raise InvalidSignature
        Ed25519PublicKey.from_public_bytes(public_key).verify(signature, payload)
        return claims, claims.until_s

    def _public_key(self, claims: Claims) -> bytes | None:
        """Return the session key that a token names, unless it is unknown or no longer trusted."""
        if self.own_key.public_key[:KEY_ID_BYTES] == claims.key_id:
            return self.own_key.public_key
        for key in self._table.session_keys.get(claims.node_id, ()):
            if key.public_key[:KEY_ID_BYTES] == claims.key_id:
                is_trusted = self._is_member(key.node_id) and not self._table.is_revoked(key.tls_key_id)
                return key.public_key if is_trusted else None
        return None
