"""Permission checks for etcd API calls, which run before a call reaches its service."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import attrs

from txvbcast.api.etcd.backend import Backend
from txvbcast.api.etcd.convert import end_of
from txvbcast.api.etcd.proto.enums import AlarmAction
from txvbcast.api.etcd.validation import check_delete, check_put, check_range, check_txn
from txvbcast.api.grpc.calls import CallError, CallStream, Code, Method, StreamHandler, StreamReceiver, invalid
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.errors import Forbidden
from txvbcast.security.access import OPEN, Action, AuthContext
from txvbcast.security.requirements import NOTHING, READ_KEYS, Requirement, check_lease
from txvbcast.wire.key_range import KeyRange

DENIED: Final = CallError(Code.PERMISSION_DENIED, "etcdserver: permission denied")
NO_USER_NAME: Final = invalid("user name is empty")


#: Request validators. etcd reports an invalid request before it checks permissions.
_VALIDATORS: Final[Mapping[str, Callable[[Any], None]]] = {
    "/etcdserverpb.KV/Range": check_range,
    "/etcdserverpb.KV/Put": check_put,
    "/etcdserverpb.KV/DeleteRange": check_delete,
    "/etcdserverpb.KV/Txn": check_txn,
}


def denial(auth: AuthContext, path: str = "") -> CallError:
    """Return etcd's error for a call that is denied permission.

    As in etcd, the code is UNKNOWN if ``path`` belongs to the Lock or Election service.
    """
    error = DENIED if auth.user else NO_USER_NAME
    return CallError(Code.UNKNOWN, error.message) if path.startswith("/v3") else error


def cancel_reason(auth: AuthContext) -> str:
    """Return etcd's ``cancel_reason`` for a watch that is denied permission."""
    error = denial(auth)
    return f"rpc error: code = {error.code.name.title().replace('_', '')} desc = {error.message}"


class PermissionGuard:
    """A wrapper that passes a call to its service only if the caller has the required permission."""

    def __init__(self, node: Backend) -> None:
        self._node = node

    def guard(self, method: Method) -> Method:
        """Return ``method`` wrapped with its permission check."""
        if method.requirement is NOTHING:
            return method
        if method.call is not None:
            return attrs.evolve(method, call=partial(self._call, method))
        assert method.open is not None
        return attrs.evolve(method, open=partial(self._open, method.requirement, method.open))

    def _call(self, method: Method, request: Any, caller: CallInfo) -> Any:
        assert method.call is not None
        auth = caller.auth
        if auth is not OPEN and not auth.has_all_permissions:
            if method.path in _VALIDATORS:
                _VALIDATORS[method.path](request)
            try:
                method.requirement.check(self._node.access, auth)
                _CHECKS.get(method.path, _no_check)(self._node, auth, request)
            except Forbidden as error:
                raise denial(auth, method.path) from error
        return method.call(request, caller)

    def _open(self, requirement: Requirement, open: StreamHandler, stream: CallStream) -> StreamReceiver:
        """Open a stream if the caller has the required permission.

        Watch and Observe streams are always opened. They check each request's key range themselves, so that one denied
        watch does not end the other watches on the stream.
        """
        auth = stream.caller.auth
        if requirement is READ_KEYS:
            return open(stream)
        try:
            requirement.check(self._node.access, auth)
        except Forbidden as error:
            raise denial(auth) from error
        return open(stream)


# --- per-request checks ---------------------------------------------------------------------------


def _no_check(node: Backend, auth: AuthContext, request: Any) -> None:
    pass


def _key_range(request: Any) -> KeyRange:
    return KeyRange(request.key, end_of(request))


def queue_range(name: bytes) -> KeyRange:
    """Return the key range that holds the waiters for a lock, or the candidates of an election."""
    return KeyRange(name + b"/", name + b"0")


def _read(node: Backend, auth: AuthContext, request: Any) -> None:
    node.access.check(auth, Action.READ, _key_range(request))


def _put(node: Backend, auth: AuthContext, request: Any) -> None:
    key_range = KeyRange(request.key, request.key + b"\0")
    node.access.check(auth, Action.WRITE, key_range)
    check_lease(node.access, auth, node.kv.lease_keys(request.lease))
    if request.prev_kv:
        node.access.check(auth, Action.READ, key_range)


def _delete(node: Backend, auth: AuthContext, request: Any) -> None:
    node.access.check(auth, Action.WRITE, _key_range(request))
    if request.prev_kv:
        _read(node, auth, request)


def _transact(node: Backend, auth: AuthContext, request: Any) -> None:
    for compare in request.compare:
        _read(node, auth, compare)
    for operation in (*request.success, *request.failure):
        kind = operation.WhichOneof("request")
        if kind is not None:
            _OPERATIONS[kind](node, auth, getattr(operation, kind))


_OPERATIONS: Final[Mapping[str, Callable[[Backend, AuthContext, Any], None]]] = {
    "request_range": _read,
    "request_put": _put,
    "request_delete_range": _delete,
    "request_txn": _transact,
}


def _revoke(node: Backend, auth: AuthContext, request: Any) -> None:
    check_lease(node.access, auth, node.kv.lease_keys(request.ID))


def _look_up(node: Backend, auth: AuthContext, request: Any) -> None:
    if request.keys:
        check_lease(node.access, auth, node.kv.lease_keys(request.ID), Action.READ)


def _enter(node: Backend, auth: AuthContext, request: Any) -> None:
    node.access.check(auth, Action.WRITE, queue_range(request.name))
    check_lease(node.access, auth, node.kv.lease_keys(request.lease))


def _unlock(node: Backend, auth: AuthContext, request: Any) -> None:
    node.access.check(auth, Action.WRITE, KeyRange(request.key, request.key + b"\0"))


def _lead(node: Backend, auth: AuthContext, request: Any) -> None:
    _unlock(node, auth, request.leader)
    check_lease(node.access, auth, node.kv.lease_keys(request.leader.lease))


def _leader(node: Backend, auth: AuthContext, request: Any) -> None:
    node.access.check(auth, Action.READ, queue_range(request.name))


def _user(node: Backend, auth: AuthContext, request: Any) -> None:
    if request.name != auth.user:
        node.access.check(auth, Action.ADMIN)


def _role(node: Backend, auth: AuthContext, request: Any) -> None:
    user = None if node.users is None else node.users.users.users.get(auth.user)
    if user is None or request.role not in user.roles:
        node.access.check(auth, Action.ADMIN)


def _alarm(node: Backend, auth: AuthContext, request: Any) -> None:
    if request.action != AlarmAction.GET:
        node.access.check(auth, Action.OPERATE)


_CHECKS: Final[Mapping[str, Callable[[Backend, AuthContext, Any], None]]] = {
    "/etcdserverpb.KV/Range": _read,
    "/etcdserverpb.KV/Put": _put,
    "/etcdserverpb.KV/DeleteRange": _delete,
    "/etcdserverpb.KV/Txn": _transact,
    "/etcdserverpb.Lease/LeaseRevoke": _revoke,
    "/etcdserverpb.Lease/LeaseTimeToLive": _look_up,
    "/etcdserverpb.Maintenance/Alarm": _alarm,
    "/etcdserverpb.Auth/UserGet": _user,
    "/etcdserverpb.Auth/RoleGet": _role,
    "/v3lockpb.Lock/Lock": _enter,
    "/v3lockpb.Lock/Unlock": _unlock,
    "/v3electionpb.Election/Campaign": _enter,
    "/v3electionpb.Election/Proclaim": _lead,
    "/v3electionpb.Election/Resign": _lead,
    "/v3electionpb.Election/Leader": _leader,
}
