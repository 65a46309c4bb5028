"""Users and roles for HTTP clients."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, Final

import msgspec
from twisted.web.server import Request

from txvbcast.api.http import parsing
from txvbcast.api.http.kv import KeyRequests
from txvbcast.api.http.parsing import bytes_field, either, read_body, read_query
from txvbcast.api.http.problems import Problem, bad_field
from txvbcast.api.http.site import answer, auth_of, body_of, shows_password
from txvbcast.config.validation import check_name
from txvbcast.node.user_admin import NotChanged, UserAdmin
from txvbcast.security.access import Action
from txvbcast.security.identity import check_user
from txvbcast.security.permissions import BUILT_IN
from txvbcast.security.users import Token, User
from txvbcast.wire.key_names import range_of, range_of_prefix
from txvbcast.wire.key_range import EVERYTHING, KeyRange
from txvbcast.wire.users import (
    NOTE_CHARS_MAX,
    AddRole,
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
)

Note = Annotated[str, msgspec.Meta(max_length=NOTE_CHARS_MAX)]

_MISSING: Final = (UserFailure.NO_SUCH_USER, UserFailure.NO_SUCH_ROLE, UserFailure.NO_SUCH_TOKEN)


class _Body(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    pass


class UserBody(_Body, frozen=True):
    """POST /v1/users."""

    name: str
    roles: tuple[str, ...] = ()
    password: str = ""


class UserChangeBody(_Body, frozen=True):
    """PUT /v1/users/NAME."""

    grant: tuple[str, ...] = ()
    revoke: tuple[str, ...] = ()
    password: str | None = None


class TokenBody(_Body, frozen=True):
    """POST /v1/tokens."""

    user: str
    note: Note = ""


class KeyRangeBody(_Body, frozen=True):
    """Some keys: one, all with a prefix, or all from ``key`` to before ``end``, which is empty if all follow."""

    key: str | None = None
    key_b64: str | None = None
    end: str | None = None
    end_b64: str | None = None
    prefix: str | None = None
    prefix_b64: str | None = None

    def span(self, place: str) -> tuple[bytes, bytes | None]:
        """The first key, and the one behind the last.

        :param place: where in the body it stands.
        :raises Problem: it says too much or too little.
        """
        if self.key is None and self.key_b64 is None:
            return range_of_prefix(either("prefix", self.prefix, self.prefix_b64, place))
        if self.prefix is not None or self.prefix_b64 is not None:
            raise bad_field(f"{place}prefix", "expected either key or prefix")
        key = either("key", self.key, self.key_b64, place)
        if self.end is None and self.end_b64 is None:
            return range_of(key)
        return key, either("end", self.end, self.end_b64, place) or None


class PermissionBody(KeyRangeBody, frozen=True, kw_only=True):
    """What a role allows for some keys."""

    right: Allowed

    def permission(self, place: str) -> Permission:
        """The same, as the cluster keeps it; errors are as for :meth:`span`."""
        return Permission(self.right, *self.span(place))


class RoleBody(_Body, frozen=True):
    """POST /v1/roles."""

    name: str
    allow: tuple[PermissionBody, ...] = ()


class RoleChangeBody(_Body, frozen=True):
    """PUT /v1/roles/NAME."""

    allow: tuple[PermissionBody, ...] = ()
    forbid: tuple[KeyRangeBody, ...] = ()


class UserRequests:
    """Answers what administrators ask of users and roles.

    :param changes: None: this node has none.
    """

    def __init__(self, keys: KeyRequests, changes: UserAdmin | None) -> None:
        self._keys = keys
        self._given = changes

    @property
    def _changes(self) -> UserAdmin:
        """:raises Problem: this node has none."""
        if self._given is None:
            raise Problem("not-found", "this node has no users and roles: ask another one")
        return self._given

    async def _be_current(self, request: Request) -> UserAdmin:
        query = read_query(request.uri, "consistency", "timeout_ms")
        changes = self._changes
        await self._keys.be_current(query)
        return changes

    async def _perform(self, request: Request, command: Command) -> None:
        """:raises Problem: it was refused."""
        timeout_s = parsing.timeout_s(read_query(request.uri, "timeout_ms"))
        try:
            await self._changes.perform(command, timeout_s)
        except NotChanged as refusal:
            raise _problem(refusal) from refusal

    # --- users ---

    async def list_users(self, request: Request) -> bytes:
        """All of them, by name."""
        found = sorted((await self._be_current(request)).users.users.items())
        return answer(request, {"users": [_user(name, user) for name, user in found]})

    async def look_up_user(self, request: Request, name: str) -> bytes:
        """One."""
        await self._be_current(request)
        return self._told_user(request, name)

    def _told_user(self, request: Request, name: str) -> bytes:
        user = self._changes.users.users.get(name)
        if user is None:
            raise Problem("not-found", f"there is no user {name}", {"user": name})
        return answer(request, _user(name, user))

    async def add_user(self, request: Request) -> bytes:
        """Add one."""
        body = read_body(body_of(request), UserBody)
        try:
            check_user(body.name)
        except ValueError as error:
            raise bad_field("name", str(error)) from error
        password = await self._changes.hash(body.password)
        await self._perform(request, AddUser(body.name, password, body.roles))
        return self._told_user(request, body.name)

    async def change_user(self, request: Request, name: str) -> bytes:
        """Give one roles, take some from him, or set his password: that he may do who shows the present one."""
        body = read_body(body_of(request), UserChangeBody)
        if body.grant or body.revoke or not shows_password(request, name):
            self._changes.users.check(auth_of(request), Action.ADMIN)
        password = None if body.password is None else await self._changes.hash(body.password)
        await self._perform(request, ChangeUser(name, body.grant, body.revoke, password))
        return self._told_user(request, name)

    async def remove_user(self, request: Request, name: str) -> bytes:
        """Remove one."""
        await self._perform(request, RemoveUser(name))
        return answer(request, {"name": name})

    async def add_token(self, request: Request) -> bytes:
        """Make a token, which is told this once."""
        body = read_body(body_of(request), TokenBody)
        timeout_s = parsing.timeout_s(read_query(request.uri, "timeout_ms"))
        try:
            secret, token = await self._changes.add_token(body.user, body.note, timeout_s)
        except NotChanged as refusal:
            raise _problem(refusal) from refusal
        return answer(request, {"user": body.user, "token": secret, **_token(token)})

    async def remove_token(self, request: Request, token_id: str) -> bytes:
        """Nobody has it any more."""
        await self._perform(request, RemoveToken(token_id))
        return answer(request, {"id": token_id})

    # --- roles ---

    async def list_roles(self, request: Request) -> bytes:
        """Those that are always there, and those that were added."""
        roles = (await self._be_current(request)).users.roles
        return answer(request, {"roles": [_role(name, roles.get(name, ())) for name in (*BUILT_IN, *sorted(roles))]})

    async def look_up_role(self, request: Request, name: str) -> bytes:
        """One."""
        await self._be_current(request)
        return self._told_role(request, name)

    def _told_role(self, request: Request, name: str) -> bytes:
        roles = self._changes.users.roles
        if name not in BUILT_IN and name not in roles:
            raise Problem("not-found", f"there is no role {name}", {"role": name})
        return answer(request, _role(name, roles.get(name, ())))

    async def add_role(self, request: Request) -> bytes:
        """Add one."""
        body = read_body(body_of(request), RoleBody)
        try:
            check_name(body.name)
        except ValueError as error:
            raise bad_field("name", str(error)) from error
        await self._perform(request, AddRole(body.name, _allowed(body.allow)))
        return self._told_role(request, body.name)

    async def change_role(self, request: Request, name: str) -> bytes:
        """Have one allow more, or less."""
        body = read_body(body_of(request), RoleChangeBody)
        forbid = tuple(each.span(f"forbid[{place}].") for place, each in enumerate(body.forbid))
        await self._perform(request, ChangeRole(name, _allowed(body.allow), forbid))
        return self._told_role(request, name)

    async def remove_role(self, request: Request, name: str) -> bytes:
        """Remove one, also from its users."""
        await self._perform(request, RemoveRole(name))
        return answer(request, {"name": name})


def _allowed(bodies: tuple[PermissionBody, ...]) -> tuple[Permission, ...]:
    return tuple(each.permission(f"allow[{place}].") for place, each in enumerate(bodies))


def _problem(refusal: NotChanged) -> Problem:
    if refusal.failure in _MISSING:
        return Problem("not-found", str(refusal))
    return Problem("bad-request" if refusal.failure is UserFailure.MALFORMED else "aborted", str(refusal))


# --- documents ---


def _user(name: str, user: User) -> dict[str, Any]:
    return {
        "name": name,
        "roles": user.roles,
        "has_password": bool(user.password),
        "tokens": [_token(token) for token in user.tokens],
    }


def _token(token: Token) -> dict[str, str]:
    return {"id": token.id, "note": token.note}


def _role(name: str, permissions: tuple[Permission, ...]) -> dict[str, Any]:
    allows: list[Mapping[str, str]] = [
        {"right": each.allowed.value, **_span(KeyRange(each.key, each.end))} for each in permissions
    ]
    return {"name": name, "built_in": name in BUILT_IN, "allows": allows}


def _span(span: KeyRange) -> dict[str, str]:
    if span == EVERYTHING:
        return {"prefix": ""}
    if span.is_single:
        return bytes_field("key", span.key)
    if span.is_prefix:
        return bytes_field("prefix", span.key)
    return bytes_field("key", span.key) | bytes_field("end", span.end or b"")
