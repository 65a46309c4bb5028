"""The built-in resource manager for users, roles and invitations. Every node has it, regardless of configuration."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain
from typing import Any, Final, get_args

import attrs
import msgspec
from zope.interface import implementer

from txvbcast.interfaces import (
    IIncrementalResourceManager,
    ILevelManager,
    IRevisionedResourceManager,
    IScannableRows,
    Tx,
)
from txvbcast.security.invitations import Changes, Invitation
from txvbcast.security.permissions import ADMIN, BUILT_IN, ROOT
from txvbcast.security.users import FIRST_USERS, Token, User, Users
from txvbcast.security.withdrawals import REVOKED_MAX
from txvbcast.wire.account_rows import ETCD_ACCESS, ETCD_AUTH, AccountRow, etcd_had_auth, kept_etcd_access
from txvbcast.wire.levels import AUTH_REVISION_LEVEL, USERS_LEVEL
from txvbcast.wire.users import (
    ALL_MEMBERS,
    USERS_MANAGER,
    AddRole,
    AddSessionKey,
    AddToken,
    AddUser,
    Allowed,
    ChangeRole,
    ChangeRoleActions,
    ChangeRoleAnnouncing,
    ChangeUser,
    Command,
    EndSession,
    InvitationCommand,
    KeepEtcdAccess,
    Permission,
    RemoveRole,
    RemoveToken,
    RemoveUser,
    RevokeKey,
    UserFailure,
    UserOutcome,
    WithdrawUser,
    decode_command,
    encode_outcome,
)

USERS_MAX: Final = 10_000
ROLES_MAX: Final = 10_000
#: Maximum number of tokens per user.
TOKENS_MAX: Final = 100
#: Maximum number of permissions per role.
PERMISSIONS_MAX: Final = 1000

_USER: Final = "user "
_ROLE: Final = "role "
_INVITATION: Final = "invitation "
_REVISION: Final = "revision"
_REVOKED: Final = "revoked "
_REMOVED: Final = "removed "
_SESSION_KEYS: Final = "session keys "
_LOGOUTS: Final = "logouts "
_ACTIONS: Final = "actions "
_ANNOUNCE: Final = "announce "


class _Rejected(Exception):
    """A command was rejected."""

    def __init__(self, failure: UserFailure, name: str = "") -> None:
        super().__init__(failure.value)
        self.outcome = UserOutcome(failure, name)


@implementer(IIncrementalResourceManager, ILevelManager, IRevisionedResourceManager, IScannableRows)
class UsersManager:
    """The resource manager that applies user, role and invitation commands to ``users``."""

    name = USERS_MANAGER
    row_type = AccountRow
    required_mode = "broadcast"

    def __init__(self, users: Users) -> None:
        self.applied_seq = 0
        self._users = users
        self._changed: dict[str, AccountRow | None] = {}
        self._has_begun = False
        self._handlers: Mapping[type, Callable[[Any], None]] = {
            AddUser: self._add_user,
            ChangeUser: self._change_user,
            RemoveUser: self._remove_user,
            WithdrawUser: self._withdraw_user,
            AddToken: self._add_token,
            RemoveToken: self._remove_token,
            AddRole: self._add_role,
            ChangeRole: self._change_role,
            ChangeRoleActions: self._change_role_actions,
            ChangeRoleAnnouncing: self._change_role_announcing,
            RemoveRole: self._remove_role,
            RevokeKey: self._revoke_key,
            AddSessionKey: self._add_session_key,
            EndSession: self._end_session,
            KeepEtcdAccess: self._keep_etcd_access,
            **dict.fromkeys(get_args(InvitationCommand), self._change_invitation),
        }

    # --- IResourceManager, ILevelManager, IRevisionedResourceManager ---

    def on_level(self, level: int, seq: int) -> None:
        """Create the initial users and start accepting commands, once the feature level supports user management."""
        if level >= USERS_LEVEL and not self._has_begun:
            self._has_begun = True
            for name, user in FIRST_USERS.items():
                self._put_user(name, user)
        if level >= AUTH_REVISION_LEVEL and not self._users.revision:
            self._advance_revision()

    def jump_revision(self, min_revision: int, seq: int) -> None:
        """End all invitations and sessions after a recovery, because the lost entries may have ended them."""
        self._changed.update(_invitation_rows(self._users.invitations.revoke_all()))
        session_keys = self._users.withdrawals.session_keys
        self._changed.update({f"{_SESSION_KEYS}{node_id}": None for node_id in session_keys})
        session_keys.clear()

    def prepare(self, tx: Tx) -> bool:
        """Vote yes; the command is validated when it is applied."""
        return True

    def abort(self, tx: Tx) -> None:
        """Do nothing, because :meth:`prepare` reserves nothing."""

    def commit(self, tx: Tx) -> bytes:
        """Apply ``tx`` and return an encoded :class:`~txvbcast.wire.users.UserOutcome`."""
        command: Command | None = decode_command(tx.payload) if self._has_begun else None
        try:
            if command is None:
                raise _Rejected(UserFailure.MALFORMED)
            self._handlers[type(command)](command)
        except _Rejected as rejection:
            return encode_outcome(rejection.outcome)
        if self._users.revision and not isinstance(command, AddSessionKey | EndSession):
            self._advance_revision()
        self._users.recheck_held()
        return encode_outcome(UserOutcome())

    def _advance_revision(self) -> None:
        self._users.revision += 1
        self._changed[_REVISION] = _revision_row(self._users.revision)

    def snapshot(self) -> bytes:
        """Raise NotImplementedError: nodes call :meth:`changed_rows` instead."""
        raise NotImplementedError(f"{self.name} does not support snapshot(); use changed_rows()")

    def restore(self, state: bytes, seq: int) -> None:
        """Raise NotImplementedError: nodes call :meth:`restore_rows` instead."""
        raise NotImplementedError(f"{self.name} does not support restore(); use restore_rows()")

    # --- IIncrementalResourceManager ---

    def changed_rows(self) -> dict[str, AccountRow | None]:
        """Return the rows that have changed since the last call."""
        changed, self._changed = self._changed, {}
        return changed

    def all_rows(self) -> Iterator[tuple[str, AccountRow]]:
        """Return all users, roles and invitations as snapshot rows.

        The result is empty while the cluster's feature level does not support users; :meth:`restore_rows` relies on
        that.
        """
        if not self._has_begun:
            return iter(())
        users = ((_USER + name, _row(user)) for name, user in self._users.users.copy().items())
        roles = ((_ROLE + name, _role_row(permissions)) for name, permissions in self._users.roles.copy().items())
        revision = [(_REVISION, _revision_row(self._users.revision))] if self._users.revision else []
        actions = ((_ACTIONS + name, AccountRow(names)) for name, names in self._users.actions.copy().items())
        invitations = [
            (f"{_INVITATION}{k}", _encoded(each.stored())) for k, each in self._users.invitations.by_node.items()
        ]
        announce = ((_ANNOUNCE + name, _members_row(ids)) for name, ids in self._users.announceable.copy().items())
        had_auth = self._users.etcd_had_auth
        origin = [] if had_auth is None else [(ETCD_AUTH, _encoded(had_auth))]
        origin += [(ETCD_ACCESS, _encoded(True))] if self._users.kept_etcd_access else []
        return chain(users, roles, revision, actions, announce, invitations, origin, self._withdrawal_rows())

    def _withdrawal_rows(self) -> list[tuple[str, AccountRow]]:
        table = self._users.withdrawals
        return [
            *((_REVOKED + key_id.hex(), AccountRow((note,))) for key_id, note in table.revoked.items()),
            *((_REMOVED + name, _encoded(at_us)) for name, at_us in table.removals.items()),
            *((f"{_SESSION_KEYS}{node_id}", _encoded(keys)) for node_id, keys in table.session_keys.items()),
            *((_LOGOUTS + name, _encoded(ended)) for name, ended in table.logouts.items()),
        ]

    def _restore_withdrawals(self, rows: dict[str, AccountRow]) -> None:
        def with_prefix(prefix: str) -> Iterator[tuple[str, AccountRow]]:
            return ((key.removeprefix(prefix), row) for key, row in rows.items() if key.startswith(prefix))

        table, decode = self._users.withdrawals, msgspec.msgpack.decode
        table.revoked = {bytes.fromhex(key_id): row.roles[0] for key_id, row in with_prefix(_REVOKED)}
        table.removals = {name: decode(row.password, type=int) for name, row in with_prefix(_REMOVED)}
        table.session_keys = {
            int(node): decode(row.password, type=tuple[AddSessionKey, ...]) for node, row in with_prefix(_SESSION_KEYS)
        }
        table.logouts = {name: decode(row.password, type=dict[bytes, int]) for name, row in with_prefix(_LOGOUTS)}

    def restore_rows(self, rows: dict[str, AccountRow], seq: int) -> None:
        """Replace all data with ``rows``, or with the initial users if there are no rows."""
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
        users.revision = int(rows[_REVISION].roles[0]) if _REVISION in rows else 0
        users.actions = {key.removeprefix(_ACTIONS): row.roles for key, row in rows.items() if key.startswith(_ACTIONS)}
        users.announceable = {
            key.removeprefix(_ANNOUNCE): tuple(map(int, row.roles))
            for key, row in rows.items()
            if key.startswith(_ANNOUNCE)
        }
        invitations = [_invitation(row) for key, row in rows.items() if key.startswith(_INVITATION)]
        users.invitations.by_node = {each.node_id: each for each in invitations}
        self._restore_withdrawals(rows)
        users.etcd_had_auth, users.kept_etcd_access = etcd_had_auth(rows), kept_etcd_access(rows)
        users.recheck_held()
        self._changed, self._has_begun, self.applied_seq = {}, bool(rows), seq

    # --- users ---

    def _put_user(self, name: str, user: User | None) -> None:
        is_same_password = user is not None and user.password == self._users.users.get(name, User()).password
        if not is_same_password and name in self._users.withdrawals.logouts:  # all sessions have ended
            del self._users.withdrawals.logouts[name]
            self._changed[_LOGOUTS + name] = None
        self._users.put(name, user)
        self._changed[_USER + name] = None if user is None else _row(user)

    def _user(self, name: str) -> User:
        """Return the named user, or reject the command if there is none."""
        user = self._users.users.get(name)
        if user is None:
            raise _Rejected(UserFailure.NO_SUCH_USER, name)
        return user

    def _add_user(self, command: AddUser) -> None:
        if command.name in self._users.users:
            raise _Rejected(UserFailure.USER_EXISTS, command.name)
        _check_limit(len(self._users.users), USERS_MAX, "users")
        self._check_roles(command.roles)
        self._put_user(command.name, User(_in_order(command.roles), command.password))

    def _change_user(self, command: ChangeUser) -> None:
        user = self._user(command.name)
        self._check_roles(command.grant)
        had = {*user.roles, *command.grant}
        for role in command.revoke:
            if role not in had:
                raise _Rejected(UserFailure.NOT_GRANTED, role)
        roles = _in_order(had.difference(command.revoke))
        self._check_admin(command.name, roles)
        password = user.password if command.password is None else command.password
        self._put_user(command.name, attrs.evolve(user, roles=roles, password=password))

    def _remove_user(self, command: RemoveUser) -> None:
        self._user(command.name)
        self._check_admin(command.name, ())
        self._put_user(command.name, None)

    def _withdraw_user(self, command: WithdrawUser) -> None:
        self._remove_user(command)
        table = self._users.withdrawals
        if forgotten := table.add_removal(command.name, command.now_us, self._users.users):
            self._changed[_REMOVED + forgotten] = None
        self._changed[_REMOVED + command.name] = _encoded(table.removals[command.name])

    def _check_roles(self, names: Iterable[str]) -> None:
        """Reject the command if one of these roles does not exist."""
        for name in names:
            if name not in BUILT_IN and name not in self._users.roles:
                raise _Rejected(UserFailure.NO_SUCH_ROLE, name)

    def _check_admin(self, name: str, roles: Iterable[str]) -> None:
        """Reject the command if setting the roles of user ``name`` to ``roles`` would leave no administrator."""
        if ADMIN in roles:
            return
        if not any(ADMIN in user.roles for other, user in self._users.users.items() if other != name):
            raise _Rejected(UserFailure.LAST_ADMIN, name)

    def _add_token(self, command: AddToken) -> None:
        user = self._user(command.name)
        _check_limit(len(user.tokens), TOKENS_MAX, f"tokens of user {command.name}")
        token = Token(command.digest, command.note)
        if self._users.owner(token.digest) is not None:
            raise _Rejected(UserFailure.MALFORMED)
        self._put_user(command.name, attrs.evolve(user, tokens=(*user.tokens, token)))

    def _remove_token(self, command: RemoveToken) -> None:
        for name, user in self._users.users.items():
            left = tuple(token for token in user.tokens if token.id != command.token_id)
            if left != user.tokens:
                self._put_user(name, attrs.evolve(user, tokens=left))
                return
        raise _Rejected(UserFailure.NO_SUCH_TOKEN, command.token_id)

    def _keep_etcd_access(self, command: KeepEtcdAccess) -> None:
        self._users.kept_etcd_access = True
        self._changed[ETCD_ACCESS] = _encoded(True)
        if command.had_auth:
            self._users.etcd_had_auth = True
            self._changed[ETCD_AUTH] = _encoded(True)

    # --- roles ---

    def _put_role(self, name: str, permissions: Iterable[Permission]) -> None:
        kept = self._users.roles[name] = tuple(permissions)
        self._changed[_ROLE + name] = _role_row(kept)

    def _check_role(self, name: str) -> None:
        """Reject the command if the role is built in or does not exist."""
        if name in BUILT_IN:
            raise _Rejected(UserFailure.BUILT_IN, name)
        if name not in self._users.roles:
            raise _Rejected(UserFailure.NO_SUCH_ROLE, name)

    def _add_role(self, command: AddRole) -> None:
        if command.name in (*BUILT_IN, ROOT) or command.name in self._users.roles:
            raise _Rejected(UserFailure.ROLE_EXISTS, command.name)
        _check_limit(len(self._users.roles), ROLES_MAX, "roles")
        self._put_role(command.name, _with_permissions((), command.allow))

    def _change_role(self, command: ChangeRole) -> None:
        self._check_role(command.name)
        permissions = self._users.roles[command.name]
        key_ranges = {(each.key, each.end) for each in permissions}
        if not key_ranges.issuperset(command.forbid):
            raise _Rejected(UserFailure.NOT_ALLOWED, command.name)
        left = [each for each in permissions if (each.key, each.end) not in command.forbid]
        self._put_role(command.name, _with_permissions(left, command.allow))

    def _change_role_actions(self, command: ChangeRoleActions) -> None:
        self._check_role(command.name)
        had = set(self._users.actions.get(command.name, ()))
        for action in command.forbid_actions:
            if action not in had:
                raise _Rejected(UserFailure.ACTION_NOT_ALLOWED, action)
        actions = _in_order(had.difference(command.forbid_actions).union(command.allow_actions))
        _check_limit(len(actions) - 1, PERMISSIONS_MAX, "actions in the role")
        self._change_role(command)
        self._put_actions(command.name, actions)

    def _put_actions(self, role: str, actions: tuple[str, ...]) -> None:
        if actions:
            self._users.actions[role] = actions
            self._changed[_ACTIONS + role] = AccountRow(actions)
        elif self._users.actions.pop(role, None):
            self._changed[_ACTIONS + role] = None

    def _change_role_announcing(self, command: ChangeRoleAnnouncing) -> None:
        self._check_role(command.name)
        had = set(self._users.announceable.get(command.name, ()))
        for member in command.forbid_announce:
            if member not in had:
                name = "all members" if member == ALL_MEMBERS else f"exactly node {member}"
                raise _Rejected(UserFailure.ANNOUNCING_NOT_ALLOWED, name)
        members = tuple(sorted(had.difference(command.forbid_announce).union(command.allow_announce)))
        _check_limit(len(members) - 1, PERMISSIONS_MAX, "members in the role")
        self._change_role_actions(command)
        self._put_announceable(command.name, members)

    def _put_announceable(self, role: str, members: tuple[int, ...]) -> None:
        if members:
            self._users.announceable[role] = members
            self._changed[_ANNOUNCE + role] = _members_row(members)
        elif self._users.announceable.pop(role, None):
            self._changed[_ANNOUNCE + role] = None

    def _remove_role(self, command: RemoveRole) -> None:
        self._check_role(command.name)
        for name, user in tuple(self._users.users.items()):
            if command.name in user.roles:
                left = tuple(role for role in user.roles if role != command.name)
                self._put_user(name, attrs.evolve(user, roles=left))
        self._put_actions(command.name, ())
        self._put_announceable(command.name, ())
        del self._users.roles[command.name]
        self._changed[_ROLE + command.name] = None

    # --- keys and sessions ---

    def _revoke_key(self, command: RevokeKey) -> None:
        revoked = self._users.withdrawals.revoked
        if command.key_id not in revoked:
            _check_limit(len(revoked), REVOKED_MAX, "revoked keys; replace the CA with 'vbcast cert rotate'")
            revoked[command.key_id] = command.note
            self._changed[_REVOKED + command.key_id.hex()] = AccountRow((command.note,))

    def _add_session_key(self, command: AddSessionKey) -> None:
        table = self._users.withdrawals
        table.add_session_key(command)
        self._changed[f"{_SESSION_KEYS}{command.node_id}"] = _encoded(table.session_keys[command.node_id])

    def _end_session(self, command: EndSession) -> None:
        self._user(command.name)
        self._users.withdrawals.end_session(command)
        self._changed[_LOGOUTS + command.name] = _encoded(self._users.withdrawals.logouts[command.name])

    # --- invitations ---

    def _change_invitation(self, command: InvitationCommand) -> None:
        self._changed.update(_invitation_rows(self._users.invitations.apply(command)))


def _check_limit(count: int, count_max: int, what: str) -> None:
    """Reject the command if ``count`` has reached its limit."""
    if count >= count_max:
        raise _Rejected(UserFailure.TOO_MANY, f"there are {count} {what}")


def _in_order(names: Iterable[str]) -> tuple[str, ...]:
    return tuple(sorted(set(names)))


def _with_permissions(permissions: Iterable[Permission], more: Iterable[Permission]) -> list[Permission]:
    """Add permissions to a role. A new permission replaces any existing one for the same key range.

    :raises _Rejected: the role would have too many permissions.
    """
    found = {(each.key, each.end): each for each in (*permissions, *more)}
    _check_limit(len(found) - 1, PERMISSIONS_MAX, "spans of keys in the role")
    return list(found.values())


# --- rows ---


def _row(user: User) -> AccountRow:
    return AccountRow(user.roles, user.password, tuple((token.digest, token.note) for token in user.tokens))


def _role_row(permissions: Iterable[Permission]) -> AccountRow:
    return AccountRow(permissions=tuple((each.allowed.value, each.key, each.end) for each in permissions))


def _members_row(members: Iterable[int]) -> AccountRow:
    return AccountRow(tuple(map(str, members)))


def _revision_row(revision: int) -> AccountRow:
    # A new field would change the encoding of every row, and with it the checksums of stored snapshots.
    return AccountRow(roles=(str(revision),))


def _encoded(value: object) -> AccountRow:
    return AccountRow(password=msgspec.msgpack.encode(value))


def _invitation_rows(changes: Changes) -> dict[str, AccountRow | None]:
    return {f"{_INVITATION}{k}": None if each is None else _encoded(each.stored()) for k, each in changes.items()}


def _invitation(row: AccountRow) -> Invitation:
    return msgspec.msgpack.decode(row.password, type=Invitation)


def _user(row: AccountRow) -> User:
    return User(row.roles, row.password, tuple(Token(digest, note) for digest, note in row.tokens))


def _permissions(row: AccountRow) -> tuple[Permission, ...]:
    return tuple(Permission(Allowed(allowed), key, end) for allowed, key, end in row.permissions)
