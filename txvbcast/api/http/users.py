"""The HTTP handlers for users, tokens and roles."""

from collections.abc import Mapping
from typing import Annotated, Any, Final

import msgspec
from twisted.web.server import Request

from txvbcast.api.http import parsing
from txvbcast.api.http.kv import is_local
from txvbcast.api.http.members import MemberId, member_id
from txvbcast.api.http.parsing import bytes_field, either, read_body, read_query
from txvbcast.api.http.problems import Problem, bad_field
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import auth_of, body_of, presents_password, recheck, respond
from txvbcast.config.actions import ACTION_NAME, ACTION_NAME_WANTED
from txvbcast.config.names import check_name
from txvbcast.node.interfaces import AdminNode
from txvbcast.node.user_admin import NotChanged, UserAdmin
from txvbcast.security.access import Action
from txvbcast.security.identity import check_user
from txvbcast.security.permissions import BUILT_IN
from txvbcast.security.requirements import ADMIN, OWN_PASSWORD
from txvbcast.security.users import Token, User, Users
from txvbcast.wire.key_names import range_of, range_of_prefix
from txvbcast.wire.key_range import EVERYTHING, KeyRange
from txvbcast.wire.limits import NODE_ID_MAX
from txvbcast.wire.users import (
    ALL_MEMBERS,
    NOTE_CHARS_MAX,
    AddRole,
    AddUser,
    Allowed,
    ChangeRole,
    ChangeRoleActions,
    ChangeRoleAnnouncing,
    ChangeUser,
    Command,
    Permission,
    RemoveRole,
    RemoveToken,
    RemoveUser,
    UserFailure,
)

Note = Annotated[str, msgspec.Meta(max_length=NOTE_CHARS_MAX)]

#: Stands for all members in a role's ``announce``.
_ALL: Final = "*"

_MISSING: Final = (UserFailure.NO_SUCH_USER, UserFailure.NO_SUCH_ROLE, UserFailure.NO_SUCH_TOKEN)


class _Body(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    pass


class UserBody(_Body, frozen=True):
    """The body of ``POST /v1/users``."""

    name: str
    roles: tuple[str, ...] = ()
    password: str = ""


class UserChangeBody(_Body, frozen=True):
    """The body of ``PUT /v1/users/NAME``."""

    grant: tuple[str, ...] = ()
    revoke: tuple[str, ...] = ()
    password: str | None = None


class TokenBody(_Body, frozen=True):
    """The body of ``POST /v1/tokens``."""

    user: str
    note: Note = ""


class KeyRangeBody(_Body, frozen=True):
    """A key range: one key, a prefix, or ``key`` up to but excluding ``end``.  An empty ``end`` is unbounded."""

    key: str | None = None
    key_b64: str | None = None
    end: str | None = None
    end_b64: str | None = None
    prefix: str | None = None
    prefix_b64: str | None = None

    def key_range(self, path: str) -> tuple[bytes, bytes | None]:
        """Return the first key and the exclusive end of the range, which is None if it is unbounded.

        :param path: the location of this object in the request body.
        :raises Problem: if fields are missing or conflict.
        """
        if self.key is None and self.key_b64 is None:
            return range_of_prefix(either("prefix", self.prefix, self.prefix_b64, path))
        if self.prefix is not None or self.prefix_b64 is not None:
            raise bad_field(f"{path}prefix", "expected either key or prefix")
        key = either("key", self.key, self.key_b64, path)
        if self.end is None and self.end_b64 is None:
            return range_of(key)
        return key, either("end", self.end, self.end_b64, path) or None


class PermissionBody(KeyRangeBody, frozen=True, kw_only=True):
    """A role's permission on a key range."""

    right: Allowed

    def permission(self, path: str) -> Permission:
        """Convert the permission to its stored form.  Raises the same errors as :meth:`key_range`."""
        return Permission(self.right, *self.key_range(path))


class RoleBody(_Body, frozen=True):
    """The body of ``POST /v1/roles``."""

    name: str
    allow: tuple[PermissionBody, ...] = ()


class RoleChangeBody(_Body, frozen=True):
    """The body of ``PUT /v1/roles/NAME``."""

    allow: tuple[PermissionBody, ...] = ()
    forbid: tuple[KeyRangeBody, ...] = ()
    allow_actions: tuple[str, ...] = ()
    forbid_actions: tuple[str, ...] = ()
    allow_announce: tuple[MemberId | str, ...] = ()
    forbid_announce: tuple[MemberId | str, ...] = ()

    def command(self, role: str, node: AdminNode) -> ChangeRole:
        """Convert the body to a command for ``role``.

        :raises Problem: if a key range, the name of an action or a member is invalid.
        """
        forbid = tuple(each.key_range(f"forbid[{index}].") for index, each in enumerate(self.forbid))
        for field in ("allow_actions", "forbid_actions"):
            for name in getattr(self, field):
                if not ACTION_NAME.match(name):
                    raise bad_field(field, f"expected names of {ACTION_NAME_WANTED}, got {name[:80]!r}")
        if self.allow_announce or self.forbid_announce:
            allowed = tuple(_member(node, each, "allow_announce") for each in self.allow_announce)
            forbidden = tuple(_member(node, each, "forbid_announce") for each in self.forbid_announce)
            actions = self.allow_actions, self.forbid_actions
            return ChangeRoleAnnouncing(role, _allowed(self.allow), forbid, *actions, allowed, forbidden)
        if self.allow_actions or self.forbid_actions:
            return ChangeRoleActions(role, _allowed(self.allow), forbid, self.allow_actions, self.forbid_actions)
        return ChangeRole(role, _allowed(self.allow), forbid)


class UserRequests:
    """The handlers that manage users, tokens and roles.

    :param admin: submits the changes; None if this node stores no users.
    """

    def __init__(self, node: AdminNode, admin: UserAdmin | None) -> None:
        self._node = node
        self._optional_admin = admin

    @property
    def _admin(self) -> UserAdmin:
        """The object that manages this node's users and roles.

        :raises Problem: if the node stores no users.
        """
        if self._optional_admin is None:
            raise Problem("not-found", "this node stores no users or roles; use another node")
        return self._optional_admin

    async def _wait_until_current(self, request: Request) -> UserAdmin:
        query = read_query(request.uri, "consistency", "timeout_ms")
        admin = self._admin
        is_local_read, timeout_s = is_local(query), parsing.timeout_s(query)
        if not (is_local_read and self._node.serves_local_reads):
            await self._node.read_barrier(timeout_s)
            recheck(request)
        return admin

    async def _submit(self, request: Request, command: Command) -> None:
        """Submit a change to users or roles, and raise :class:`Problem` if it is rejected."""
        timeout_s = parsing.timeout_s(read_query(request.uri, "timeout_ms"))
        try:
            await self._admin.execute(command, timeout_s)
        except NotChanged as error:
            raise _problem(error) from error

    # --- users ---

    @route("GET", "/v1/users", ADMIN)
    async def list_users(self, request: Request) -> bytes:
        """List all users, sorted by name."""
        found = sorted((await self._wait_until_current(request)).users.users.items())
        return respond(request, {"users": [_user(name, user) for name, user in found]})

    @route("GET", "/v1/users/<anything:name>", ADMIN)
    async def look_up_user(self, request: Request, name: str) -> bytes:
        """Return one user."""
        await self._wait_until_current(request)
        return self._respond_user(request, name)

    def _respond_user(self, request: Request, name: str, **details: int) -> bytes:
        user = self._admin.users.users.get(name)
        if user is None:
            raise Problem("not-found", f"user {name} not found", {"user": name})
        return respond(request, _user(name, user) | details)

    def _removal(self, name: str) -> dict[str, int]:
        removed_us = self._admin.users.withdrawals.removals.get(name)
        return {} if removed_us is None else {"removed_us": removed_us}

    @route("POST", "/v1/users", ADMIN)
    async def add_user(self, request: Request) -> bytes:
        """Add a user."""
        body = read_body(body_of(request), UserBody)
        try:
            check_user(body.name)
        except ValueError as error:
            raise bad_field("name", str(error)) from error
        password = await self._admin.hash(body.password)
        await self._submit(request, AddUser(body.name, password, body.roles))
        return self._respond_user(request, body.name, **self._removal(body.name))

    @route("PUT", "/v1/users/<anything:name>", OWN_PASSWORD)
    async def change_user(self, request: Request, name: str) -> bytes:
        """Grant or revoke a user's roles, or set the password.

        Users who authenticate with their current password may change it.  Everything else requires the admin
        permission.
        """
        body = read_body(body_of(request), UserChangeBody)
        if body.grant or body.revoke or not presents_password(request, name) or self._admin.users.are_outdated:
            self._admin.users.check(auth_of(request), Action.ADMIN)
        password = None if body.password is None else await self._admin.hash(body.password)
        await self._submit(request, ChangeUser(name, body.grant, body.revoke, password))
        return self._respond_user(request, name)

    @route("DELETE", "/v1/users/<anything:name>", ADMIN)
    async def remove_user(self, request: Request, name: str) -> bytes:
        """Remove a user."""
        await self._submit(request, RemoveUser(name))
        return respond(request, {"name": name, **self._removal(name)})

    @route("POST", "/v1/tokens", ADMIN)
    async def add_token(self, request: Request) -> bytes:
        """Create a token.  Its secret is returned only in this response."""
        body = read_body(body_of(request), TokenBody)
        timeout_s = parsing.timeout_s(read_query(request.uri, "timeout_ms"))
        try:
            secret, token = await self._admin.add_token(body.user, body.note, timeout_s)
        except NotChanged as error:
            raise _problem(error) from error
        return respond(request, {"user": body.user, "token": secret, **_token(token)})

    @route("DELETE", "/v1/tokens/<token_id>", ADMIN)
    async def remove_token(self, request: Request, token_id: str) -> bytes:
        """Revoke a token."""
        await self._submit(request, RemoveToken(token_id))
        return respond(request, {"id": token_id})

    # --- roles ---

    @route("GET", "/v1/roles", ADMIN)
    async def list_roles(self, request: Request) -> bytes:
        """List the built-in roles, followed by the custom ones."""
        users = (await self._wait_until_current(request)).users
        return respond(request, {"roles": [_role(name, users) for name in (*BUILT_IN, *sorted(users.roles))]})

    @route("GET", "/v1/roles/<anything:name>", ADMIN)
    async def look_up_role(self, request: Request, name: str) -> bytes:
        """Return one role with its permissions."""
        await self._wait_until_current(request)
        return self._respond_role(request, name)

    def _respond_role(self, request: Request, name: str) -> bytes:
        users = self._admin.users
        if name not in BUILT_IN and name not in users.roles:
            raise Problem("not-found", f"role {name} not found", {"role": name})
        return respond(request, _role(name, users))

    @route("POST", "/v1/roles", ADMIN)
    async def add_role(self, request: Request) -> bytes:
        """Add a role."""
        body = read_body(body_of(request), RoleBody)
        try:
            check_name(body.name)
        except ValueError as error:
            raise bad_field("name", str(error)) from error
        await self._submit(request, AddRole(body.name, _allowed(body.allow)))
        return self._respond_role(request, body.name)

    @route("PUT", "/v1/roles/<anything:name>", ADMIN)
    async def change_role(self, request: Request, name: str) -> bytes:
        """Grant or revoke a role's permissions."""
        await self._submit(request, read_body(body_of(request), RoleChangeBody).command(name, self._node))
        return self._respond_role(request, name)

    @route("DELETE", "/v1/roles/<anything:name>", ADMIN)
    async def remove_role(self, request: Request, name: str) -> bytes:
        """Remove a role, and revoke it from all users."""
        await self._submit(request, RemoveRole(name))
        return respond(request, {"name": name})


def _allowed(bodies: tuple[PermissionBody, ...]) -> tuple[Permission, ...]:
    return tuple(each.permission(f"allow[{index}].") for index, each in enumerate(bodies))


def _member(node: AdminNode, given: int | str, field: str) -> int:
    if given == _ALL:
        return ALL_MEMBERS
    member = member_id(node, given, field)
    if not 1 <= member <= NODE_ID_MAX:
        raise bad_field(field, f"expected a member's name, an id from 1 to {NODE_ID_MAX} or {_ALL}, got {member}")
    return member


def _problem(error: NotChanged) -> Problem:
    if error.failure in _MISSING:
        return Problem("not-found", str(error))
    return Problem("bad-request" if error.failure is UserFailure.MALFORMED else "aborted", str(error))


# --- JSON objects ---


def _user(name: str, user: User) -> dict[str, Any]:
    return {
        "name": name,
        "roles": user.roles,
        "has_password": bool(user.password),
        "tokens": [_token(token) for token in user.tokens],
    }


def _token(token: Token) -> dict[str, str]:
    return {"id": token.id, "note": token.note}


def _role(name: str, users: Users) -> dict[str, Any]:
    permissions = users.roles.get(name, ())
    allows: list[Mapping[str, str]] = [
        {"right": each.allowed.value, **_key_range_json(KeyRange(each.key, each.end))} for each in permissions
    ]
    actions = {"actions": users.actions[name]} if name in users.actions else {}
    members = [_ALL if each == ALL_MEMBERS else each for each in users.announceable.get(name, ())]
    announce = {"announce": members} if members else {}
    return {"name": name, "built_in": name in BUILT_IN, "allows": allows, **actions, **announce}


def _key_range_json(key_range: KeyRange) -> dict[str, str]:
    if key_range == EVERYTHING:
        return {"prefix": ""}
    if key_range.is_single:
        return bytes_field("key", key_range.key)
    if key_range.is_prefix:
        return bytes_field("prefix", key_range.key)
    return bytes_field("key", key_range.key) | bytes_field("end", key_range.end or b"")
