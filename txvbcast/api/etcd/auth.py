"""etcd's Auth service, backed by the cluster's users and roles. etcd's ``root`` role is called ``admin`` here."""

import base64
from collections.abc import Mapping, Sequence
from typing import Final

from txvbcast.api.etcd import rpcs
from txvbcast.api.etcd.backend import TIMED_OUT, TOO_MANY, Backend
from txvbcast.api.etcd.convert import end_of
from txvbcast.api.etcd.method import EtcdMethod
from txvbcast.api.etcd.proto.messages import (
    AuthDisableRequest,
    AuthDisableResponse,
    AuthEnableRequest,
    AuthEnableResponse,
    AuthenticateRequest,
    AuthenticateResponse,
    AuthRoleAddRequest,
    AuthRoleAddResponse,
    AuthRoleDeleteRequest,
    AuthRoleDeleteResponse,
    AuthRoleGetRequest,
    AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest,
    AuthRoleGrantPermissionResponse,
    AuthRoleListRequest,
    AuthRoleListResponse,
    AuthRoleRevokePermissionRequest,
    AuthRoleRevokePermissionResponse,
    AuthStatusRequest,
    AuthStatusResponse,
    AuthUserAddRequest,
    AuthUserAddResponse,
    AuthUserChangePasswordRequest,
    AuthUserChangePasswordResponse,
    AuthUserDeleteRequest,
    AuthUserDeleteResponse,
    AuthUserGetRequest,
    AuthUserGetResponse,
    AuthUserGrantRoleRequest,
    AuthUserGrantRoleResponse,
    AuthUserListRequest,
    AuthUserListResponse,
    AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse,
    Permission,
    ResponseHeader,
)
from txvbcast.api.grpc.calls import CallError, CallStatus, Code, invalid
from txvbcast.api.listeners.authentication import Paused
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.errors import Overloaded, SubmissionError
from txvbcast.kv.service import REQUEST_S
from txvbcast.node.user_admin import NotChanged, UserAdmin
from txvbcast.security.access import Trust, Unauthenticated
from txvbcast.security.identity import check_user
from txvbcast.security.passwords import from_bcrypt
from txvbcast.security.permissions import ADMIN, BUILT_IN, ROOT
from txvbcast.wire import users as commands
from txvbcast.wire.users import KEY_BYTES_MAX, NAME_CHARS_MAX, Allowed, Command, UserFailure


def _precondition(message: str) -> CallStatus:
    return CallStatus(Code.FAILED_PRECONDITION, f"etcdserver: {message}")


NOT_ENABLED: Final = _precondition("authentication is not enabled")
SET_BY_CONFIG: Final = _precondition(
    "'security:' in the configuration of the nodes decides whether authentication is enabled"
)
NO_USERS: Final = CallStatus(Code.UNIMPLEMENTED, "etcdserver: this node has no users and roles")
NO_SUCH_USER: Final = _precondition("user name not found")
NO_SUCH_ROLE: Final = _precondition("role name not found")
NO_USER_NAME: Final = invalid("user name is empty")
NO_ROLE_NAME: Final = invalid("role name is empty")
NOT_GRANTED: Final = _precondition("role is not granted to the user")
AUTH_FAILED: Final = invalid("authentication failed, invalid user ID or password")
INVALID: Final = invalid("invalid auth management")

#: The callers to whom authentication appears to be disabled.
_WITHOUT_LOGIN: Final = (Trust.OPEN, Trust.ADMITTED)

_FAILURES: Final[Mapping[UserFailure, CallStatus]] = {
    UserFailure.USER_EXISTS: _precondition("user name already exists"),
    UserFailure.NO_SUCH_USER: NO_SUCH_USER,
    UserFailure.ROLE_EXISTS: _precondition("role name already exists"),
    UserFailure.NO_SUCH_ROLE: NO_SUCH_ROLE,
    UserFailure.NOT_GRANTED: NOT_GRANTED,
    UserFailure.NOT_ALLOWED: _precondition("permission is not granted to the role"),
    UserFailure.LAST_ADMIN: INVALID,
    UserFailure.BUILT_IN: INVALID,
}
_ALLOWED: Final[Mapping[Permission.Type.ValueType, Allowed]] = {
    Permission.READ: Allowed.READ,
    Permission.WRITE: Allowed.WRITE_ONLY,
    Permission.READWRITE: Allowed.WRITE,
}
_TYPES: Final = {allowed: number for number, allowed in _ALLOWED.items()}
#: The access to all keys that RoleGet reports for the built-in roles ``read`` and ``write``. The other built-in roles
#: list no permissions, like etcd's ``root``.
_BUILT_IN: Final = {"read": Permission.READ, "write": Permission.READWRITE}


def role_of(name: str) -> str:
    """Translate an etcd role name to the txvbcast role name."""
    return ADMIN if name == ROOT else name


def _name_of(role: str) -> str:
    """Translate a txvbcast role name to the etcd role name."""
    return ROOT if role == ADMIN else role


def _existing(name: str, missing: CallStatus) -> str:
    """Return the name of a user or role for a command, or raise ``missing`` if nothing can have that name."""
    if not 0 < len(name) <= NAME_CHARS_MAX:
        raise missing.error()
    return name


def _existing_user(name: str) -> str:
    return _existing(name, NO_SUCH_USER)


def _existing_role(name: str) -> str:
    return _existing(role_of(name), NO_SUCH_ROLE)


class AuthService:
    """etcd's Auth service on one node."""

    def __init__(self, node: Backend) -> None:
        self._node = node

    def methods(self) -> Sequence[EtcdMethod]:
        """Return the service's gRPC methods."""
        return (
            rpcs.AUTH_ENABLE.bind(self.enable),
            rpcs.AUTH_DISABLE.bind(self.disable),
            rpcs.AUTH_STATUS.bind(self.status),
            rpcs.AUTHENTICATE.bind(self.log_in),
            rpcs.USER_ADD.bind(self.add_user),
            rpcs.USER_GET.bind(self.look_up_user),
            rpcs.USER_LIST.bind(self.list_users),
            rpcs.USER_DELETE.bind(self.remove_user),
            rpcs.USER_CHANGE_PASSWORD.bind(self.set_password),
            rpcs.USER_GRANT_ROLE.bind(self.grant),
            rpcs.USER_REVOKE_ROLE.bind(self.revoke),
            rpcs.ROLE_ADD.bind(self.add_role),
            rpcs.ROLE_GET.bind(self.look_up_role),
            rpcs.ROLE_LIST.bind(self.list_roles),
            rpcs.ROLE_DELETE.bind(self.remove_role),
            rpcs.ROLE_GRANT_PERMISSION.bind(self.grant_permission),
            rpcs.ROLE_REVOKE_PERMISSION.bind(self.revoke_permission),
        )

    @property
    def _admin(self) -> UserAdmin:
        """The object that manages this node's users and roles.

        :raises CallError: if the node has no user management.
        """
        if self._node.users is None:
            raise NO_USERS.error()
        return self._node.users

    async def _submit(self, command: Command) -> ResponseHeader:
        """Commit a change to users or roles, and return the response header.

        :raises CallError: if the change is rejected or times out.
        """
        try:
            await self._admin.execute(command, REQUEST_S)
        except NotChanged as refusal:
            failure = None if refusal.failure is None else _FAILURES.get(refusal.failure)
            raise (failure or _precondition(str(refusal))).error() from refusal
        except SubmissionError as error:
            raise TIMED_OUT.error() from error
        return self._node.header()

    async def _hash(self, request: AuthUserAddRequest | AuthUserChangePasswordRequest) -> bytes:
        """Return the hash to store for a request's ``password`` or, if that is empty, its ``hashedPassword``."""
        if request.hashedPassword and not request.password:
            return _supplied_hash(request.hashedPassword)
        try:
            if request.password and self._node.settings.has_policy:
                return await self._admin.users.passwords.hash(request.password, as_etcd=True)
            return await self._admin.hash(request.password)
        except Overloaded as error:
            raise TOO_MANY.error() from error

    async def _catch_up(self) -> bool:
        """Wait for the changes that were made through other nodes, and return True.

        Without a master, this returns False at once, so that clients can still log in for serializable reads.
        """
        if not self._node.driver.view.master:
            return False
        await self._node.read_barrier()
        return True

    # --- authentication ---------------------------------------------------------------------------

    def enable(self, request: AuthEnableRequest, caller: CallInfo) -> AuthEnableResponse:
        """Handle AuthEnable: succeed if this connection already requires authentication, and fail otherwise."""
        if caller.auth.trust is Trust.OPEN:
            raise SET_BY_CONFIG.error()
        return AuthEnableResponse(header=self._node.header())

    def disable(self, request: AuthDisableRequest, caller: CallInfo) -> AuthDisableResponse:
        """Handle AuthDisable: succeed if this connection requires no authentication anyway, and fail otherwise."""
        if caller.auth.trust is not Trust.OPEN:
            raise SET_BY_CONFIG.error()
        return AuthDisableResponse(header=self._node.header())

    async def status(self, request: AuthStatusRequest, caller: CallInfo) -> AuthStatusResponse:
        """Report whether this connection requires authentication, and the revision of the users and roles."""
        await self._catch_up()
        revision = 0 if self._node.users is None else self._node.users.users.revision
        is_enabled = caller.auth.trust not in _WITHOUT_LOGIN
        return AuthStatusResponse(header=self._node.header(), enabled=is_enabled, authRevision=max(1, revision))

    async def log_in(self, request: AuthenticateRequest, caller: CallInfo) -> AuthenticateResponse:
        """Handle Authenticate: exchange a user name and password for a session token."""
        if caller.auth.trust in _WITHOUT_LOGIN:
            raise NOT_ENABLED.error()
        is_current = await self._catch_up()
        users, by_password = self._admin.users, self._node.by_password
        try:
            if by_password is None:
                auth = await users.by_password(request.name, request.password)
            else:
                auth = await by_password(request.name, request.password, caller.peer.rpartition(":")[0])
        except Paused as error:  # clients give up on a wrong password, but retry after UNAVAILABLE
            raise CallError(Code.UNAVAILABLE, f"etcdserver: {error}") from error
        except Unauthenticated as error:
            raise (AUTH_FAILED if is_current else TIMED_OUT).error() from error
        except Overloaded as error:
            raise TOO_MANY.error() from error
        token = await self._admin.begin_session(auth)
        if token is None:
            raise AUTH_FAILED.error()
        return AuthenticateResponse(header=self._node.header(), token=token)

    # --- users ------------------------------------------------------------------------------------

    async def add_user(self, request: AuthUserAddRequest, caller: CallInfo) -> AuthUserAddResponse:
        """Add a user, with or without a password."""
        if not request.name:
            raise NO_USER_NAME.error()
        try:
            check_user(request.name)
        except ValueError as error:
            raise invalid(str(error)).error() from error
        password = b"" if request.options.no_password else await self._hash(request)
        return AuthUserAddResponse(header=await self._submit(commands.AddUser(request.name, password)))

    async def look_up_user(self, request: AuthUserGetRequest, caller: CallInfo) -> AuthUserGetResponse:
        """Return a user's roles."""
        await self._node.read_barrier()
        user = self._admin.users.users.get(request.name)
        if user is None:
            raise NO_SUCH_USER.error()
        return AuthUserGetResponse(header=self._node.header(), roles=sorted(map(_name_of, user.roles)))

    async def list_users(self, request: AuthUserListRequest, caller: CallInfo) -> AuthUserListResponse:
        """Return the names of all users."""
        await self._node.read_barrier()
        return AuthUserListResponse(header=self._node.header(), users=sorted(self._admin.users.users))

    async def remove_user(self, request: AuthUserDeleteRequest, caller: CallInfo) -> AuthUserDeleteResponse:
        """Remove a user."""
        return AuthUserDeleteResponse(header=await self._submit(commands.RemoveUser(_existing_user(request.name))))

    async def set_password(
        self, request: AuthUserChangePasswordRequest, caller: CallInfo
    ) -> AuthUserChangePasswordResponse:
        """Change a user's password."""
        command = commands.ChangeUser(_existing_user(request.name), password=await self._hash(request))
        return AuthUserChangePasswordResponse(header=await self._submit(command))

    async def grant(self, request: AuthUserGrantRoleRequest, caller: CallInfo) -> AuthUserGrantRoleResponse:
        """Grant a role to a user."""
        command = commands.ChangeUser(_existing_user(request.user), grant=(_existing_role(request.role),))
        return AuthUserGrantRoleResponse(header=await self._submit(command))

    async def revoke(self, request: AuthUserRevokeRoleRequest, caller: CallInfo) -> AuthUserRevokeRoleResponse:
        """Revoke a role from a user."""
        command = commands.ChangeUser(
            _existing_user(request.name), revoke=(_existing(role_of(request.role), NOT_GRANTED),)
        )
        return AuthUserRevokeRoleResponse(header=await self._submit(command))

    # --- roles ------------------------------------------------------------------------------------

    async def add_role(self, request: AuthRoleAddRequest, caller: CallInfo) -> AuthRoleAddResponse:
        """Add a role that has no permissions yet. Adding ``root`` does nothing: etcd's users do it, but it exists."""
        if request.name == ROOT:
            return AuthRoleAddResponse(header=self._node.header())
        if not request.name:
            raise NO_ROLE_NAME.error()
        if len(request.name) > NAME_CHARS_MAX:
            raise invalid(f"role name must be at most {NAME_CHARS_MAX} characters, got {len(request.name)}").error()
        return AuthRoleAddResponse(header=await self._submit(commands.AddRole(request.name)))

    async def look_up_role(self, request: AuthRoleGetRequest, caller: CallInfo) -> AuthRoleGetResponse:
        """Return a role's permissions."""
        await self._node.read_barrier()
        name, roles = role_of(request.role), self._admin.users.roles
        if name in BUILT_IN:
            found = [Permission(permType=_BUILT_IN[name], range_end=b"\0")] if name in _BUILT_IN else []
        elif name in roles:
            found = sorted(map(_permission, roles[name]), key=lambda each: each.key)
        else:
            raise NO_SUCH_ROLE.error()
        return AuthRoleGetResponse(header=self._node.header(), perm=found)

    async def list_roles(self, request: AuthRoleListRequest, caller: CallInfo) -> AuthRoleListResponse:
        """Return the names of all roles, including the built-in ones."""
        await self._node.read_barrier()
        names = sorted(map(_name_of, (*BUILT_IN, *self._admin.users.roles)))
        return AuthRoleListResponse(header=self._node.header(), roles=names)

    async def remove_role(self, request: AuthRoleDeleteRequest, caller: CallInfo) -> AuthRoleDeleteResponse:
        """Remove a role, and revoke it from its users."""
        return AuthRoleDeleteResponse(header=await self._submit(commands.RemoveRole(_existing_role(request.role))))

    async def grant_permission(
        self, request: AuthRoleGrantPermissionRequest, caller: CallInfo
    ) -> AuthRoleGrantPermissionResponse:
        """Grant a role a permission on a key range."""
        if not request.HasField("perm") or request.perm.permType not in _ALLOWED:
            raise invalid("permission not given").error()
        key, end = request.perm.key, end_of(request.perm)
        if end is not None and end <= (key or b"\0"):  # the range contains no key
            raise INVALID.error()
        if max(len(key), len(end or b"")) > KEY_BYTES_MAX:
            raise invalid(f"the keys of a permission must be shorter than {KEY_BYTES_MAX} bytes").error()
        permission = commands.Permission(_ALLOWED[request.perm.permType], key, end)
        command = commands.ChangeRole(_existing_role(request.name), allow=(permission,))
        return AuthRoleGrantPermissionResponse(header=await self._submit(command))

    async def revoke_permission(
        self, request: AuthRoleRevokePermissionRequest, caller: CallInfo
    ) -> AuthRoleRevokePermissionResponse:
        """Revoke a role's permission on a key range."""
        command = commands.ChangeRole(_existing_role(request.role), forbid=((request.key, end_of(request)),))
        return AuthRoleRevokePermissionResponse(header=await self._submit(command))


def _supplied_hash(text: str) -> bytes:
    """Decode a ``hashedPassword`` field, which holds a bcrypt hash in base64."""
    try:
        hashed = base64.b64decode(text, validate=True)
    except ValueError:
        raise invalid("hashedPassword is not base64; it must be a base64-encoded bcrypt hash").error() from None
    try:
        return from_bcrypt(hashed)
    except ValueError as error:
        raise invalid(f"invalid hashedPassword: {error}").error() from None


def _permission(stored: commands.Permission) -> Permission:
    """Convert a stored permission to etcd's ``Permission`` message."""
    single = stored.key + b"\0"
    end = b"" if stored.end == single else b"\0" if stored.end is None else stored.end
    return Permission(permType=_TYPES[stored.allowed], key=stored.key, range_end=end)
