"""The enumerations of etcd's API."""

from __future__ import annotations

from enum import IntEnum
from typing import Final


class EventType(IntEnum):
    """What an event tells."""

    PUT = 0
    DELETE = 1


class SortOrder(IntEnum):
    """Of a range."""

    NONE = 0
    ASCEND = 1
    DESCEND = 2


class SortTarget(IntEnum):
    """By what a range is sorted."""

    KEY = 0
    VERSION = 1
    CREATE = 2
    MOD = 3
    VALUE = 4


class CompareResult(IntEnum):
    """What a comparison expects of a key, beside what it names."""

    EQUAL = 0
    GREATER = 1
    LESS = 2
    NOT_EQUAL = 3


class CompareTarget(IntEnum):
    """What is compared of a key."""

    VERSION = 0
    CREATE = 1
    MOD = 2
    VALUE = 3
    LEASE = 4


class FilterType(IntEnum):
    """Events that a watch leaves out."""

    NOPUT = 0
    NODELETE = 1


class AlarmType(IntEnum):
    """What is wrong with a member."""

    NONE = 0
    NOSPACE = 1
    CORRUPT = 2


class AlarmAction(IntEnum):
    """What to do about alarms."""

    GET = 0
    ACTIVATE = 1
    DEACTIVATE = 2


class DowngradeAction(IntEnum):
    """What to do about an earlier version."""

    VALIDATE = 0
    ENABLE = 1
    CANCEL = 2


class PermissionType(IntEnum):
    """What a role may do with keys."""

    READ = 0
    WRITE = 1
    READWRITE = 2


class ServingStatus(IntEnum):
    """Whether a service can be used."""

    UNKNOWN = 0
    SERVING = 1
    NOT_SERVING = 2
    SERVICE_UNKNOWN = 3


#: Their full names in the protocol.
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
