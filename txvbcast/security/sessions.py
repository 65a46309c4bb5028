"""Stateless session tokens for password logins. Every node can verify a token, and no node has to store it.

A token is signed with the user's password hash, so changing the password or removing the user invalidates it.
"""

from __future__ import annotations

import hmac
import secrets
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable
from typing import Annotated, Final

import msgspec

#: The lifetime of a session, measured by the nodes' wall clocks. Clients log in again automatically.
SESSION_S: Final = 3600
_CHARS_MAX: Final = 500
_SIGNATURE_BYTES: Final = 32


class LoginSession(msgspec.Struct, frozen=True, array_like=True):
    """The signed payload of a session token.

    :ivar until_s: the expiry time, in seconds since the Unix epoch.
    :ivar salt: random bytes that make every token unique.
    """

    user: str
    until_s: Annotated[int, msgspec.Meta(ge=0)]
    salt: bytes


_sessions = msgspec.msgpack.Decoder(LoginSession)


def begin(user: str, password: bytes, now_s: float) -> str:
    """Create a session token for ``user``, signed with the user's password hash ``password``."""
    payload = msgspec.msgpack.encode(LoginSession(user, int(now_s) + SESSION_S, secrets.token_bytes(16)))
    return urlsafe_b64encode(_proof(payload, password) + payload).decode()


def owner(token: str, password_of: Callable[[str], bytes], now_s: float) -> str | None:
    """Return the user that a session token belongs to, or None if the token is invalid or has expired.

    :param password_of: returns a user's password hash, or empty bytes if the user has no password or does not exist.
    """
    if len(token) > _CHARS_MAX:
        return None
    try:
        data = urlsafe_b64decode(token)
        signature, payload = data[:_SIGNATURE_BYTES], data[_SIGNATURE_BYTES:]
        session = _sessions.decode(payload)
    except (ValueError, msgspec.MsgspecError):
        return None
    password = password_of(session.user)
    is_authentic = bool(password) and hmac.compare_digest(signature, _proof(payload, password))
    return session.user if is_authentic and now_s < session.until_s else None


def _proof(payload: bytes, password: bytes) -> bytes:
    return hmac.digest(password, payload, "sha256")
