"""What somebody has to be allowed, for each kind of request: the interfaces declare it with their paths and calls."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from typing import Final

import attrs

from txvbcast.security.access import Access, Right, Visitor
from txvbcast.wire.key_names import key_of, span_of
from txvbcast.wire.key_range import EVERYTHING, Span
from txvbcast.wire.kv import Delete, Operation, Put, decode_operation
from txvbcast.wire.kv_operations import Choose, Command, Grant, ReadKeys, RemoveKeys, Revoke, SetKey, Transaction
from txvbcast.wire.labels import CHECK_MARKER
from txvbcast.wire.users import USERS_MANAGER


@attrs.frozen
class Need:
    """What is asked before anything is done for a request.

    :ivar told: for people.
    :ivar check: raises :class:`~txvbcast.errors.Forbidden`.
    """

    told: str
    check: Callable[[Access, Visitor], None]


NOTHING: Final = Need("nothing", lambda access, visitor: None)
ANY: Final = Need("any right", lambda access, visitor: access.check_known(visitor))
WATCH: Final = Need(f"{ANY.told}, here or at the node that has served the page", NOTHING.check)
OPERATE: Final = Need("`operate`", lambda access, visitor: access.check(visitor, Right.OPERATE))
ADMIN: Final = Need("`admin`", lambda access, visitor: access.check(visitor, Right.ADMIN))
READ_ALL: Final = Need("`read` of all keys", lambda access, visitor: access.check(visitor, Right.READ))
WRITE_ALL: Final = Need("`write` of all keys", lambda access, visitor: access.check(visitor, Right.WRITE))
WRITE_SOME: Final = Need("`write` of some key", lambda access, visitor: access.check_some(visitor, Right.WRITE))

# Of requests that speak of keys, a user or a role: which ones is looked at when that is known.
READ_KEYS: Final = Need("`read` of its keys", lambda access, visitor: access.check_some(visitor, Right.READ))
WRITE_KEYS: Final = Need("`write` of its keys", lambda access, visitor: access.check_some(visitor, Right.WRITE))
KEYS: Final = Need("`read` and `write` of its keys", ANY.check)
TRANSACTION: Final = Need(f"{KEYS.told}; if it is not for a key-value store, {WRITE_ALL.told}", ANY.check)
KEEP: Final = Need("`write` of one of its keys", WRITE_SOME.check)
ASK_LEASE: Final = Need(f"{ANY.told}; to keep it, {KEEP.told}", ANY.check)
OWN: Final = Need("`admin`, or to be that user, or to have that role", ANY.check)
OWN_PASSWORD: Final = Need(f"{ADMIN.told}; for one's own password, to show the present one", NOTHING.check)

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


def may_all(access: Access, visitor: Visitor) -> bool:
    """Whether somebody may have any transaction performed: nobody has to look into those that he hands in."""
    return access.may(visitor, Right.WRITE) and access.may(visitor, Right.READ)


def check_transaction(access: Access, visitor: Visitor, payload: bytes, keys_of: KeysOf | None) -> None:
    """Whether somebody may have that performed.

    :param keys_of: of the key-value store that it is for; None: it is for another resource manager.
    :raises Forbidden: he may not.
    """
    if keys_of is None:
        access.check(visitor, Right.WRITE)
    else:
        check_operation(access, visitor, decode_operation(payload), keys_of)


def check_operation(access: Access, visitor: Visitor, operation: Operation | Command | None, keys_of: KeysOf) -> None:
    """Whether somebody may have a key-value store do that.

    :param operation: None: nobody knows what it is.
    :raises Forbidden: he may not.
    """
    steps = operation.steps if isinstance(operation, Transaction) else (operation,)
    for step in steps:
        if isinstance(step, Grant):
            access.check_some(visitor, Right.WRITE)
        for right, span in _spans(step):
            access.check(visitor, right, span)
    for lease in {step.lease for step in steps if isinstance(step, SetKey | Revoke) and step.lease}:
        check_lease(access, visitor, keys_of(lease))


def _spans(step: object) -> Iterator[tuple[Right, Span]]:
    """The keys that a step names, and what it does with them."""
    match step:
        case Put(key=text) | Delete(key=text):
            yield Right.WRITE, Span(*span_of(text.encode()))
        case SetKey(key=key):
            yield Right.WRITE, Span(*span_of(key))
        case RemoveKeys():
            yield Right.WRITE, Span(step.key, step.end)
        case ReadKeys():
            yield Right.READ, Span(step.key, step.end)
        case Choose():
            for compare in step.compares:
                yield Right.READ, Span(compare.key, compare.end)
        case Grant() | Revoke():
            pass
        case _:
            yield Right.WRITE, EVERYTHING


def check_lease(access: Access, visitor: Visitor, names: Collection[str], right: Right = Right.WRITE) -> None:
    """Whether somebody may end a lease, or have a key go with it: he must be allowed to write all keys that do.

    :param names: of these keys.
    :param right: what else he wants to do with them.
    :raises Forbidden: he may not.
    """
    if names and not access.may(visitor, right):
        for name in names:
            access.check(visitor, right, _key(name))


def check_keeping(access: Access, visitor: Visitor, names: Collection[str]) -> None:
    """Whether somebody may keep a lease alive: he must be allowed to write one of its keys, or any if it has none.

    :raises Forbidden: he may not.
    """
    if names and not any(access.may(visitor, Right.WRITE, _key(name)) for name in names):
        access.check(visitor, Right.WRITE, _key(next(iter(names))))
    access.check_some(visitor, Right.WRITE)


def _key(name: str) -> Span:
    return Span(*span_of(key_of(name)))
