"""Caller identities, and the interface through which the client-facing ports check permissions."""

import enum
from collections.abc import Callable, Iterable
from typing import Final, Protocol

import attrs
import msgspec

from txvbcast.errors import Forbidden
from txvbcast.wire.key_range import EVERYTHING, KeyRange
from txvbcast.wire.users import KEY_ID_BYTES


class Action(enum.Enum):
    """A kind of operation that a user can be permitted to perform.

    ``WRITE`` includes ``READ`` on the same keys. A user with any permission may see the node's status and events.
    """

    READ = "read"
    WRITE = "write"
    OPERATE = "operate"  # announce absences, move the master, make backups
    ADMIN = "admin"  # change members, users and roles; includes all other actions


class Trust(enum.Enum):
    """The way in which a caller was authenticated."""

    OPEN = "open"  # a plaintext connection to a port that is open to everyone
    LOCAL = "local"  # a node of the cluster, or a client of the local socket that can read the node's files
    NAMED = "named"  # the caller presented a certificate, a token or a password
    ADMITTED = "admitted"  # a client that the etcd port serves as etcd does without authentication
    NONE = "none"
    UNSAFE = "unsafe"  # a plaintext connection to a port that requires TLS; every request is rejected


_TRUSTED: Final = (Trust.OPEN, Trust.LOCAL)


class CredentialKind(enum.StrEnum):
    """The kind of secret with which a caller proved its identity."""

    CERTIFICATE = "certificate"
    TOKEN = "token"
    PASSWORD = "password"
    SESSION = "session"


class Credential(msgspec.Struct, frozen=True, array_like=True):
    """The facts about a caller's credential that decide whether it has been withdrawn. None of them is a secret.

    :ivar digest: the SHA-256 of a certificate's public key or of an access token, or the random ID of a session.
    :ivar node_id: the node that a certificate names, or 0.
    :ivar password: for a password or a session, a fingerprint of the user's password hash.
    :ivar begun_ms: the Unix time at which a session began.
    :ivar issued_us: the Unix time at which txvbcast issued a user's certificate, or 0 if it has another issuer.
    """

    kind: CredentialKind
    digest: bytes = b""
    node_id: int = 0
    password: bytes = b""
    begun_ms: int = 0
    issued_us: int = 0

    @property
    def id(self) -> str:
        """The short ID by which operators refer to the credential. A password has none."""
        return self.digest[:KEY_ID_BYTES].hex()

    def __str__(self) -> str:
        return f"{self.kind} {self.id}".rstrip()


@attrs.frozen
class AuthContext:
    """The identity of a caller.

    :ivar trust: how the caller was authenticated.
    :ivar user: the user name, if :attr:`trust` is ``NAMED``. This does not imply that the user has any permissions.
        For an ``ADMITTED`` caller, it is only a label for the log.
    :ivar credential: the credential that the caller presented, if any. It does not count in comparisons.
    :ivar is_grpc_only: whether the JSON gateway rejects the caller, as etcd's does if a common name is the user.
    :ivar refusal: why the caller's certificate names no user, if a removal has withdrawn it.
    """

    trust: Trust
    user: str = ""
    credential: Credential | None = attrs.field(default=None, eq=False)
    is_grpc_only: bool = False
    refusal: str = attrs.field(default="", eq=False)

    @property
    def has_all_permissions(self) -> bool:
        """Whether the caller has every permission, so that no roles need to be looked up."""
        return self.trust in _TRUSTED

    @property
    def is_admitted(self) -> bool:
        """Whether a setting of the etcd port decides the caller's permissions, regardless of users and roles."""
        return self.trust is Trust.ADMITTED

    def __str__(self) -> str:
        return f"user {self.user}" if self.user else "an anonymous caller"


OPEN: Final = AuthContext(Trust.OPEN)
LOCAL: Final = AuthContext(Trust.LOCAL)
ADMITTED: Final = AuthContext(Trust.ADMITTED)  # without TLS
NOBODY: Final = AuthContext(Trust.NONE)
WITHOUT_TLS: Final = AuthContext(Trust.UNSAFE)


class Unauthenticated(Exception):
    """A token, or a user name and password, is invalid. The message deliberately gives no further detail."""


class Access(Protocol):
    """Authentication and permission checks, based on this node's view of the cluster's users and roles.

    If that view may be outdated, a check raises :class:`~txvbcast.errors.NoQuorum` instead of denying a user.
    """

    def may(self, auth: AuthContext, action: Action, key_range: KeyRange = EVERYTHING) -> bool:
        """Return whether the caller may perform ``action`` on every key in ``key_range``."""

    def may_use_all_keys(self, auth: AuthContext) -> bool:
        """Return whether the caller may read and write all keys. If so, its transactions need no further checks."""

    def check(self, auth: AuthContext, action: Action, key_range: KeyRange = EVERYTHING) -> None:
        """Require permission for ``action`` on every key in ``key_range``.

        :raises Forbidden: if the caller lacks the permission.
        """

    def readable(self, auth: AuthContext) -> Iterable[KeyRange]:
        """Return the disjoint key ranges that the caller may read, in order."""

    def check_some(self, auth: AuthContext, action: Action) -> None:
        """Require permission for ``action`` on at least one key.

        :raises Forbidden: if the caller lacks the permission.
        """

    def may_run(self, auth: AuthContext, name: str) -> bool:
        """Return whether the caller may run the cluster-wide action ``name``."""

    def check_run(self, auth: AuthContext, name: str) -> None:
        """Require permission to run the cluster-wide action ``name``.

        :raises Forbidden: if the caller lacks the permission.
        """

    def may_announce(self, auth: AuthContext, member: int | None) -> bool:
        """Return whether the caller may announce absences of ``member`` or, if that is None, of at least one member."""

    def check_announce(self, auth: AuthContext, member: int | None) -> None:
        """Require permission to announce absences of ``member`` or, if that is None, of at least one member.

        :raises Forbidden: if the caller lacks the permission.
        """

    def check_known(self, auth: AuthContext) -> None:
        """Require at least one permission of any kind, which is enough to see the node's status.

        :raises Forbidden: if the caller has no permissions.
        """

    def granted(self, auth: AuthContext) -> object:
        """Return the caller's current permissions, for :meth:`has_lost`."""

    def has_lost(self, auth: AuthContext, granted: object) -> bool:
        """Return whether the caller lacks anything that it had when :meth:`granted` returned that value."""

    def check_current(self, auth: AuthContext) -> None:
        """Require that this node's users are recent enough to accept a write from the caller.

        :raises NoQuorum: if they are outdated.
        """

    def hold(
        self, auth: AuthContext, action: Action | None, key_range: KeyRange, lost: Callable[[Forbidden], None]
    ) -> Callable[[], None]:
        """Check a permission now, and call ``lost`` if it is revoked later.

        :param action: the action to check, or None to accept any permission.
        :return: a function that stops monitoring the permission.
        :raises Forbidden: if the caller lacks the permission now.
        """

    def is_withdrawn(self, auth: AuthContext) -> bool:
        """Return whether the caller's credential has been withdrawn. Its expiry does not count."""

    def on_withdrawal(self, auth: AuthContext, end: Callable[[], None]) -> Callable[[], None]:
        """Call ``end`` when the caller's credential is withdrawn. Return a function that cancels this."""

    def by_token(self, token: str) -> AuthContext:
        """Authenticate a caller by token.

        :raises Unauthenticated: if the token is invalid.
        """

    async def by_password(self, name: str, password: str) -> AuthContext:
        """Authenticate a caller by user name and password. The CPU-intensive hashing runs in a thread.

        :raises Unauthenticated: if the user does not exist or the password is wrong.
        :raises Overloaded: if too many password checks are queued.
        """


def _release_nothing() -> None:
    pass


class Open:
    """An :class:`Access` that permits everything, for tests and for nodes without a ``security`` section."""

    def may(self, auth: AuthContext, action: Action, key_range: KeyRange = EVERYTHING) -> bool:
        """Permit every action."""
        return True

    def may_use_all_keys(self, auth: AuthContext) -> bool:
        """Permit reading and writing all keys."""
        return True

    def check(self, auth: AuthContext, action: Action, key_range: KeyRange = EVERYTHING) -> None:
        """Permit every action."""

    def readable(self, auth: AuthContext) -> Iterable[KeyRange]:
        """Permit reading all keys."""
        return (EVERYTHING,)

    def check_some(self, auth: AuthContext, action: Action) -> None:
        """Permit every action."""

    def may_run(self, auth: AuthContext, name: str) -> bool:
        """Permit every cluster-wide action."""
        return True

    def check_run(self, auth: AuthContext, name: str) -> None:
        """Permit every cluster-wide action."""

    def may_announce(self, auth: AuthContext, member: int | None) -> bool:
        """Permit every announcement."""
        return True

    def check_announce(self, auth: AuthContext, member: int | None) -> None:
        """Permit every announcement."""

    def check_known(self, auth: AuthContext) -> None:
        """Accept every caller."""

    def granted(self, auth: AuthContext) -> object:
        """Return None, because no caller's permissions ever change."""
        return None

    def has_lost(self, auth: AuthContext, granted: object) -> bool:
        """Return False."""
        return False

    def check_current(self, auth: AuthContext) -> None:
        """Accept every caller."""

    def hold(
        self, auth: AuthContext, action: Action | None, key_range: KeyRange, lost: Callable[[Forbidden], None]
    ) -> Callable[[], None]:
        """Permit every action. The permission is never revoked, so ``lost`` is never called."""
        return _release_nothing

    def is_withdrawn(self, auth: AuthContext) -> bool:
        """Accept every credential."""
        return False

    def on_withdrawal(self, auth: AuthContext, end: Callable[[], None]) -> Callable[[], None]:
        """Do nothing, because no credential is ever withdrawn."""
        return _release_nothing

    def by_token(self, token: str) -> AuthContext:
        """Accept any token."""
        return OPEN

    async def by_password(self, name: str, password: str) -> AuthContext:
        """Accept any user name and password."""
        return OPEN
