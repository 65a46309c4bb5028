"""The users and roles of the cluster: a resource manager that every node has, whatever its configuration says."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, Final

import attrs
import msgspec
from zope.interface import implementer

from txvbcast.interfaces import IBoundedResourceManager, IIncrementalResourceManager, ILevelManager, IScannableRows, Tx
from txvbcast.security.permissions import ADMIN, BUILT_IN, ROOT
from txvbcast.security.users import FIRST_USERS, Token, User, Users
from txvbcast.wire.messages import USERS_LEVEL
from txvbcast.wire.users import (
    USERS_MANAGER,
    AddRole,
    AddToken,
    AddUser,
    Allowed,
    ChangeRole,
    ChangeUser,
    Command,
    Permission,
    RemoveRole,
    RemoveToken,
    RemoveUser,
    UserFailure,
    UserOutcome,
    decode_command,
    encode_outcome,
)

USERS_MAX: Final = 10_000
ROLES_MAX: Final = 10_000
#: Of one user.
TOKENS_MAX: Final = 100
#: Of one role.
PERMISSIONS_MAX: Final = 1000

_USER: Final = "user "
_ROLE: Final = "role "


class AccountRow(msgspec.Struct, frozen=True, array_like=True):
    """A user or a role.

    :ivar roles, password, tokens: of a user; permissions: of a role.
    """

    roles: tuple[str, ...] = ()
    password: bytes = b""
    tokens: tuple[tuple[bytes, str], ...] = ()
    permissions: tuple[tuple[str, bytes, bytes | None], ...] = ()


class _Refusal(Exception):
    """A command is not done."""

    def __init__(self, failure: UserFailure, name: str = "") -> None:
        super().__init__(failure.value)
        self.outcome = UserOutcome(failure, name)


@implementer(IBoundedResourceManager, IIncrementalResourceManager, ILevelManager, IScannableRows)
class UsersManager:
    """Performs what changes ``users``."""

    name = USERS_MANAGER
    row_type = AccountRow

    def __init__(self, users: Users) -> None:
        self.applied_seq = 0
        self._users = users
        self._changed: dict[str, AccountRow | None] = {}
        self._has_begun = False
        self._perform: Mapping[type, Callable[[Any], None]] = {
            AddUser: self._add_user,
            ChangeUser: self._change_user,
            RemoveUser: self._remove_user,
            AddToken: self._add_token,
            RemoveToken: self._remove_token,
            AddRole: self._add_role,
            ChangeRole: self._change_role,
            RemoveRole: self._remove_role,
        }

    # --- IResourceManager, IBoundedResourceManager, ILevelManager ---

    @property
    def objection(self) -> str:
        """Whether a node may be there that would not understand what is asked."""
        return "" if self._has_begun else "users and roles cannot change yet: a node has run an older version so far"

    def on_level(self, level: int, seq: int) -> None:
        """From here on there are changes, and the first users are on disk."""
        if level >= USERS_LEVEL and not self._has_begun:
            self._has_begun = True
            for name, user in FIRST_USERS.items():
                self._put_user(name, user)

    def prepare(self, tx: Tx) -> bool:
        """It is decided when it is performed."""
        return True

    def abort(self, tx: Tx) -> None:
        """Nothing was kept for it."""

    def commit(self, tx: Tx) -> bytes:
        """Perform ``tx``; the result is an :class:`~txvbcast.wire.users.UserOutcome`."""
        command: Command | None = decode_command(tx.payload) if self._has_begun else None
        try:
            if command is None:
                raise _Refusal(UserFailure.MALFORMED)
            self._perform[type(command)](command)
        except _Refusal as refusal:
            return encode_outcome(refusal.outcome)
        self._users.settle()
        return encode_outcome(UserOutcome())

    def snapshot(self) -> bytes:
        """Nodes ask for rows instead."""
        raise NotImplementedError(f"the state of {self.name} is rows: see changed_rows")

    def restore(self, state: bytes, seq: int) -> None:
        """As :meth:`snapshot`."""
        raise NotImplementedError(f"the state of {self.name} is rows: see restore_rows")

    # --- IIncrementalResourceManager ---

    def changed_rows(self) -> dict[str, AccountRow | None]:
        """The users and roles that were changed since the last call."""
        changed, self._changed = self._changed, {}
        return changed

    def all_rows(self) -> Iterator[tuple[str, AccountRow]]:
        """Return all users and roles; none before they can change, as :meth:`restore_rows` expects."""
        if not self._has_begun:
            return iter(())
        users = ((_USER + name, _row(user)) for name, user in self._users.users.copy().items())
        roles = ((_ROLE + name, _role_row(permissions)) for name, permissions in self._users.roles.copy().items())
        return chain(users, roles)

    def restore_rows(self, rows: dict[str, AccountRow], seq: int) -> None:
        """Replace all by ``rows``; without any, the first users are there."""
        users = self._users
        for name in tuple(users.users):
            users.put(name, None)
        found = {key.removeprefix(_USER): _user(row) for key, row in rows.items() if key.startswith(_USER)}
        for name, user in (found or FIRST_USERS).items():
            users.put(name, user)
        users.roles.clear()
        users.roles.update(
            (key.removeprefix(_ROLE), _permissions(row)) for key, row in rows.items() if key.startswith(_ROLE)
        )
        users.settle()
        self._changed, self._has_begun, self.applied_seq = {}, bool(rows), seq

    # --- users ---

    def _put_user(self, name: str, user: User | None) -> None:
        self._users.put(name, user)
        self._changed[_USER + name] = None if user is None else _row(user)

    def _user(self, name: str) -> User:
        """:raises _Refusal: there is none."""
        user = self._users.users.get(name)
        if user is None:
            raise _Refusal(UserFailure.NO_SUCH_USER, name)
        return user

    def _add_user(self, command: AddUser) -> None:
        if command.name in self._users.users:
            raise _Refusal(UserFailure.USER_EXISTS, command.name)
        _check_room(len(self._users.users), USERS_MAX, "users")
        self._check_roles(command.roles)
        self._put_user(command.name, User(_in_order(command.roles), command.password))

    def _change_user(self, command: ChangeUser) -> None:
        user = self._user(command.name)
        self._check_roles(command.grant)
        had = {*user.roles, *command.grant}
        for role in command.revoke:
            if role not in had:
                raise _Refusal(UserFailure.NOT_GRANTED, role)
        roles = _in_order(had.difference(command.revoke))
        self._check_admin(command.name, roles)
        password = user.password if command.password is None else command.password
        self._put_user(command.name, attrs.evolve(user, roles=roles, password=password))

    def _remove_user(self, command: RemoveUser) -> None:
        self._user(command.name)
        self._check_admin(command.name, ())
        self._put_user(command.name, None)

    def _check_roles(self, names: Iterable[str]) -> None:
        """:raises _Refusal: one of them is not there."""
        for name in names:
            if name not in BUILT_IN and name not in self._users.roles:
                raise _Refusal(UserFailure.NO_SUCH_ROLE, name)

    def _check_admin(self, name: str, roles: Iterable[str]) -> None:
        """:raises _Refusal: nobody could change users any more, if this one had only these roles."""
        if ADMIN in roles:
            return
        if not any(ADMIN in user.roles for other, user in self._users.users.items() if other != name):
            raise _Refusal(UserFailure.LAST_ADMIN, name)

    def _add_token(self, command: AddToken) -> None:
        user = self._user(command.name)
        _check_room(len(user.tokens), TOKENS_MAX, f"tokens of user {command.name}")
        token = Token(command.digest, command.note)
        if self._users.owner(token.digest) is not None:
            raise _Refusal(UserFailure.MALFORMED)
        self._put_user(command.name, attrs.evolve(user, tokens=(*user.tokens, token)))

    def _remove_token(self, command: RemoveToken) -> None:
        for name, user in self._users.users.items():
            left = tuple(token for token in user.tokens if token.id != command.token_id)
            if left != user.tokens:
                self._put_user(name, attrs.evolve(user, tokens=left))
                return
        raise _Refusal(UserFailure.NO_SUCH_TOKEN, command.token_id)

    # --- roles ---

    def _put_role(self, name: str, permissions: Iterable[Permission]) -> None:
        kept = self._users.roles[name] = tuple(permissions)
        self._changed[_ROLE + name] = _role_row(kept)

    def _check_role(self, name: str) -> None:
        """:raises _Refusal: there is none that can be changed."""
        if name in BUILT_IN:
            raise _Refusal(UserFailure.BUILT_IN, name)
        if name not in self._users.roles:
            raise _Refusal(UserFailure.NO_SUCH_ROLE, name)

    def _add_role(self, command: AddRole) -> None:
        if command.name in (*BUILT_IN, ROOT) or command.name in self._users.roles:
            raise _Refusal(UserFailure.ROLE_EXISTS, command.name)
        _check_room(len(self._users.roles), ROLES_MAX, "roles")
        self._put_role(command.name, _allowing((), command.allow))

    def _change_role(self, command: ChangeRole) -> None:
        self._check_role(command.name)
        permissions = self._users.roles[command.name]
        spans = {(each.key, each.end) for each in permissions}
        if not spans.issuperset(command.forbid):
            raise _Refusal(UserFailure.NOT_ALLOWED, command.name)
        left = [each for each in permissions if (each.key, each.end) not in command.forbid]
        self._put_role(command.name, _allowing(left, command.allow))

    def _remove_role(self, command: RemoveRole) -> None:
        self._check_role(command.name)
        for name, user in tuple(self._users.users.items()):
            if command.name in user.roles:
                left = tuple(role for role in user.roles if role != command.name)
                self._put_user(name, attrs.evolve(user, roles=left))
        del self._users.roles[command.name]
        self._changed[_ROLE + command.name] = None


def _check_room(count: int, count_max: int, what: str) -> None:
    """:raises _Refusal: there are as many as there may be."""
    if count >= count_max:
        raise _Refusal(UserFailure.TOO_MANY, f"there are {count} {what}")


def _in_order(names: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(set(names)))


def _allowing(permissions: Iterable[Permission], more: Iterable[Permission]) -> list[Permission]:
    """Those of a role that allows more now; what it has allowed for the same keys is replaced.

    :raises _Refusal: they would be too many.
    """
    found = {(each.key, each.end): each for each in (*permissions, *more)}
    _check_room(len(found) - 1, PERMISSIONS_MAX, "spans of keys in the role")
    return list(found.values())


# --- rows ---


def _row(user: User) -> AccountRow:
    return AccountRow(user.roles, user.password, tuple((token.digest, token.note) for token in user.tokens))


def _role_row(permissions: Iterable[Permission]) -> AccountRow:
    return AccountRow(permissions=tuple((each.allowed.value, each.key, each.end) for each in permissions))


def _user(row: AccountRow) -> User:
    return User(row.roles, row.password, tuple(Token(digest, note) for digest, note in row.tokens))


def _permissions(row: AccountRow) -> tuple[Permission, ...]:
    return tuple(Permission(Allowed(allowed), key, end) for allowed, key, end in row.permissions)
