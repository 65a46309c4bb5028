"""The replicated tables of revoked keys, of removed users, of ended sessions, and of the keys that sign sessions."""

import shlex
from collections.abc import Container
from typing import Final

from txvbcast.security.access import Credential
from txvbcast.wire.users import KEY_ID_BYTES, AddSessionKey, EndSession

#: Maximum number of revoked keys.
REVOKED_MAX: Final = 10_000
#: The number of removals that are kept. It must exceed the number of users, whose names' removals are never forgotten.
REMOVALS_MAX: Final = 20_000
#: The number of session keys that are kept for each node. A node has a new one after each start.
SESSION_KEYS_MAX: Final = 8
#: The number of logouts that are kept for each user. A further one also ends all sessions that began before them.
LOGOUTS_MAX: Final = 100


class Withdrawals:
    """The replicated state that decides, together with the users, whether a certificate or a session is still valid.

    :ivar revoked: the note on each revoked key, by key ID.
    :ivar removals: the Unix time in microseconds at which a user was last removed, by name.
    :ivar session_keys: each node's session keys, oldest first, by node ID.
    :ivar logouts: for each user, when each ended session began, by session ID.
    """

    def __init__(self) -> None:
        self.revoked: dict[bytes, str] = {}
        self.removals: dict[str, int] = {}
        self.session_keys: dict[int, tuple[AddSessionKey, ...]] = {}
        self.logouts: dict[str, dict[bytes, int]] = {}

    def is_revoked(self, key_digest: bytes) -> bool:
        """Return whether the public key with this SHA-256 is revoked."""
        return key_digest[:KEY_ID_BYTES] in self.revoked

    def predates_removal(self, user: str, certificate: Credential) -> bool:
        """Return whether txvbcast issued a certificate before a user of this name was removed."""
        return 0 < certificate.issued_us <= self.removals.get(user, 0)

    def add_removal(self, user: str, now_us: int, users: Container[str]) -> str | None:
        """Record the removal of a user. If the table is full, forget the oldest name that is not in use, and return it.

        Whatever the clocks, the time is after the previous removal, and after the certificates that were dated by it.
        """
        forgotten = None
        if user not in self.removals and len(self.removals) >= REMOVALS_MAX:
            _, forgotten = min((at_us, name) for name, at_us in self.removals.items() if name not in users)
            del self.removals[forgotten]
        self.removals[user] = max(now_us, self.removals.get(user, 0) + 2)
        return forgotten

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


def removal_reason(user: str) -> str:
    """Explain why a certificate from before the removal of ``user`` is refused, and what to do."""
    return (
        f"the certificate was issued before user {user} was removed; a later user of that name needs a new one, "
        f"from 'vbcast cert renew DIR {shlex.quote(user)} --new-key'; if it is new, check the clock of its issuer"
    )
