"""Compare the state of a resource manager between nodes, without knowing its structure."""

import dataclasses
import enum
import numbers
import reprlib
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Set
from typing import Final

import attrs
import msgspec

from txvbcast.interfaces import IIncrementalResourceManager
from txvbcast.testing.dumps import snapshot_method, take_snapshot
from txvbcast.testing.simulation import ObservedManager

#: Values that are nested more deeply are not compared, which also ends cycles.
_DEPTH_MAX: Final = 8


class SnapshotFailed(Exception):
    """A resource manager's ``snapshot`` raised an exception, or returned no bytes."""


def observations(instance: ObservedManager) -> Iterator[tuple[str, object]]:
    """Yield a description and a value for everything that must be equal on idle nodes that have it.

    :raises SnapshotFailed: if the manager cannot take a snapshot.
    """
    for seq, results in instance.results.items():
        if seq > instance.started_at + 1:  # a manager that stores its own state may have applied a part of one more
            for index, (payload, result) in enumerate(results):
                yield f"the result of {reprlib.repr(payload)} (seq {seq}, index {index})", result
    if IIncrementalResourceManager.providedBy(instance.manager):
        *_, checksum = instance.checksum(0)
        yield "the checksum of the rows", checksum and checksum.checksum
        return
    # The same state may have several encodings, so only equal histories and repeatable encodings are compared.
    snapshot = _snapshot(instance)
    if not instance.is_restored and not instance.started_at and snapshot == _snapshot(instance):
        yield "the snapshot", snapshot


def _snapshot(instance: ObservedManager) -> bytes:
    method = snapshot_method(instance.manager)
    try:
        snapshot = take_snapshot(instance.manager)
    except Exception as error:
        raise SnapshotFailed(f"{method} raised {error!r}") from error
    if not isinstance(snapshot, (bytes, bytearray)) or not snapshot:
        raise SnapshotFailed(f"{method} returned {reprlib.repr(snapshot)} instead of non-empty bytes")
    return bytes(snapshot)


def public_attributes(manager: object, ignored: Iterable[str]) -> dict[str, object]:
    """Return a comparable copy of each public attribute and property of ``manager``."""
    found = {}
    for name in sorted({name for name in dir(manager) if not name.startswith("_")} - {"applied_seq", *ignored}):
        try:
            found[name] = _copy(getattr(manager, name), _DEPTH_MAX)
        except Exception as error:  # noqa: BLE001 - a property may be undefined in some states
            found[name] = type(error)
    return found


def _copy(value: object, depth: int) -> object:
    """Copy plain data. Any other object, such as a lock or a database connection, is represented by its type."""
    if value is None or isinstance(value, (str, bytes, numbers.Number, enum.Enum)):
        return "nan" if value != value else value
    if isinstance(value, bytearray):
        return bytes(value)
    if not depth:
        return type(value)
    if isinstance(value, Mapping):
        return {_key(key, depth - 1): _copy(each, depth - 1) for key, each in value.items()}
    if isinstance(value, Set):
        return sorted((_copy(each, depth - 1) for each in value), key=repr)
    if isinstance(value, (list, tuple, deque)):
        return [_copy(each, depth - 1) for each in value]
    if names := _field_names(value):
        return {name: _copy(getattr(value, name, None), depth - 1) for name in names if not name.startswith("_")}
    return type(value)


def _key(key: object, depth: int) -> object:
    return key if isinstance(key, (str, bytes, int)) else repr(_copy(key, depth))


def _field_names(value: object) -> Iterable[str]:
    """Return the fields of a record that is compared by value, or nothing for any other object."""
    kind = type(value)
    if kind.__eq__ is object.__eq__:
        return ()
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind) if field.compare]
    if attrs.has(kind):
        return [field.name for field in attrs.fields(kind) if field.eq]
    return value.__struct_fields__ if isinstance(value, msgspec.Struct) else ()
