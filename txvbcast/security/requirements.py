"""The permission that each kind of request requires. The APIs attach these to their routes and methods."""

from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import Final

import attrs

from txvbcast.errors import Forbidden
from txvbcast.security.access import Access, Action, AuthContext
from txvbcast.wire.actions import ACTIONS_MANAGER
from txvbcast.wire.key_names import FIRST_TEXT, key_of, range_of
from txvbcast.wire.key_range import EVERYTHING, KeyRange
from txvbcast.wire.kv import Delete, Operation, Put, decode_operation
from txvbcast.wire.kv_operations import Command, DeleteRangeOp, GrantLease, PutOp, RangeOp, RevokeLease, Txn, TxnCommand
from txvbcast.wire.labels import CHECK_MARKER, INTERNAL_PREFIX
from txvbcast.wire.users import USERS_MANAGER


@attrs.frozen
class Requirement:
    """A permission check that runs before a request is handled.

    :ivar description: the human-readable requirement, as listed in ``docs/reference/permissions.md``.
    :ivar check: raises :class:`~txvbcast.errors.Forbidden` if the caller lacks the permission.
    :ivar is_administrative: whether the request is recorded in the audit trail.
    """

    description: str
    check: Callable[[Access, AuthContext], None]
    is_administrative: bool = False


_administrative: Final = partial(Requirement, is_administrative=True)

NOTHING: Final = Requirement("nothing", lambda access, auth: None)
ANY: Final = Requirement("any permission", lambda access, auth: access.check_known(auth))
WATCH: Final = Requirement(f"{ANY.description}, on this node or on the node that served the dashboard", NOTHING.check)
OPERATE: Final = _administrative("`operate`", lambda access, auth: access.check(auth, Action.OPERATE))
ADMIN: Final = _administrative("`admin`", lambda access, auth: access.check(auth, Action.ADMIN))
INVITED: Final = _administrative("the secret of an invitation", NOTHING.check)
NODE: Final = _administrative(
    f"{ADMIN.description}; the caller must also be a member, with its own certificate", ADMIN.check
)
READ_ALL: Final = Requirement("`read` on all keys", lambda access, auth: access.check(auth, Action.READ))
SNAPSHOT: Final = _administrative(READ_ALL.description, READ_ALL.check)
WRITE_ALL: Final = Requirement("`write` on all keys", lambda access, auth: access.check(auth, Action.WRITE))
WRITE_SOME: Final = Requirement(
    "`write` on at least one key", lambda access, auth: access.check_some(auth, Action.WRITE)
)

# For requests that refer to keys, a user or a role. The exact check follows once the request has been parsed.
READ_KEYS: Final = Requirement("`read` on the keys involved", lambda access, auth: access.check_some(auth, Action.READ))
WRITE_KEYS: Final = Requirement(
    "`write` on the keys involved", lambda access, auth: access.check_some(auth, Action.WRITE)
)
KEYS: Final = Requirement("`read` and `write` on the keys involved", ANY.check)
TRANSACTION: Final = Requirement(
    f"{KEYS.description}; if it is not for a key-value store, {WRITE_ALL.description}", ANY.check
)
KEEP: Final = Requirement("`write` on one of the lease's keys", WRITE_SOME.check)
ASK_LEASE: Final = Requirement(f"{ANY.description}; to renew the lease, {KEEP.description}", ANY.check)
ALARM: Final = _administrative(f"{ANY.description}; to raise or clear an alarm, {OPERATE.description}", ANY.check)
OUTCOME: Final = Requirement(f"{ANY.description}; for another user's transaction, {WRITE_ALL.description}", ANY.check)
SETTLE: Final = Requirement(
    f"{ANY.description}, or {WRITE_ALL.description} without a key-value store; to learn that another user's "
    f"transaction was applied, {WRITE_ALL.description}",
    ANY.check,
)
RUN: Final = _administrative("`run` on the action", ANY.check)
ANNOUNCE: Final = _administrative(
    f"`announce` on the member; for another caller's absence, {OPERATE.description}",
    lambda access, auth: access.check_announce(auth, None),
)
SEE_RUNS: Final = Requirement(f"{RUN.description}, or {OPERATE.description}", ANY.check)
OWN: Final = _administrative("`admin`, unless the caller is that user or has that role", ANY.check)
OWN_PASSWORD: Final = _administrative(
    f"{ADMIN.description}; to change your own password, the current password is enough", NOTHING.check
)

#: The type of a function that returns the names of the keys attached to a lease.
KeysOf = Callable[[int], Collection[str]]


def check_manager(rm: str) -> None:
    """Reject a client transaction that targets one of the cluster's internal resource managers.

    :raises ValueError: if the name ``rm`` is reserved for users, actions, corruption checks or the nodes themselves.
    """
    if rm == USERS_MANAGER:
        raise ValueError("to change users and roles, use /v1/users and /v1/roles, or 'vbcast user' and 'vbcast role'")
    if rm == ACTIONS_MANAGER:
        raise ValueError("to run an action, use /v1/actions or 'vbcast action run'")
    if rm == CHECK_MARKER:
        raise ValueError("to start a corruption check, use /v1/corruption-check or 'vbcast check-corruption'")
    if isinstance(rm, str) and rm.startswith(INTERNAL_PREFIX):
        raise ValueError(f"resource manager names that begin with {INTERNAL_PREFIX} are reserved for the nodes")


def check_transaction(access: Access, auth: AuthContext, payload: bytes, keys_of: KeysOf | None) -> None:
    """Check that the caller may submit a transaction with this payload.

    :param keys_of: looks up a lease's keys in the target key-value store. None if the target is another kind of
        resource manager.
    :raises Forbidden: if the caller lacks a required permission.
    """
    if keys_of is None:
        access.check(auth, Action.WRITE)
    else:
        check_operation(access, auth, decode_operation(payload), keys_of)


def check_settlement(access: Access, auth: AuthContext, has_store: bool) -> None:
    """Check that the caller may submit some transaction, which could take the same request ID as a settlement.

    :param has_store: whether the node has a key-value store, to which every user may submit an empty transaction.
    :raises Forbidden: if the caller lacks a required permission.
    :raises NoQuorum: if this node's users are outdated.
    """
    access.check_current(auth)
    if not has_store:
        access.check(auth, Action.WRITE)


def check_operation(access: Access, auth: AuthContext, operation: Operation | Command | None, keys_of: KeysOf) -> None:
    """Check that the caller may run an operation on a key-value store.

    :param operation: the operation, or None if it could not be decoded. None requires ``write`` on all keys.
    :raises Forbidden: if the caller lacks a required permission.
    """
    steps = operation.steps if isinstance(operation, TxnCommand) else (operation,)
    for step in steps:
        if isinstance(step, GrantLease):
            access.check_some(auth, Action.WRITE)
        for action, key_range in _accesses(step):
            access.check(auth, action, key_range)
    for lease in {step.lease for step in steps if isinstance(step, PutOp | RevokeLease) and step.lease}:
        check_lease(access, auth, keys_of(lease))


def _accesses(step: object) -> Iterator[tuple[Action, KeyRange]]:
    """Yield each key range that an operation touches, with the action that it requires."""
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


def check_lease(access: Access, auth: AuthContext, names: Collection[str], action: Action = Action.WRITE) -> None:
    """Check that the caller may write every key attached to a lease.

    This is required to revoke the lease or to attach another key to it.

    :param names: the names of the keys attached to the lease.
    :param action: the action to check instead of ``WRITE``.
    :raises Forbidden: if the caller lacks the permission on one of the keys.
    """
    if names and not access.may(auth, action):
        first = min(names)  # text keys sort as their bytes do, so one range covers them all
        if first >= FIRST_TEXT and access.may(auth, action, KeyRange(key_of(first), key_of(max(names)) + b"\0")):
            return
        for name in names:
            _check_attached(access, auth, action, name)


def check_renewal(access: Access, auth: AuthContext, names: Collection[str]) -> None:
    """Check that the caller may renew a lease.

    This requires ``write`` on one of the lease's keys or, if the lease has no keys, on any key.

    :raises Forbidden: if the caller lacks the permission.
    """
    if names and not any(access.may(auth, Action.WRITE, key_range_of(name)) for name in names):
        _check_attached(access, auth, Action.WRITE, next(iter(names)))
    access.check_some(auth, Action.WRITE)


def _check_attached(access: Access, auth: AuthContext, action: Action, name: str) -> None:
    """Check a permission on a lease's key. Only the node's log names the key, which the caller may not know."""
    try:
        access.check(auth, action, key_range_of(name))
    except Forbidden:
        raise Forbidden(
            f"{auth} may not {action.value} a key that is attached to this lease: use another lease, or ask an "
            "administrator for a role that covers the lease's keys"
        ) from None


def key_range_of(name: str) -> KeyRange:
    """Return the range that holds only one key, given the key's name in the store."""
    return KeyRange(*range_of(key_of(name)))
