"""Read the status of a node that may run another version."""

from collections.abc import Mapping
from functools import cache
from types import UnionType
from typing import Any, Final, Literal, Union, cast, get_args, get_origin, get_type_hints, is_typeddict

from txvbcast.admin_client.http_client import Api
from txvbcast.events import AbsenceOutcome
from txvbcast.wire.status import ActionStatus, NodeStatus

#: The flags that are true unless a node reports otherwise.
_TRUE_IF_MISSING: Final = frozenset({"has_joined", "has_named_disk", "linked", "voter"})

_fields_of = cache(get_type_hints)


def read_status(api: Api) -> NodeStatus:
    """Request a node's status, and :func:`complete` it.

    :raises CommandError: if the request fails, or the response has no list of members.
    """
    response = api.get("/v1/status")
    response.objects("members")
    return complete(response.to_json())


def complete(document: object) -> NodeStatus:
    """Return a copy of a status that has every declared field, with the declared type.

    A field that is missing or has another type becomes None if it may be None, and otherwise empty or zero.
    """
    return cast(NodeStatus, _conform(document, NodeStatus))


def complete_actions(documents: list[dict[str, Any]]) -> list[ActionStatus]:
    """Do the same as :func:`complete` for a list of actions, as ``GET /v1/actions`` returns it."""
    return cast(list[ActionStatus], _conform(documents, list[ActionStatus]))


def outcome_of(absence: Mapping[str, object]) -> AbsenceOutcome | None:
    """Return the outcome in the JSON object of an absence, or None if it is in progress."""
    return cast(AbsenceOutcome | None, absence.get("outcome"))


def _conform(value: Any, kind: Any) -> Any:
    if get_origin(kind) in (Union, UnionType):
        kind, _ = get_args(kind)
        return _conform(value, kind) if _has_shape(value, kind) else None
    if not _has_shape(value, kind):
        value = _runtime_type(kind)()
    if is_typeddict(kind):
        fields = _fields_of(kind).items()
        return {name: _conform(value.get(name, name in _TRUE_IF_MISSING or None), each) for name, each in fields}
    if get_origin(kind) is list:
        (item,) = get_args(kind)
        return [_conform(each, item) for each in value if _has_shape(each, item)]
    return value


def _has_shape(value: object, kind: Any) -> bool:
    if kind in (int, float):
        return isinstance(value, int | float)
    return isinstance(value, _runtime_type(kind))


def _runtime_type(kind: Any) -> Any:
    if get_origin(kind) is Literal:
        return str  # a later version may report other values
    return dict if is_typeddict(kind) else get_origin(kind) or kind
