"""What the cluster is asked to do to its users and roles, and what comes of it, as bytes.

No password and no token is ever in it: the node that takes a request makes hashes of them.
"""

from __future__ import annotations

from enum import StrEnum
from typing import Annotated, Final, Union

import msgspec

#: The resource manager that every node has for them.
USERS_MANAGER: Final = "(users)"
#: Of a user, or of a role.
NAME_CHARS_MAX: Final = 64
#: What a token is for, as people have written it.
NOTE_CHARS_MAX: Final = 200
#: Of the first key of a span, and of the one behind its last.
KEY_BYTES_MAX: Final = 4096

_Name = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_CHARS_MAX)]
_Record = Annotated[bytes, msgspec.Meta(max_length=200)]
_Key = Annotated[bytes, msgspec.Meta(max_length=KEY_BYTES_MAX)]
_Digest = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class _Message(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    pass


class Allowed(StrEnum):
    """What a role allows for some keys; WRITE has READ in it.

    WRITE_ONLY is for programs that speak etcd's protocol, where the two are apart.
    """

    READ = "read"
    WRITE = "write"
    WRITE_ONLY = "write-only"


class Permission(_Message, frozen=True):
    """What a role allows for the keys from ``key`` to before ``end``; None: all that follow."""

    allowed: Allowed
    key: _Key
    end: _Key | None


class AddUser(_Message, frozen=True, tag="user+"):
    """Adds a user.

    :ivar password: its hash; empty: there is none.
    """

    name: _Name
    password: _Record = b""
    roles: tuple[_Name, ...] = ()


class ChangeUser(_Message, frozen=True, tag="user"):
    """Gives a user roles and takes others from him.

    :ivar password: the hash of another one; empty: he has none any more; None: it stays.
    """

    name: _Name
    grant: tuple[_Name, ...] = ()
    revoke: tuple[_Name, ...] = ()
    password: _Record | None = None


class RemoveUser(_Message, frozen=True, tag="user-"):
    """Removes a user, with his tokens."""

    name: _Name


class AddToken(_Message, frozen=True, tag="token+"):
    """Gives a user a token more; ``digest`` is its SHA-256."""

    name: _Name
    digest: _Digest
    note: Annotated[str, msgspec.Meta(max_length=NOTE_CHARS_MAX)] = ""


class RemoveToken(_Message, frozen=True, tag="token-"):
    """Nobody has that token any more."""

    token_id: str


class AddRole(_Message, frozen=True, tag="role+"):
    """Adds a role."""

    name: _Name
    allow: tuple[Permission, ...] = ()


class ChangeRole(_Message, frozen=True, tag="role"):
    """Has a role allow something, and something else no longer.

    :ivar forbid: the spans of keys of which it is to allow nothing: as they were allowed.
    """

    name: _Name
    allow: tuple[Permission, ...] = ()
    forbid: tuple[tuple[bytes, bytes | None], ...] = ()


class RemoveRole(_Message, frozen=True, tag="role-"):
    """Removes a role, also from its users."""

    name: _Name


Command = Union[AddUser, ChangeUser, RemoveUser, AddToken, RemoveToken, AddRole, ChangeRole, RemoveRole]


class UserFailure(StrEnum):
    """Why a command has changed nothing."""

    NONE = ""
    USER_EXISTS = "user-exists"
    NO_SUCH_USER = "no-such-user"
    NO_SUCH_TOKEN = "no-such-token"
    ROLE_EXISTS = "role-exists"
    NO_SUCH_ROLE = "no-such-role"
    BUILT_IN = "built-in"
    NOT_GRANTED = "not-granted"
    NOT_ALLOWED = "not-allowed"
    LAST_ADMIN = "last-admin"
    TOO_MANY = "too-many"
    MALFORMED = "malformed"


class UserOutcome(_Message, frozen=True):
    """What came of a command.

    :ivar name: the user, role or token that the failure speaks of.
    """

    failure: UserFailure = UserFailure.NONE
    name: str = ""


_REASONS: Final = {
    UserFailure.USER_EXISTS: "there is a user {name} already",
    UserFailure.NO_SUCH_USER: "there is no user {name}: 'vbcast user list' shows them all",
    UserFailure.NO_SUCH_TOKEN: "there is no token {name}: 'vbcast user list' shows them all",
    UserFailure.ROLE_EXISTS: "there is a role {name} already",
    UserFailure.NO_SUCH_ROLE: "there is no role {name}: 'vbcast role list' shows them all",
    UserFailure.BUILT_IN: "the role {name} is always there as it is: add one of your own with 'vbcast role add'",
    UserFailure.NOT_GRANTED: "the user does not have the role {name}: 'vbcast user list' shows who has which",
    UserFailure.NOT_ALLOWED: "the role {name} does not allow anything for just these keys: 'vbcast role list' shows "
    "what",
    UserFailure.LAST_ADMIN: "user {name} is the last one with the role admin: give it to another one first",
    UserFailure.TOO_MANY: "{name}, and there cannot be more",
}


def why(outcome: UserOutcome) -> str:
    """Why a command has changed nothing, for people."""
    reason = _REASONS.get(outcome.failure, f"the command makes no sense: {outcome.failure.value}")
    return reason.format(name=outcome.name)


_encoder = msgspec.msgpack.Encoder()
_commands: msgspec.msgpack.Decoder[Command] = msgspec.msgpack.Decoder(Command)
_outcomes = msgspec.msgpack.Decoder(UserOutcome)


def encode_command(command: Command) -> bytes:
    """The payload that asks for it."""
    return _encoder.encode(command)


def decode_command(payload: bytes) -> Command | None:
    """The command in ``payload``, or None: it may be anything."""
    try:
        return _commands.decode(payload)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        return None


def encode_outcome(outcome: UserOutcome) -> bytes:
    """As bytes, for the node that has asked."""
    return _encoder.encode(outcome)


def decode_outcome(result: bytes) -> UserOutcome:
    """What a command has led to."""
    return _outcomes.decode(result)
