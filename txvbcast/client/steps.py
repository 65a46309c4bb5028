"""Builders for the conditions and operations ("steps") of a multi-key transaction; see :meth:`Client.txn`."""

import re
from typing import Any, Final, Protocol

from txvbcast.wire import arguments
from txvbcast.wire.key_names import range_of, range_of_prefix
from txvbcast.wire.kv import checked_key
from txvbcast.wire.kv_operations import NUMBER_MAX, Relation, Target
from txvbcast.wire.kv_operations import Compare as Compare
from txvbcast.wire.kv_operations import DeleteRangeOp as DeleteRangeOp
from txvbcast.wire.kv_operations import PutOp as PutOp
from txvbcast.wire.kv_operations import RangeOp as RangeOp

_ESCAPE: Final = re.compile(r"[\udc80-\udcff]")


class AnyLease(Protocol):
    """A lease of any of the clients."""

    id: int
    ttl: int


def when(
    key: str | None = None,
    *,
    prefix: str | None = None,
    version: int | None = None,
    revision: int | None = None,
    create_revision: int | None = None,
    writes: int | None = None,
    lease: int | AnyLease | None = None,
    value: bytes | str | None = None,
    relation: str = "=",
) -> Compare:
    """Build a condition on one attribute of a key, or of every key that starts with ``prefix``.

    Specify exactly one of the attributes ``version``, ``revision``, ``create_revision``, ``writes``, ``lease`` and
    ``value``. For a missing key, all numeric attributes are 0, and no condition on ``value`` holds.

    :param relation: ``=``, ``!=``, ``<`` or ``>``.
    :raises TypeError: an argument has the wrong type.
    :raises ValueError: there is not exactly one attribute and exactly one of ``key`` and ``prefix``, or the relation is
        unknown.
    """
    numbers = {
        Target.SEQ: version,
        Target.MODIFIED: revision,
        Target.CREATED: create_revision,
        Target.VERSION: writes,
        Target.LEASE: None if lease is None else _lease_id(lease),
    }
    given: list[tuple[Target, int | bytes]] = [
        (target, _number(target.value, number)) for target, number in numbers.items() if number is not None
    ]
    if value is not None:
        given.append((Target.VALUE, _bytes(value)))
    if len(given) != 1:
        raise ValueError(
            "a condition needs exactly one of version, revision, create_revision, writes, lease and value, "
            f"got {len(given)}"
        )
    if (key is None) == (prefix is None):
        raise ValueError("a condition needs exactly one of key and prefix")
    key_range = (
        range_of(_key(key)) if key is not None else range_of_prefix(arguments.text("prefix", prefix or "").encode())
    )
    return Compare(*key_range, given[0][0], Relation(relation), given[0][1])


def put(key: str, value: bytes | str, lease: int | AnyLease = 0) -> PutOp:
    """Build an operation that sets a key.

    :param lease: a lease whose expiry deletes the key, or its ID, or 0 for none.
    :raises TypeError: an argument has the wrong type.
    :raises ValueError: the key or lease ID is invalid.
    """
    return PutOp(_key(key), _bytes(value), _lease_id(lease))


def get(key: str) -> RangeOp:
    """Build an operation that reads a key.

    :raises TypeError: the key is not a str.
    :raises ValueError: the key is invalid.
    """
    return RangeOp(*range_of(_key(key)))


def items(prefix: str) -> RangeOp:
    """Build an operation that reads up to 1000 keys that start with ``prefix``.

    :raises TypeError: the prefix is not a str.
    """
    return RangeOp(*range_of_prefix(arguments.text("prefix", prefix).encode()))


def delete(key: str) -> DeleteRangeOp:
    """Build an operation that deletes a key.

    :raises TypeError: the key is not a str.
    :raises ValueError: the key is invalid.
    """
    return DeleteRangeOp(*range_of(_key(key)))


def delete_prefix(prefix: str) -> DeleteRangeOp:
    """Build an operation that deletes all keys that start with ``prefix``.

    :raises TypeError: the prefix is not a str.
    """
    return DeleteRangeOp(*range_of_prefix(arguments.text("prefix", prefix).encode()))


def _lease_id(lease: int | AnyLease) -> int:
    lease_id: Any = getattr(lease, "id", lease)
    return _number("lease", lease_id)


def _key(key: str) -> bytes:
    """Encode a key. Surrogate escapes stand for bytes that are not UTF-8, as in listings and watches."""
    checked_key(_ESCAPE.sub("?", key) if isinstance(key, str) else key)
    return key.encode(errors="surrogateescape")


def _bytes(value: bytes | str) -> bytes:
    return arguments.text("value", value).encode() if isinstance(value, str) else arguments.data("value", value)


def _number(name: str, number: int) -> int:
    if not 0 <= arguments.whole_number(name, number) <= NUMBER_MAX:
        raise ValueError(f"{name} must be from 0 to 2^63-1, got {number}")
    return number
