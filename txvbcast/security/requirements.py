"""What somebody has to be allowed, for each kind of request: the interfaces declare it with their paths and calls."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Final

import attrs

from txvbcast.security.access import Access, Action, AuthContext
from txvbcast.wire.key_names import key_of, range_of
from txvbcast.wire.key_range import EVERYTHING, KeyRange
from txvbcast.wire.kv import Delete, Operation, Put, decode_operation
from txvbcast.wire.kv_operations import Command, DeleteRangeOp, GrantLease, PutOp, RangeOp, RevokeLease, Txn, TxnCommand
from txvbcast.wire.labels import CHECK_MARKER
from txvbcast.wire.users import USERS_MANAGER


@attrs.frozen
class Requirement:
    """What is asked before anything is done for a request.

    :ivar told: for people.
    :ivar check: raises :class:`~txvbcast.errors.Forbidden`.
    """

    told: str
    check: Callable[[Access, AuthContext], None]


NOTHING: Final = Requirement("nothing", lambda access, auth: None)
ANY: Final = Requirement("any right", lambda access, auth: access.check_known(auth))
WATCH: Final = Requirement(f"{ANY.told}, here or at the node that has served the page", NOTHING.check)
OPERATE: Final = Requirement("`operate`", lambda access, auth: access.check(auth, Action.OPERATE))
ADMIN: Final = Requirement("`admin`", lambda access, auth: access.check(auth, Action.ADMIN))
READ_ALL: Final = Requirement("`read` of all keys", lambda access, auth: access.check(auth, Action.READ))
WRITE_ALL: Final = Requirement("`write` of all keys", lambda access, auth: access.check(auth, Action.WRITE))
WRITE_SOME: Final = Requirement("`write` of some key", lambda access, auth: access.check_some(auth, Action.WRITE))

# Of requests that speak of keys, a user or a role: which ones is looked at when that is known.
READ_KEYS: Final = Requirement("`read` of its keys", lambda access, auth: access.check_some(auth, Action.READ))
WRITE_KEYS: Final = Requirement("`write` of its keys", lambda access, auth: access.check_some(auth, Action.WRITE))
KEYS: Final = Requirement("`read` and `write` of its keys", ANY.check)
TRANSACTION: Final = Requirement(f"{KEYS.told}; if it is not for a key-value store, {WRITE_ALL.told}", ANY.check)
KEEP: Final = Requirement("`write` of one of its keys", WRITE_SOME.check)
ASK_LEASE: Final = Requirement(f"{ANY.told}; to keep it, {KEEP.told}", ANY.check)
OWN: Final = Requirement("`admin`, or to be that user, or to have that role", ANY.check)
OWN_PASSWORD: Final = Requirement(f"{ADMIN.told}; for one's own password, to show the present one", NOTHING.check)

#: The names of the keys that go with a lease.
KeysOf = Callable[[int], Collection[str]]


def check_manager(rm: str) -> None:
    """Whether transactions for that resource manager may be handed in: those of the users are made by the nodes alone.

    :raises ValueError: they may not.
    """
    if rm == USERS_MANAGER:
        raise ValueError(
            "users and roles are changed at /v1/users and /v1/roles, or with 'vbcast user' and 'vbcast role'"
        )
    if rm == CHECK_MARKER:
        raise ValueError("a corruption check is started at /v1/corruption-check, or with 'vbcast check-corruption'")


def may_all(access: Access, auth: AuthContext) -> bool:
    """Whether somebody may have any transaction performed: nobody has to look into those that he hands in."""
    return access.may(auth, Action.WRITE) and access.may(auth, Action.READ)


def check_transaction(access: Access, auth: AuthContext, payload: bytes, keys_of: KeysOf | None) -> None:
    """Whether somebody may have that performed.

    :param keys_of: of the key-value store that it is for; None: it is for another resource manager.
    :raises Forbidden: he may not.
    """
    if keys_of is None:
        access.check(auth, Action.WRITE)
    else:
        check_operation(access, auth, decode_operation(payload), keys_of)


def check_operation(access: Access, auth: AuthContext, operation: Operation | Command | None, keys_of: KeysOf) -> None:
    """Whether somebody may have a key-value store do that.

    :param operation: None: nobody knows what it is.
    :raises Forbidden: he may not.
    """
    steps = operation.steps if isinstance(operation, TxnCommand) else (operation,)
    for step in steps:
        if isinstance(step, GrantLease):
            access.check_some(auth, Action.WRITE)
        for right, span in _spans(step):
            access.check(auth, right, span)
    for lease in {step.lease for step in steps if isinstance(step, PutOp | RevokeLease) and step.lease}:
        check_lease(access, auth, keys_of(lease))


def _spans(step: object) -> Iterator[tuple[Action, KeyRange]]:
    """The keys that a step names, and what it does with them."""
    match step:
        case Put(key=text) | Delete(key=text):
            yield Action.WRITE, KeyRange(*range_of(text.encode()))
        case PutOp(key=key):
            yield Action.WRITE, KeyRange(*range_of(key))
        case DeleteRangeOp():
            yield Action.WRITE, KeyRange(step.key, step.end)
        case RangeOp():
            yield Action.READ, KeyRange(step.key, step.end)
        case Txn():
            for compare in step.compares:
                yield Action.READ, KeyRange(compare.key, compare.end)
        case GrantLease() | RevokeLease():
            pass
        case _:
            yield Action.WRITE, EVERYTHING


def check_lease(access: Access, auth: AuthContext, names: Collection[str], right: Action = Action.WRITE) -> None:
    """Whether somebody may end a lease, or have a key go with it: he must be allowed to write all keys that do.

    :param names: of these keys.
    :param right: what else he wants to do with them.
    :raises Forbidden: he may not.
    """
    if names and not access.may(auth, right):
        for name in names:
            access.check(auth, right, _key(name))


def check_keeping(access: Access, auth: AuthContext, names: Collection[str]) -> None:
    """Whether somebody may keep a lease alive: he must be allowed to write one of its keys, or any if it has none.

    :raises Forbidden: he may not.
    """
    if names and not any(access.may(auth, Action.WRITE, _key(name)) for name in names):
        access.check(auth, Action.WRITE, _key(next(iter(names))))
    access.check_some(auth, Action.WRITE)


def _key(name: str) -> KeyRange:
    return KeyRange(*range_of(key_of(name)))
