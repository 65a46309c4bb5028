"""Transactions on several keys as JSON: what is compared, and what is done then or else."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Annotated, Any, Final

import msgspec

from txvbcast.api.http.parsing import either, shaped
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
Steps = Annotated[list[dict[str, Any]], msgspec.Meta(max_length=OPERATIONS_MAX)]


class _Body(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    pass


class Condition(_Body, frozen=True):
    """What has to be so of a key, or of every key with some prefix: one fact."""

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
    """POST /v1/kv."""

    conditions: Annotated[list[Condition], msgspec.Meta(max_length=OPERATIONS_MAX)] = []
    then: Steps = []
    otherwise: Steps = []


class PutStep(_Body, frozen=True):
    """Sets a key."""

    put: Key
    value: str | None = None
    value_b64: str | None = None
    lease: Number = 0


class GetStep(_Body, frozen=True):
    """Reads a key."""

    get: Key


class ListStep(_Body, frozen=True):
    """Reads all keys with a prefix."""

    list: str


class DeleteStep(_Body, frozen=True):
    """Removes a key."""

    delete: Key


class DeletePrefixStep(_Body, frozen=True):
    """Removes all keys with a prefix."""

    delete_prefix: str


_STEPS: Final[Mapping[str, tuple[type[msgspec.Struct], Callable[[Any, str], Step]]]] = {
    "put": (
        PutStep,
        lambda step, place: PutOp(
            step.put.encode(), either("value", step.value, step.value_b64, f"{place}."), step.lease
        ),
    ),
    "get": (GetStep, lambda step, place: RangeOp(*range_of(step.get.encode()))),
    "list": (ListStep, lambda step, place: RangeOp(*range_of_prefix(step.list.encode()))),
    "delete": (DeleteStep, lambda step, place: DeleteRangeOp(*range_of(step.delete.encode()))),
    "delete_prefix": (
        DeletePrefixStep,
        lambda step, place: DeleteRangeOp(*range_of_prefix(step.delete_prefix.encode())),
    ),
}
_FACTS: Final[Mapping[str, Target]] = {
    "version": Target.SEQ,
    "revision": Target.MODIFIED,
    "create_revision": Target.CREATED,
    "writes": Target.VERSION,
    "lease": Target.LEASE,
    "value": Target.VALUE,
    "value_b64": Target.VALUE,
}


def transaction(body: TransactionBody) -> TxnCommand:
    """What the store is to perform.

    :raises Problem: a condition or a step makes no sense.
    """
    compares = tuple(_compare(each, f"if[{place}]") for place, each in enumerate(body.conditions))
    then, otherwise = _steps(body.then, "then"), _steps(body.otherwise, "else")
    return TxnCommand((Txn(compares, len(then), len(otherwise)), *then, *otherwise))


def _steps(documents: Sequence[dict[str, Any]], name: str) -> list[Step]:
    return [_step(document, f"{name}[{place}]") for place, document in enumerate(documents)]


def _step(document: dict[str, Any], place: str) -> Step:
    verbs = [verb for verb in _STEPS if verb in document]
    if len(verbs) != 1:
        raise bad_field(place, f"expected exactly one of {', '.join(_STEPS)}, got {', '.join(document) or 'nothing'}")
    shape, make = _STEPS[verbs[0]]
    return make(shaped(document, shape, place), place)


def _compare(condition: Condition, place: str) -> Compare:
    if (condition.key is None) == (condition.prefix is None):
        raise bad_field(place, "expected exactly one of key and prefix")
    given = [name for name in _FACTS if getattr(condition, name) is not None]
    if len(given) != 1:
        raise bad_field(place, f"expected exactly one of {', '.join(_FACTS)}, got {', '.join(given) or 'none'}")
    target = _FACTS[given[0]]
    operand: int | bytes = getattr(condition, given[0])
    if target is Target.VALUE:
        operand = either("value", condition.value, condition.value_b64, f"{place}.")
    if condition.key is not None:
        return Compare(*range_of(condition.key.encode()), target, condition.relation, operand)
    return Compare(*range_of_prefix((condition.prefix or "").encode()), target, condition.relation, operand)
