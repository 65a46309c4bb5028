"""The enumerations of etcd's API."""

from __future__ import annotations

from enum import IntEnum
from typing import Final


class EventType(IntEnum):
    """The kind of a watch event."""

    PUT = 0
    DELETE = 1


class SortOrder(IntEnum):
    """The sort order of a range response."""

    NONE = 0
    ASCEND = 1
    DESCEND = 2


class SortTarget(IntEnum):
    """The field by which a range response is sorted."""

    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4


class CompareResult(IntEnum):
    """The comparison operator in a transaction's compare."""

    EQUAL = 0
    GREATER = 1
    LESS = 2
    NOT_EQUAL = 3


class CompareTarget(IntEnum):
    """The field of a key that a transaction's compare examines."""

    VERSION = 0
    CREATE = 1
    MOD = 2
    VALUE = 3
    LEASE = 4


class FilterType(IntEnum):
    """A kind of event that a watch filters out."""

    NOPUT = 0
    NODELETE = 1


class AlarmType(IntEnum):
    """The kind of alarm that a member has raised."""

    NONE = 0
    NOSPACE = 1
    CORRUPT = 2


class AlarmAction(IntEnum):
    """The action of an Alarm request."""

    GET = 0
    ACTIVATE = 1
    DEACTIVATE = 2


class DowngradeAction(IntEnum):
    """The action of a Downgrade request."""

    VALIDATE = 0
    ENABLE = 1
    CANCEL = 2


class PermissionType(IntEnum):
    """The access that a role has to a key range."""

    READ = 0
    WRITE = 1
    READWRITE = 2


class ServingStatus(IntEnum):
    """The result of a gRPC health check."""

    UNKNOWN = 0
    SERVING = 1
    NOT_SERVING = 2
    SERVICE_UNKNOWN = 3


#: The enums, by their fully qualified protobuf names.
ENUMS: Final[dict[str, type[IntEnum]]] = {
    "mvccpb.Event.EventType": EventType,
    "authpb.Permission.Type": PermissionType,
    "etcdserverpb.RangeRequest.SortOrder": SortOrder,
    "etcdserverpb.RangeRequest.SortTarget": SortTarget,
    "etcdserverpb.Compare.CompareResult": CompareResult,
    "etcdserverpb.Compare.CompareTarget": CompareTarget,
    "etcdserverpb.WatchCreateRequest.FilterType": FilterType,
    "etcdserverpb.AlarmType": AlarmType,
    "etcdserverpb.AlarmRequest.AlarmAction": AlarmAction,
    "etcdserverpb.DowngradeRequest.DowngradeAction": DowngradeAction,
    "grpc.health.v1.HealthCheckResponse.ServingStatus": ServingStatus,
}
