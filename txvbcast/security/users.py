"""The users and roles of a cluster as a node knows them, and what follows from that for whoever comes."""

from __future__ import annotations

import shlex
import time
from collections.abc import Callable, Mapping
from hashlib import sha256
from typing import Final

import attrs
from twisted.logger import Logger

from txvbcast.errors import Forbidden
from txvbcast.security import sessions
from txvbcast.security.access import OPEN, Action, AuthContext, Trust, Unauthenticated
from txvbcast.security.log_once import LogOnce
from txvbcast.security.passwords import Passwords
from txvbcast.security.permissions import ADMIN, BUILT_IN, NO_PERMISSIONS, PermissionSet
from txvbcast.wire.key_range import EVERYTHING, KeyRange
from txvbcast.wire.users import Permission

log = Logger()

#: Of a key that goes into a text.
_QUOTED_CHARS_MAX: Final = 100


@attrs.frozen
class Token:
    """A token as it is kept.

    :ivar note: what it is for.
    """

    digest: bytes
    note: str = ""

    @property
    def id(self) -> str:
        """By which people name it."""
        return self.digest[:8].hex()


@attrs.frozen
class User:
    """What is known of a user.

    :ivar roles: their names, in order.
    :ivar password: its hash; empty: there is none.
    """

    roles: tuple[str, ...] = ()
    password: bytes = b""
    tokens: tuple[Token, ...] = ()


#: Who is there when a cluster begins.
FIRST_USERS: Final[Mapping[str, User]] = {ADMIN: User((ADMIN,))}


@attrs.define(eq=False)
class _Held:
    """Something that goes on for as long as somebody may have it."""

    auth: AuthContext
    right: Action | None
    span: KeyRange
    lost: Callable[[Forbidden], None]


class Users:
    """Provides :class:`~txvbcast.security.access.Access`.

    :ivar users: by name; roles: what each of those that were added allows.  Whoever changes them calls :meth:`settle`.
    """

    def __init__(self, passwords: Passwords | None = None, wall_s: Callable[[], float] = time.time) -> None:
        self.users: dict[str, User] = dict(FIRST_USERS)
        self.roles: dict[str, tuple[Permission, ...]] = {}
        self.passwords = passwords or Passwords()
        self._wall_s = wall_s
        self._rights: dict[str, PermissionSet] = {}
        self._owners: dict[bytes, str] = {}  # of tokens, by their digests
        self._held: dict[_Held, None] = {}
        self._is_new = LogOnce()

    # --- changes --------------------------------------------------------------------------------

    def put(self, name: str, user: User | None) -> None:
        """This is known of a user from now on; None: he is not there."""
        before = self.users.pop(name, User())
        for token in before.tokens:
            del self._owners[token.digest]
        if user is None or user.password != before.password:
            self.passwords.forget(before.password)
        if user is not None:
            self.users[name] = user
            self._owners.update((token.digest, name) for token in user.tokens)

    def owner(self, digest: bytes) -> str | None:
        """Whose token that is the digest of."""
        return self._owners.get(digest)

    def settle(self) -> None:
        """Everything is changed that was to be: whoever has something that he may not have any more loses it."""
        self._rights.clear()
        for held in tuple(self._held):
            error = self._objection(held.auth, held.right, held.span)
            if error is not None and held in self._held:
                del self._held[held]
                held.lost(error)

    # --- who may what ---------------------------------------------------------------------------

    def may(self, auth: AuthContext, right: Action, span: KeyRange = EVERYTHING) -> bool:
        """Whether he may do that with all those keys."""
        if auth is OPEN or auth.may_everything:
            return True
        rights = self._rights.get(auth.user)
        return (self._rights_of(auth.user) if rights is None else rights).allow(right, span)

    def check(self, auth: AuthContext, right: Action, span: KeyRange = EVERYTHING) -> None:
        """The same.

        :raises Forbidden: he may not.
        """
        if not self.may(auth, right, span):
            raise self._refusal(auth, right, span)

    def check_some(self, auth: AuthContext, right: Action) -> None:
        """Whether he may do that with any keys.

        :raises Forbidden: he may not.
        """
        if not auth.may_everything and not self._rights_of(auth.user).allow_some(right):
            raise self._refusal(auth, right, None)

    def check_known(self, auth: AuthContext) -> None:
        """Whether he may see how the node is, which everybody may who has any right.

        :raises Forbidden: he has none.
        """
        if not auth.may_everything and not self._rights_of(auth.user):
            raise self._refusal(auth, None, None)

    def hold(
        self, auth: AuthContext, right: Action | None, span: KeyRange, lost: Callable[[Forbidden], None]
    ) -> Callable[[], None]:
        """Check, and call ``lost`` once he may not any more; the answer ends that.

        :raises Forbidden: he may not now.
        """
        if auth.may_everything:
            return _end_nothing
        error = self._objection(auth, right, span)
        if error is not None:
            raise error
        held = _Held(auth, right, span, lost)
        self._held[held] = None
        return lambda: self._let_go(held)

    def _let_go(self, held: _Held) -> None:
        self._held.pop(held, None)

    def _objection(self, auth: AuthContext, right: Action | None, span: KeyRange) -> Forbidden | None:
        try:
            if right is None:
                self.check_known(auth)
            else:
                self.check(auth, right, span)
        except Forbidden as error:
            return error
        return None

    def _rights_of(self, name: str) -> PermissionSet:
        found = self._rights.get(name)
        if found is not None:
            return found
        user = self.users.get(name)
        if user is None:
            return NO_PERMISSIONS
        built_in = [BUILT_IN[role] for role in user.roles if role in BUILT_IN]
        permissions = [each for role in user.roles for each in self.roles.get(role, ())]
        found = self._rights[name] = PermissionSet(built_in, permissions)
        return found

    def _refusal(self, auth: AuthContext, right: Action | None, span: KeyRange | None) -> Forbidden:
        """He hears why he may not, and so does the operator."""
        reason = self._reason(auth, right, span)
        if auth.user and self._is_new((auth.user, right)):
            log.warn("refused: {reason}", reason=reason)
        return Forbidden(reason)

    def _reason(self, auth: AuthContext, right: Action | None, span: KeyRange | None) -> str:
        """Why he may not, and what would let him."""
        if not auth.user:
            return "it is not known who asks: come with a user's certificate, a token, or a name and password"
        name = shlex.quote(auth.user)
        what = f"user {auth.user} may not {_told(right, span)}"
        if auth.user not in self.users:
            return f"{what}: this cluster does not know that user; 'vbcast user add {name} --role ROLE' changes that"
        role = right.value if right in (Action.OPERATE, Action.ADMIN) else "ROLE"
        return (
            f"{what}: 'vbcast user grant {name} {role}' allows it, and 'vbcast role list' shows what each role allows"
        )

    # --- who somebody is ------------------------------------------------------------------------

    def by_token(self, token: str) -> AuthContext:
        """Whose token that is.

        :raises Unauthenticated: nobody's.
        """
        digest = sha256(token.encode(errors="surrogatepass")).digest()
        name = self._owners.get(digest) or sessions.owner(token, self._password_of, self._wall_s())
        if name is None:
            raise Unauthenticated("nobody has this token: it has ended, was removed, or never was")
        return AuthContext(Trust.NAMED, name)

    async def by_password(self, name: str, password: str) -> AuthContext:
        """The user of that name, if that is his password; takes a while of a processor, in a thread.

        :raises Unauthenticated: he is not there, or it is another one.
        :raises Overloaded: too many passwords wait to be compared.
        """
        kept = self._password_of(name)
        if not await self.passwords.compare(password, kept) or self._password_of(name) != kept:
            raise Unauthenticated("no user has that name and that password")
        return AuthContext(Trust.NAMED, name)

    def begin_session(self, name: str) -> str:
        """A token for a user who has just shown his password; it is good for an hour, on every node."""
        return sessions.begin(name, self._password_of(name), self._wall_s())

    def _password_of(self, name: str) -> bytes:
        return self.users.get(name, User()).password


def _end_nothing() -> None:
    pass


def _told(right: Action | None, span: KeyRange | None) -> str:
    """What somebody wants to do, for people."""
    if right is Action.OPERATE:
        return "operate the cluster (absences, the master, backups)"
    if right is Action.ADMIN:
        return "change members, users and roles"
    if right is None:
        return "see anything"
    return f"{right.value} {'any key' if span is None else keys_told(span)}"


def keys_told(span: KeyRange) -> str:
    """Which keys these are, for people."""
    if span == EVERYTHING:
        return "all keys"
    if span.is_single:
        return _quoted(span.key)
    if span.is_prefix:
        return f"keys that start with {_quoted(span.key)}"
    return f"keys from {_quoted(span.key)} on" + ("" if span.end is None else f" to before {_quoted(span.end)}")


def _quoted(key: bytes) -> str:
    return repr(key.decode(errors="backslashreplace")[:_QUOTED_CHARS_MAX])
