"""Conversions between the key-value store's types and etcd's messages."""

from typing import Protocol

from txvbcast.api.etcd.proto.messages import KeyValue
from txvbcast.wire.key_names import FIRST_TEXT, key_of
from txvbcast.wire.kv_values import StoredValue


class KeyRangeMessage(Protocol):
    """A message that names a key or a key range."""

    key: bytes
    range_end: bytes


def end_of(request: KeyRangeMessage) -> bytes | None:
    """Return the exclusive end of a request's key range, or None if the range has no upper bound."""
    end = request.range_end
    if not end:
        return request.key + b"\0"
    return None if end == b"\0" else end


def key_value(name: str, value: StoredValue) -> KeyValue:
    """Convert a stored key and value to etcd's ``KeyValue`` message."""
    message = KeyValue()
    fill(message, name, value)
    return message


def fill(message: KeyValue, name: str, value: StoredValue, has_value: bool = True) -> None:
    """Set the fields of an empty ``KeyValue``. Building it inside its parent is three times as fast as copying it."""
    message.key = name.encode() if name >= FIRST_TEXT else key_of(name)
    message.create_revision = value.created or value.seq
    message.mod_revision = value.modified or value.seq
    message.version = value.writes
    if has_value:
        message.value = value.value
    if value.lease:
        message.lease = value.lease
