"""What a transaction on several keys compares and does; :meth:`Client.txn` takes them."""

from __future__ import annotations

from txvbcast.wire import arguments
from txvbcast.wire.key_names import range_of, range_of_prefix
from txvbcast.wire.kv import checked_key
from txvbcast.wire.kv_operations import NUMBER_MAX, Compare, DeleteRangeOp, PutOp, RangeOp, Relation, Target


def when(
    key: str | None = None,
    *,
    prefix: str | None = None,
    version: int | None = None,
    revision: int | None = None,
    create_revision: int | None = None,
    writes: int | None = None,
    lease: int | None = None,
    value: bytes | str | None = None,
    relation: str = "=",
) -> Compare:
    """A condition on one fact of a key, or of every key that starts with ``prefix``.

    A key that is not there has version 0, and zeros for all other numbers; no condition on a value holds for it.

    :param relation: ``=``, ``!=``, ``<`` or ``>``.
    :raises TypeError: an argument has another type.
    :raises ValueError: not exactly one of ``key`` and ``prefix``, or of the facts, is given; no such relation.
    """
    numbers = {
        Target.SEQ: version,
        Target.MODIFIED: revision,
        Target.CREATED: create_revision,
        Target.VERSION: writes,
        Target.LEASE: lease,
    }
    given: list[tuple[Target, int | bytes]] = [
        (target, _number(target.value, number)) for target, number in numbers.items() if number is not None
    ]
    if value is not None:
        given.append((Target.VALUE, _bytes(value)))
    if len(given) != 1:
        raise ValueError(
            "a condition is on exactly one of version, revision, create_revision, writes, lease and value, "
            f"here are {len(given)}"
        )
    if (key is None) == (prefix is None):
        raise ValueError("a condition is on a key, or on all keys with a prefix: give one of both")
    span = range_of(_key(key)) if key is not None else range_of_prefix(arguments.text("prefix", prefix or "").encode())
    return Compare(*span, given[0][0], Relation(relation), given[0][1])


def put(key: str, value: bytes | str, lease: int = 0) -> PutOp:
    """Sets a key; with the id of a lease it is deleted when that ends.

    :raises TypeError: an argument has another type.
    :raises ValueError: the key cannot be one.
    """
    return PutOp(_key(key), _bytes(value), _number("lease", lease))


def get(key: str) -> RangeOp:
    """Reads a key.

    :raises TypeError: it is not a str.
    :raises ValueError: it cannot be a key.
    """
    return RangeOp(*range_of(_key(key)))


def items(prefix: str) -> RangeOp:
    """Reads the keys that start with ``prefix``, up to 1000.

    :raises TypeError: it is not a str.
    """
    return RangeOp(*range_of_prefix(arguments.text("prefix", prefix).encode()))


def delete(key: str) -> DeleteRangeOp:
    """Removes a key.

    :raises TypeError: it is not a str.
    :raises ValueError: it cannot be a key.
    """
    return DeleteRangeOp(*range_of(_key(key)))


def delete_prefix(prefix: str) -> DeleteRangeOp:
    """Removes all keys that start with ``prefix``.

    :raises TypeError: it is not a str.
    """
    return DeleteRangeOp(*range_of_prefix(arguments.text("prefix", prefix).encode()))


def _key(key: str) -> bytes:
    return checked_key(key).encode()


def _bytes(value: bytes | str) -> bytes:
    return arguments.text("value", value).encode() if isinstance(value, str) else arguments.data("value", value)


def _number(name: str, number: int) -> int:
    if not 0 <= arguments.whole_number(name, number) <= NUMBER_MAX:
        raise ValueError(f"{name} must be from 0 to 2^63-1, got {number}")
    return number
