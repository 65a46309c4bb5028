"""The replicated tables of revoked keys, of ended sessions, and of the keys that sign sessions."""

from __future__ import annotations

from typing import Final

from txvbcast.security.access import Credential
from txvbcast.wire.users import KEY_ID_BYTES, AddSessionKey, EndSession

#: Maximum number of revoked keys.
REVOKED_MAX: Final = 10_000
#: The number of session keys that are kept for each node. A node has a new one after each start.
SESSION_KEYS_MAX: Final = 8
#: The number of logouts that are kept for each user. A further one also ends all sessions that began before them.
LOGOUTS_MAX: Final = 100


class Withdrawals:
    """The replicated state that decides, together with the users, whether a certificate or a session is still valid.

    :ivar revoked: the note on each revoked key, by key ID.
    :ivar session_keys: each node's session keys, oldest first, by node ID.
    :ivar logouts: for each user, when each ended session began, by session ID.
    """

    def __init__(self) -> None:
        self.revoked: dict[bytes, str] = {}
        self.session_keys: dict[int, tuple[AddSessionKey, ...]] = {}
        self.logouts: dict[str, dict[bytes, int]] = {}

    def is_revoked(self, key_digest: bytes) -> bool:
        """Return whether the public key with this SHA-256 is revoked."""
        return key_digest[:KEY_ID_BYTES] in self.revoked

    def add_session_key(self, key: AddSessionKey) -> None:
        """Add a node's session key, and drop its oldest one if it has too many."""
        others = (each for each in self.session_keys.get(key.node_id, ()) if each != key)
        self.session_keys[key.node_id] = (*others, key)[-SESSION_KEYS_MAX:]

    def end_session(self, command: EndSession) -> None:
        """Record a logout."""
        ended = {**self.logouts.get(command.name, {}), command.session_id: command.begun_ms}
        self.logouts[command.name] = dict(sorted(ended.items(), key=lambda each: each[::-1])[-LOGOUTS_MAX:])

    def has_ended(self, user: str, session: Credential) -> bool:
        """Return whether the user has logged out of a session."""
        ended = self.logouts.get(user, ())
        if len(ended) == LOGOUTS_MAX and session.begun_ms <= next(iter(self.logouts[user].values())):
            return True
        return session.digest in ended
