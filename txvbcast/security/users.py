"""A node's view of the cluster's users and roles, and the authentication and permission checks based on it."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Iterable, Mapping
from hashlib import sha256
from typing import Final, Protocol

import attrs
from twisted.logger import Logger

from txvbcast.errors import Forbidden, NoQuorum
from txvbcast.security.access import OPEN, Action, AuthContext, Credential, CredentialKind, Trust, Unauthenticated
from txvbcast.security.invitations import Invitations
from txvbcast.security.log_once import LogOnce
from txvbcast.security.passwords import Passwords
from txvbcast.security.permissions import ADMIN, BUILT_IN, NO_PERMISSIONS, PermissionSet
from txvbcast.security.sessions import Sessions
from txvbcast.wire.key_range import EVERYTHING, KeyRange
from txvbcast.wire.users import Permission

log = Logger()

#: How much of a key is quoted in a message.
_QUOTED_CHARS_MAX: Final = 100
_BEHIND: Final = "this node is catching up, so its users and roles may be outdated; retry, or use another node"


class NodeProgress(Protocol):
    """The part of a node's state that decides whether its users and roles can be relied on."""

    @property
    def has_caught_up(self) -> bool:
        """Whether the node's disk has held the cluster's data at some time."""

    @property
    def is_catching_up(self) -> bool:
        """Whether the node may have missed entries, and expects to receive them."""


class _UpToDate:
    has_caught_up = True
    is_catching_up = False


@attrs.frozen
class Token:
    """A stored access token.

    :ivar digest: the token's SHA-256 digest. The token itself is not stored.
    :ivar note: a description of the token's purpose.
    """

    digest: bytes
    note: str = ""

    @property
    def id(self) -> str:
        """The short ID by which operators refer to the token."""
        return self.digest[:8].hex()


@attrs.frozen
class User:
    """A user's roles, password hash and tokens.

    :ivar roles: the role names, sorted.
    :ivar password: the password hash, or empty if the user has no password.
    """

    roles: tuple[str, ...] = ()
    password: bytes = b""
    tokens: tuple[Token, ...] = ()


#: The users that exist in a newly bootstrapped cluster.
FIRST_USERS: Final[Mapping[str, User]] = {ADMIN: User((ADMIN,))}


@attrs.define(eq=False)
class _HeldPermission:
    """A permission that a long-running operation, such as a watch, depends on. Revoking it ends the operation."""

    auth: AuthContext
    action: Action | None
    key_range: KeyRange
    lost: Callable[[Forbidden], None]


class Users:
    """The cluster's users and roles. Implements :class:`~txvbcast.security.access.Access`.

    Call :meth:`recheck_held` after changing users or roles.

    While the node is catching up, each check raises :class:`~txvbcast.errors.NoQuorum` instead of denying a user.
    A new disk passes through the cluster's past users, so until it has caught up, only admin's certificate is valid.

    :ivar progress: the node that applies the changes.
    :ivar users: the users, by name.
    :ivar roles: the permissions of each role that is not built in, by role name.
    :ivar invitations: the invitations with which hosts can join the cluster.
    :ivar revision: a number that increases with each change, or 0 below the feature level that replicates it.
    :ivar actions: the names of the cluster-wide actions that each role may run. Roles without any are omitted.
    """

    def __init__(self, passwords: Passwords | None = None, wall_s: Callable[[], float] = time.time) -> None:
        self.progress: NodeProgress = _UpToDate()
        self.users: dict[str, User] = dict(FIRST_USERS)
        self.roles: dict[str, tuple[Permission, ...]] = {}
        self.actions: dict[str, tuple[str, ...]] = {}
        self.invitations = Invitations()
        self.passwords = passwords or Passwords()
        self.revision = 0
        self._sessions = Sessions(self._password_of, wall_s)
        self._permissions: dict[str, PermissionSet] = {}
        self._owners: dict[bytes, str] = {}  # user names, by token digest
        self._held: dict[_HeldPermission, None] = {}
        self._should_log = LogOnce()

    # --- changes --------------------------------------------------------------------------------

    def put(self, name: str, user: User | None) -> None:
        """Add or replace a user, or remove the user if ``user`` is None."""
        before = self.users.pop(name, User())
        for token in before.tokens:
            del self._owners[token.digest]
        if user is None or user.password != before.password:
            self.passwords.forget(before.password)
        if user is not None:
            self.users[name] = user
            self._owners.update((token.digest, name) for token in user.tokens)

    def owner(self, digest: bytes) -> str | None:
        """Return the name of the user who owns the token with this digest, or None."""
        return self._owners.get(digest)

    def recheck_held(self) -> None:
        """Recheck the permissions of long-running operations, such as watches, after users or roles have changed.

        Each operation that has lost its permission is notified through the callback that it passed to :meth:`hold`.
        """
        self._permissions.clear()
        for held in tuple(self._held):
            if held in self._held and not self._may_hold(held):
                del self._held[held]
                held.lost(self._forbidden(held.auth, held.action, held.key_range))

    # --- authorization --------------------------------------------------------------------------

    def may(self, auth: AuthContext, action: Action, key_range: KeyRange = EVERYTHING) -> bool:
        """Return whether the caller may perform ``action`` on every key in ``key_range``."""
        if auth is OPEN or auth.has_all_permissions:
            return True
        granted = self._permissions.get(auth.user)
        return (self._permissions_of(auth.user) if granted is None else granted).allow(action, key_range)

    def check(self, auth: AuthContext, action: Action, key_range: KeyRange = EVERYTHING) -> None:
        """Require permission for ``action`` on every key in ``key_range``.

        :raises Forbidden: if the caller lacks the permission.
        """
        if not self.may(auth, action, key_range):
            raise self._deny(auth, action, key_range)

    def readable(self, auth: AuthContext) -> Iterable[KeyRange]:
        """Return the disjoint key ranges that the caller may read, in order."""
        return (EVERYTHING,) if auth.has_all_permissions else self._permissions_of(auth.user).read

    def check_some(self, auth: AuthContext, action: Action) -> None:
        """Require permission for ``action`` on at least one key.

        :raises Forbidden: if the caller lacks the permission.
        """
        if not auth.has_all_permissions and not self._permissions_of(auth.user).allow_some(action):
            raise self._deny(auth, action, None)

    def may_run(self, auth: AuthContext, name: str) -> bool:
        """Return whether the caller may run the cluster-wide action ``name``."""
        return self.may(auth, Action.ADMIN) or name in self._permissions_of(auth.user).runnable

    def check_run(self, auth: AuthContext, name: str) -> None:
        """Require permission to run the cluster-wide action ``name``.

        :raises Forbidden: if the caller lacks the permission.
        """
        if not self.may_run(auth, name):
            self.check_known(auth)
            if self._is_behind:
                raise NoQuorum(_BEHIND)
            quoted = repr(name[:_QUOTED_CHARS_MAX])
            reason = f"user {auth.user} may not run action {quoted}"
            if self._should_log((auth.user, "run")):
                log.warn("permission denied: {reason}", reason=reason)
            raise Forbidden(f"{reason}: permit one of the user's roles with 'vbcast role allow ROLE run ACTION'")

    def check_known(self, auth: AuthContext) -> None:
        """Require at least one permission of any kind, which is enough to see the node's status.

        :raises Forbidden: if the caller has no permissions.
        """
        if not auth.has_all_permissions and not self._permissions_of(auth.user):
            raise self._deny(auth, None, None)

    def hold(
        self, auth: AuthContext, action: Action | None, key_range: KeyRange, lost: Callable[[Forbidden], None]
    ) -> Callable[[], None]:
        """Check a permission now, and call ``lost`` if it is revoked later.

        :return: a function that stops monitoring the permission.
        :raises Forbidden: if the caller lacks the permission now.
        """
        if auth.has_all_permissions:
            return _release_nothing
        held = _HeldPermission(auth, action, key_range, lost)
        if not self._may_hold(held):
            raise self._deny(auth, action, key_range)
        self._held[held] = None
        return lambda: self._release(held)

    def _release(self, held: _HeldPermission) -> None:
        self._held.pop(held, None)

    def _may_hold(self, held: _HeldPermission) -> bool:
        if held.action is None:
            return bool(self._permissions_of(held.auth.user))
        return self.may(held.auth, held.action, held.key_range)

    def _permissions_of(self, name: str) -> PermissionSet:
        found = self._permissions.get(name)
        if found is not None:
            return found
        user = self.users.get(name)
        if user is None or not (self.progress.has_caught_up or name == ADMIN):
            return NO_PERMISSIONS
        built_in = [BUILT_IN[role] for role in user.roles if role in BUILT_IN]
        permissions = [each for role in user.roles for each in self.roles.get(role, ())]
        runnable = [each for role in user.roles for each in self.actions.get(role, ())]
        found = self._permissions[name] = PermissionSet(built_in, permissions, runnable)
        return found

    @property
    def _is_behind(self) -> bool:
        return self.progress.is_catching_up or not self.progress.has_caught_up

    def _deny(self, auth: AuthContext, action: Action | None, key_range: KeyRange | None) -> Forbidden | NoQuorum:
        return NoQuorum(_BEHIND) if auth.user and self._is_behind else self._forbidden(auth, action, key_range)

    def _forbidden(self, auth: AuthContext, action: Action | None, key_range: KeyRange | None) -> Forbidden:
        """Return the error for a denied request. The denial is logged, at most once an hour per user and action."""
        reason = self._reason(auth, action, key_range)
        if auth.user and self._should_log((auth.user, action)):
            log.warn("permission denied: {reason}", reason=reason)
        return Forbidden(reason)

    def _reason(self, auth: AuthContext, action: Action | None, key_range: KeyRange | None) -> str:
        """Explain why a request was denied, and how to grant the permission."""
        if not auth.user:
            return "authentication required; present a user certificate, a token, or a user name and password"
        name = shlex.quote(auth.user)
        what = f"user {auth.user} may not {_describe_action(action, key_range)}"
        if auth.user not in self.users:
            return f"{what}: no such user in this cluster; add the user with 'vbcast user add {name} --role ROLE'"
        role = action.value if action in (Action.OPERATE, Action.ADMIN) else "ROLE"
        return (
            f"{what}: grant a role with 'vbcast user grant {name} {role}'; 'vbcast role list' shows their permissions"
        )

    # --- authentication -------------------------------------------------------------------------

    def by_token(self, token: str) -> AuthContext:
        """Authenticate a caller by access token or session token.

        :raises Unauthenticated: if the token is invalid.
        """
        digest = sha256(token.encode(errors="surrogatepass")).digest()
        name = self._owners.get(digest) or self._sessions.use(token)
        credential = Credential(CredentialKind.TOKEN if digest in self._owners else CredentialKind.SESSION, digest)
        return self._identity(name, credential, "invalid token: it has expired, was removed, or never existed")

    async def by_password(self, name: str, password: str) -> AuthContext:
        """Authenticate a caller by user name and password. The CPU-intensive hashing runs in a thread.

        :raises Unauthenticated: if the user does not exist or the password is wrong.
        :raises Overloaded: if too many password checks are queued.
        """
        stored, was_behind = self._password_of(name), self._is_behind
        is_valid = await self.passwords.compare(password, stored) and self._password_of(name) == stored
        if was_behind and not is_valid:  # the hash may have been outdated, even if the node has caught up since
            raise NoQuorum(_BEHIND)
        return self._identity(
            name if is_valid else None, Credential(CredentialKind.PASSWORD), "invalid user name or password"
        )

    def _identity(self, name: str | None, credential: Credential, reason: str) -> AuthContext:
        """Return the identity of an authenticated user, or reject the caller with ``reason`` if ``name`` is None."""
        if name is None or not self.progress.has_caught_up:
            raise NoQuorum(_BEHIND) if self._is_behind else Unauthenticated(reason)
        return AuthContext(Trust.NAMED, name, credential)

    def begin_session(self, name: str) -> str:
        """Issue a session token to a user whose password was just verified."""
        return self._sessions.begin(name)

    def _password_of(self, name: str) -> bytes:
        return self.users.get(name, User()).password


def _release_nothing() -> None:
    pass


def _describe_action(action: Action | None, key_range: KeyRange | None) -> str:
    """Describe a requested action for an error message."""
    if action is Action.OPERATE:
        return "operate the cluster (absences, the master, backups)"
    if action is Action.ADMIN:
        return "change members, users and roles"
    if action is None:
        return "access this cluster"
    return f"{action.value} {'any key' if key_range is None else describe_keys(key_range)}"


def describe_keys(key_range: KeyRange) -> str:
    """Describe a key range for an error message."""
    if key_range == EVERYTHING:
        return "all keys"
    if key_range.is_single:
        return _quoted(key_range.key)
    if key_range.is_prefix:
        return f"keys that start with {_quoted(key_range.key)}"
    return f"keys from {_quoted(key_range.key)} " + (
        "onwards" if key_range.end is None else f"up to but excluding {_quoted(key_range.end)}"
    )


def _quoted(key: bytes) -> str:
    return repr(key.decode(errors="backslashreplace")[:_QUOTED_CHARS_MAX])
