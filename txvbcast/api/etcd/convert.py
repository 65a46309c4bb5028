"""Between the store's own terms and those of etcd's messages."""

from __future__ import annotations

from typing import Any

from txvbcast.api.etcd.proto.messages import KeyValue
from txvbcast.wire.key_names import key_of
from txvbcast.wire.kv_values import StoredValue


def end_of(request: Any) -> bytes | None:
    """The first key behind the span of a request; None: the span has all that follow."""
    if not request.range_end:
        return bytes(request.key) + b"\0"
    return None if request.range_end == b"\0" else bytes(request.range_end)


def key_value(name: str, value: StoredValue) -> Any:
    """A key and what it holds."""
    return KeyValue(
        key=key_of(name),
        create_revision=value.created or value.version,
        mod_revision=value.modified or value.version,
        version=value.count,
        value=value.value,
        lease=value.lease,
    )
