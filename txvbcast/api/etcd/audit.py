"""Record administrative calls of the etcd API in the audit trail."""

import inspect
from functools import partial
from typing import Any, Final

import attrs
from google.protobuf.json_format import MessageToDict
from google.protobuf.message import Message
from twisted.internet.defer import CancelledError

from txvbcast.api.etcd.proto.messages import AlarmRequest
from txvbcast.api.grpc.calls import CallError, CallStream, Method, StreamReceiver
from txvbcast.api.listeners.caller import CallInfo
from txvbcast.errors import OutcomeUnknown, SubmissionError
from txvbcast.security.audit import ABANDONED, OK, AuditTrail

#: The fields of a request that are logged. Any other field might hold a secret.
_FIELDS: Final = frozenset({
    "ID", "action", "alarm", "isLearner", "key", "memberID", "name", "peerURLs", "perm", "range_end", "role",
    "targetID", "user",
})  # fmt: skip


def audited(trail: AuditTrail, method: Method) -> Method:
    """Return ``method``, wrapped so that its calls are recorded if it is administrative."""
    if not method.requirement.is_administrative:
        return method
    if method.call is not None:
        return attrs.evolve(method, call=partial(_call, trail, method))
    return attrs.evolve(method, open=partial(_open, trail, method))


async def _call(trail: AuditTrail, method: Method, request: Message, caller: CallInfo) -> Any:
    assert method.call is not None
    outcome = OK
    try:
        result = method.call(request, caller)
        return await result if inspect.isawaitable(result) else result
    except Exception as error:
        outcome = _outcome(error)
        raise
    finally:
        if not (isinstance(request, AlarmRequest) and request.action == AlarmRequest.GET):
            fields = MessageToDict(request, preserving_proto_field_name=True)
            target = {name: value for name, value in fields.items() if name in _FIELDS}
            trail.record(caller.auth, caller.peer, method.path, target, outcome)


def _open(trail: AuditTrail, method: Method, stream: CallStream) -> StreamReceiver:
    assert method.open is not None
    outcome = "started"
    try:
        return method.open(stream)
    except Exception as error:
        outcome = _outcome(error)
        raise
    finally:
        trail.record(stream.caller.auth, stream.caller.peer, method.path, {}, outcome)


def _outcome(error: Exception) -> str:
    if isinstance(error, CancelledError):
        return ABANDONED
    if isinstance(error, SubmissionError):
        return "outcome-unknown" if isinstance(error, OutcomeUnknown) else "unavailable"
    return error.code.name.lower().replace("_", "-") if isinstance(error, CallError) else "internal"
