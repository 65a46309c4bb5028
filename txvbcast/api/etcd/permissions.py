"""Who may call what: looked at before a service hears of a call."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import attrs

from txvbcast.api.etcd.backend import Node
from txvbcast.api.etcd.convert import end_of
from txvbcast.api.etcd.validation import check_delete, check_put, check_range, check_txn
from txvbcast.api.grpc.calls import CallError, Code, Method, Stream, StreamHandler, StreamReceiver, invalid
from txvbcast.api.listeners.caller import Caller
from txvbcast.errors import Forbidden
from txvbcast.security.access import OPEN, Right, Visitor
from txvbcast.security.requirements import NOTHING, READ_KEYS, Need, check_lease
from txvbcast.wire.key_range import Span

DENIED: Final = CallError(Code.PERMISSION_DENIED, "etcdserver: permission denied")
NOBODY_NAMED: Final = invalid("user name is empty")


#: What is wrong with a request, whoever makes it, etcd says first.
_CORRECT: Final[Mapping[str, Callable[[Any], None]]] = {
    "/etcdserverpb.KV/Range": check_range,
    "/etcdserverpb.KV/Put": check_put,
    "/etcdserverpb.KV/DeleteRange": check_delete,
    "/etcdserverpb.KV/Txn": check_txn,
}


def denial(visitor: Visitor, path: str = "") -> CallError:
    """What somebody hears who may not call that; etcd's locks and elections have one code for all that fails."""
    words = DENIED if visitor.user else NOBODY_NAMED
    return CallError(Code.UNKNOWN, words.message) if path.startswith("/v3") else words


def cancel_reason(visitor: Visitor) -> str:
    """The same for one watch of a stream."""
    error = denial(visitor)
    return f"rpc error: code = {error.code.name.title().replace('_', '')} desc = {error.message}"


class RightsGuard:
    """Lets the services of a node hear only of calls that their callers may make."""

    def __init__(self, node: Node) -> None:
        self._node = node

    def guard(self, method: Method) -> Method:
        """The same call, for those who may make it."""
        if method.need is NOTHING:
            return method
        if method.call is not None:
            return attrs.evolve(method, call=partial(self._call, method))
        assert method.open is not None
        return attrs.evolve(method, open=partial(self._open, method.need, method.open))

    def _call(self, method: Method, request: Any, caller: Caller) -> Any:
        assert method.call is not None
        visitor = caller.visitor
        if visitor is not OPEN and not visitor.may_everything:
            if method.path in _CORRECT:
                _CORRECT[method.path](request)
            try:
                method.need.check(self._node.access, visitor)
                _CHECKS.get(method.path, _nothing_more)(self._node, visitor, request)
            except Forbidden as error:
                raise denial(visitor, method.path) from error
        return method.call(request, caller)

    def _open(self, need: Need, open: StreamHandler, stream: Stream) -> StreamReceiver:
        """Whoever wants to read has each of his messages looked at by the service, and may have others answered."""
        visitor = stream.caller.visitor
        if need is READ_KEYS:
            return open(stream)
        try:
            need.check(self._node.access, visitor)
        except Forbidden as error:
            raise denial(visitor) from error
        return open(stream)


# --- what a request speaks of ---------------------------------------------------------------------


def _nothing_more(node: Node, visitor: Visitor, request: Any) -> None:
    pass


def _span(request: Any) -> Span:
    return Span(request.key, end_of(request))


def under(name: bytes) -> Span:
    """The keys of those who want a lock, or to be leader."""
    return Span(name + b"/", name + b"0")


def _read(node: Node, visitor: Visitor, request: Any) -> None:
    node.access.check(visitor, Right.READ, _span(request))


def _put(node: Node, visitor: Visitor, request: Any) -> None:
    span = Span(request.key, request.key + b"\0")
    node.access.check(visitor, Right.WRITE, span)
    check_lease(node.access, visitor, node.store.held.get(request.lease, ()))
    if request.prev_kv:
        node.access.check(visitor, Right.READ, span)


def _delete(node: Node, visitor: Visitor, request: Any) -> None:
    node.access.check(visitor, Right.WRITE, _span(request))
    if request.prev_kv:
        _read(node, visitor, request)


def _transact(node: Node, visitor: Visitor, request: Any) -> None:
    for compare in request.compare:
        _read(node, visitor, compare)
    for operation in (*request.success, *request.failure):
        kind = operation.WhichOneof("request")
        if kind is not None:
            _OPERATIONS[kind](node, visitor, getattr(operation, kind))


_OPERATIONS: Final[Mapping[str, Callable[[Node, Visitor, Any], None]]] = {
    "request_range": _read,
    "request_put": _put,
    "request_delete_range": _delete,
    "request_txn": _transact,
}


def _revoke(node: Node, visitor: Visitor, request: Any) -> None:
    check_lease(node.access, visitor, node.store.held.get(request.ID, ()))


def _look_up(node: Node, visitor: Visitor, request: Any) -> None:
    if request.keys:
        check_lease(node.access, visitor, node.store.held.get(request.ID, ()), Right.READ)


def _enter(node: Node, visitor: Visitor, request: Any) -> None:
    node.access.check(visitor, Right.WRITE, under(request.name))
    check_lease(node.access, visitor, node.store.held.get(request.lease, ()))


def _unlock(node: Node, visitor: Visitor, request: Any) -> None:
    node.access.check(visitor, Right.WRITE, Span(request.key, request.key + b"\0"))


def _lead(node: Node, visitor: Visitor, request: Any) -> None:
    _unlock(node, visitor, request.leader)
    check_lease(node.access, visitor, node.store.held.get(request.leader.lease, ()))


def _leader(node: Node, visitor: Visitor, request: Any) -> None:
    node.access.check(visitor, Right.READ, under(request.name))


def _user(node: Node, visitor: Visitor, request: Any) -> None:
    if request.name != visitor.user:
        node.access.check(visitor, Right.ADMIN)


def _role(node: Node, visitor: Visitor, request: Any) -> None:
    user = None if node.users is None else node.users.users.users.get(visitor.user)
    if user is None or request.role not in user.roles:
        node.access.check(visitor, Right.ADMIN)


_CHECKS: Final[Mapping[str, Callable[[Node, Visitor, Any], None]]] = {
    "/etcdserverpb.KV/Range": _read,
    "/etcdserverpb.KV/Put": _put,
    "/etcdserverpb.KV/DeleteRange": _delete,
    "/etcdserverpb.KV/Txn": _transact,
    "/etcdserverpb.Lease/LeaseRevoke": _revoke,
    "/etcdserverpb.Lease/LeaseTimeToLive": _look_up,
    "/etcdserverpb.Auth/UserGet": _user,
    "/etcdserverpb.Auth/RoleGet": _role,
    "/v3lockpb.Lock/Lock": _enter,
    "/v3lockpb.Lock/Unlock": _unlock,
    "/v3electionpb.Election/Campaign": _enter,
    "/v3electionpb.Election/Proclaim": _lead,
    "/v3electionpb.Election/Resign": _lead,
    "/v3electionpb.Election/Leader": _leader,
}
