"""Parse the JSON form of a multi-key transaction: its conditions and its ``then`` and ``else`` operations."""

from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Final

import msgspec

from txvbcast.api.http.parsing import convert, either
from txvbcast.api.http.problems import bad_field
from txvbcast.wire.key_names import range_of, range_of_prefix
from txvbcast.wire.kv import KEY_CHARS_MAX
from txvbcast.wire.kv_operations import (
    NUMBER_MAX,
    OPERATIONS_MAX,
    Compare,
    DeleteRangeOp,
    PutOp,
    RangeOp,
    Relation,
    Step,
    Target,
    Txn,
    TxnCommand,
)

Key = Annotated[str, msgspec.Meta(min_length=1, max_length=KEY_CHARS_MAX)]
Number = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]
Operations = Annotated[list[dict[str, Any]], msgspec.Meta(max_length=OPERATIONS_MAX)]


class _Body(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    pass


class Condition(_Body, frozen=True):
    """A comparison of one attribute of a key, or of every key with a prefix."""

    key: Key | None = None
    prefix: str | None = None
    relation: Relation = Relation.EQUAL
    version: Number | None = None
    revision: Number | None = None
    create_revision: Number | None = None
    writes: Number | None = None
    lease: Number | None = None
    value: str | None = None
    value_b64: str | None = None


class TransactionBody(_Body, frozen=True, rename={"conditions": "if", "otherwise": "else"}):
    """The body of ``POST /v1/kv``."""

    conditions: Annotated[list[Condition], msgspec.Meta(max_length=OPERATIONS_MAX)] = []
    then: Operations = []
    otherwise: Operations = []


class PutBody(_Body, frozen=True):
    """An operation that sets a key."""

    put: Key
    value: str | None = None
    value_b64: str | None = None
    lease: Number = 0


class GetBody(_Body, frozen=True):
    """An operation that reads a key."""

    get: Key


class ListBody(_Body, frozen=True):
    """An operation that reads all keys with a prefix."""

    list: str


class DeleteBody(_Body, frozen=True):
    """An operation that deletes a key."""

    delete: Key


class DeletePrefixBody(_Body, frozen=True):
    """An operation that deletes all keys with a prefix."""

    delete_prefix: str


_OPERATIONS: Final[Mapping[str, tuple[type[msgspec.Struct], Callable[[Any, str], Step]]]] = {
    "put": (
        PutBody,
        lambda op, path: PutOp(op.put.encode(), either("value", op.value, op.value_b64, f"{path}."), op.lease),
    ),
    "get": (GetBody, lambda op, path: RangeOp(*range_of(op.get.encode()))),
    "list": (ListBody, lambda op, path: RangeOp(*range_of_prefix(op.list.encode()))),
    "delete": (DeleteBody, lambda op, path: DeleteRangeOp(*range_of(op.delete.encode()))),
    "delete_prefix": (
        DeletePrefixBody,
        lambda op, path: DeleteRangeOp(*range_of_prefix(op.delete_prefix.encode())),
    ),
}
_TARGETS: Final[Mapping[str, Target]] = {
    "version": Target.SEQ,
    "revision": Target.MODIFIED,
    "create_revision": Target.CREATED,
    "writes": Target.VERSION,
    "lease": Target.LEASE,
    "value": Target.VALUE,
    "value_b64": Target.VALUE,
}


def transaction(body: TransactionBody) -> TxnCommand:
    """Convert a request body to a transaction command.

    :raises Problem: if a condition or an operation is invalid.
    """
    compares = tuple(_compare(each, f"if[{index}]") for index, each in enumerate(body.conditions))
    then, otherwise = _operations(body.then, "then"), _operations(body.otherwise, "else")
    return TxnCommand((Txn(compares, len(then), len(otherwise)), *then, *otherwise))


def _operations(documents: Sequence[dict[str, Any]], name: str) -> list[Step]:
    return [_operation(document, f"{name}[{index}]") for index, document in enumerate(documents)]


def _operation(document: dict[str, Any], path: str) -> Step:
    verbs = [verb for verb in _OPERATIONS if verb in document]
    if len(verbs) != 1:
        raise bad_field(
            path, f"expected exactly one of {', '.join(_OPERATIONS)}, got {', '.join(document) or 'nothing'}"
        )
    shape, make = _OPERATIONS[verbs[0]]
    return make(convert(document, shape, path), path)


def _compare(condition: Condition, path: str) -> Compare:
    if (condition.key is None) == (condition.prefix is None):
        raise bad_field(path, "expected exactly one of key and prefix")
    given = [name for name in _TARGETS if getattr(condition, name) is not None]
    if len(given) != 1:
        raise bad_field(path, f"expected exactly one of {', '.join(_TARGETS)}, got {', '.join(given) or 'none'}")
    target = _TARGETS[given[0]]
    operand: int | bytes = getattr(condition, given[0])
    if target is Target.VALUE:
        operand = either("value", condition.value, condition.value_b64, f"{path}.")
    if condition.key is not None:
        return Compare(*range_of(condition.key.encode()), target, condition.relation, operand)
    return Compare(*range_of_prefix((condition.prefix or "").encode()), target, condition.relation, operand)
