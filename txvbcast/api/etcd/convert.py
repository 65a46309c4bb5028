"""Conversions between the key-value store's types and etcd's messages."""

from __future__ import annotations

from typing import Protocol

from txvbcast.api.etcd.proto.messages import KeyValue
from txvbcast.wire.key_names import key_of
from txvbcast.wire.kv_values import StoredValue


class KeyRangeMessage(Protocol):
    """A message that names a key or a key range."""

    key: bytes
    range_end: bytes


def end_of(request: KeyRangeMessage) -> bytes | None:
    """Return the exclusive end of a request's key range, or None if the range has no upper bound."""
    if not request.range_end:
        return bytes(request.key) + b"\0"
    return None if request.range_end == b"\0" else bytes(request.range_end)


def key_value(name: str, value: StoredValue) -> KeyValue:
    """Convert a stored key and value to etcd's ``KeyValue`` message."""
    return KeyValue(
        key=key_of(name),
        create_revision=value.create_revision,
        mod_revision=value.mod_revision,
        version=value.writes,
        value=value.value,
        lease=value.lease,
    )
