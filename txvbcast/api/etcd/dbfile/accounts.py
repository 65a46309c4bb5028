"""Convert users and roles to the records of etcd's database, and permissions back."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from txvbcast.api.etcd.convert import end_of
from txvbcast.api.etcd.proto import messages
from txvbcast.security.access import Action
from txvbcast.security.passwords import is_bcrypt
from txvbcast.security.permissions import ADMIN, ROOT
from txvbcast.security.users import User
from txvbcast.wire.users import Allowed, Permission

_TYPES: Final[Mapping[Allowed, messages.Permission.Type.ValueType]] = {
    Allowed.READ: messages.Permission.READ,
    Allowed.WRITE_ONLY: messages.Permission.WRITE,
    Allowed.WRITE: messages.Permission.READWRITE,
}
_ALLOWED: Final = {number: allowed for allowed, number in _TYPES.items()}

#: The built-in roles that etcd can express, with the permissions that they have in an etcd snapshot.
BUILT_IN_ROLES: Final[Mapping[str, tuple[Permission, ...]]] = {
    ROOT: (),
    Action.READ.value: (Permission(Allowed.READ, b"\0", None),),
    Action.WRITE.value: (Permission(Allowed.WRITE, b"\0", None),),
}


def user_records(users: Mapping[str, User], with_passwords: bool = False) -> Iterator[messages.User]:
    """Yield a ``User`` message for each user. etcd has no tokens, no role ``operate``, and only bcrypt hashes."""
    for name, user in users.items():
        roles = sorted(ROOT if role == ADMIN else role for role in user.roles if role != Action.OPERATE.value)
        options = messages.UserAddOptions()  # no_password would forbid setting one
        password = user.password if with_passwords and is_bcrypt(user.password) else b""
        yield messages.User(name=name.encode(), password=password, roles=roles, options=options)


def role_records(roles: Mapping[str, Iterable[Permission]]) -> Iterator[messages.Role]:
    """Yield a ``Role`` message for each of these roles and for the built-in ones."""
    for name, permissions in {**BUILT_IN_ROLES, **roles}.items():
        ranges = (each for each in permissions if each.end != b"\0")  # such a range is empty, but unbounded in etcd
        records = sorted(map(_permission_record, ranges), key=lambda record: record.key)  # for binary search
        yield messages.Role(name=name.encode(), keyPermission=records)


def _permission_record(permission: Permission) -> messages.Permission:
    key, end = permission.key, permission.end
    range_end = b"\0" if end is None else b"" if end == key + b"\0" else end
    return messages.Permission(permType=_TYPES[permission.allowed], key=key or b"\0", range_end=range_end)


def permissions_of(role: messages.Role) -> tuple[Permission, ...]:
    """Return the permissions in a ``Role`` message. As in etcd, one of an unknown type grants nothing."""
    known = (each for each in role.keyPermission if each.permType in _ALLOWED)
    return tuple(Permission(_ALLOWED[each.permType], each.key, end_of(each)) for each in known)
