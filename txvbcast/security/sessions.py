"""Tokens that are signed with a shared secret, which all versions can verify.

Below feature level 11, a session is signed with the user's password hash, and a viewer token with a key from the peer's
Hello. From that level on, both identify a user only in the form of :mod:`txvbcast.security.signed_sessions`.
"""

from __future__ import annotations

import hmac
import secrets
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections import OrderedDict
from collections.abc import Callable
from typing import Annotated, Final

import msgspec

#: How long a session lasts after the login or its latest use, by the nodes' wall clocks.
SESSION_S: Final = 3600
#: The number of sessions whose latest use a node remembers. The others end :data:`SESSION_S` after their login.
EXTENDED_MAX: Final = 10_000
_CHARS_MAX: Final = 500
_SIGNATURE_BYTES: Final = 32


class LoginSession(msgspec.Struct, frozen=True, array_like=True):
    """The signed payload of a session token.

    :ivar until_s: the expiry time unless the token is used, in seconds since the Unix epoch.
    :ivar salt: random bytes that make every token unique.
    """

    user: str
    until_s: Annotated[int, msgspec.Meta(ge=0)]
    salt: bytes


_sessions = msgspec.msgpack.Decoder(LoginSession)


class Sessions:
    """Issues and verifies session tokens on one node. As in etcd, using a token extends its lifetime on that node.

    :param password_of: returns a user's password hash, or empty bytes if the user has no password or does not exist.
    :param wall_s: the wall clock.
    """

    def __init__(self, password_of: Callable[[str], bytes], wall_s: Callable[[], float]) -> None:
        self._password_of = password_of
        self._wall_s = wall_s
        self._extended: OrderedDict[bytes, float] = OrderedDict()  # expiry times by signature, least recent use first

    def begin(self, user: str) -> str:
        """Create a session token for ``user``."""
        payload = msgspec.msgpack.encode(LoginSession(user, int(self._wall_s()) + SESSION_S, secrets.token_bytes(16)))
        return urlsafe_b64encode(_proof(payload, self._password_of(user)) + payload).decode()

    def use(self, token: str) -> str | None:
        """Extend a session and return its user, or return None if the token is invalid or has expired."""
        if len(token) > _CHARS_MAX:
            return None
        try:
            data = urlsafe_b64decode(token + "==")  # a WebSocket subprotocol cannot contain the padding
            signature, payload = data[:_SIGNATURE_BYTES], data[_SIGNATURE_BYTES:]
            session = _sessions.decode(payload)
        except (ValueError, msgspec.MsgspecError):
            return None
        password, now_s = self._password_of(session.user), self._wall_s()
        if not password or not hmac.compare_digest(signature, _proof(payload, password)):
            return None
        if now_s >= max(session.until_s, self._extended.pop(signature, 0.0)):
            return None
        self._extended[signature] = now_s + SESSION_S
        if len(self._extended) > EXTENDED_MAX:
            self._extended.popitem(last=False)
        return session.user


def _proof(payload: bytes, password: bytes) -> bytes:
    return hmac.digest(password, payload, "sha256")
