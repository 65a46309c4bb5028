"""Tokens for whoever has logged in with a password, which every node understands and none has to keep.

They are made with the hash of the password.  So another password, or the end of the user, is their end, too.
"""

from __future__ import annotations

import hmac
import secrets
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Callable
from typing import Annotated, Final

import msgspec

#: So long a login lasts, by the wall clocks of the nodes.  Programs log in again by themselves.
SESSION_S: Final = 3600
_CHARS_MAX: Final = 500
_PROOF_BYTES: Final = 32


class LoginSession(msgspec.Struct, frozen=True, array_like=True):
    """What such a token says.

    :ivar until_s: when it ends, in seconds of Unix time; salt: no two are the same.
    """

    user: str
    until_s: Annotated[int, msgspec.Meta(ge=0)]
    salt: bytes


_sessions = msgspec.msgpack.Decoder(LoginSession)


def begin(user: str, password: bytes, now_s: float) -> str:
    """A token for ``user``, whose password has that hash."""
    said = msgspec.msgpack.encode(LoginSession(user, int(now_s) + SESSION_S, secrets.token_bytes(16)))
    return urlsafe_b64encode(_proof(said, password) + said).decode()


def owner(token: str, password_of: Callable[[str], bytes], now_s: float) -> str | None:
    """The user who has logged in with ``token``; None: nobody, or it has ended.

    :param password_of: the hash of the password of a user; empty: he has none, or is not there.
    """
    if len(token) > _CHARS_MAX:
        return None
    try:
        data = urlsafe_b64decode(token)
        proof, said = data[:_PROOF_BYTES], data[_PROOF_BYTES:]
        session = _sessions.decode(said)
    except (ValueError, msgspec.MsgspecError):
        return None
    password = password_of(session.user)
    is_proven = bool(password) and hmac.compare_digest(proof, _proof(said, password))
    return session.user if is_proven and now_s < session.until_s else None


def _proof(said: bytes, password: bytes) -> bytes:
    return hmac.digest(password, said, "sha256")
