"""The results of a multi-key transaction. Its reads are reconstructed from the key history."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import attrs

from txvbcast.wire.kv_operations import OpResponse, RangeOp, Step, TxnCommand
from txvbcast.wire.kv_values import StoredValue

#: Limits for one range read. Further keys are omitted, and the result says that there are more.
KEYS_MAX: Final = 1000
VALUES_BYTES_MAX: Final = 4 << 20


@attrs.frozen
class OpResult:
    """The result of one executed operation.

    :ivar count: the number of keys that it changed.
    :ivar keys: the keys that it read, or None if the key history no longer reaches back to the transaction.
    :ivar has_more: whether the range had more keys than were returned.
    """

    step: Step
    count: int
    keys: Sequence[tuple[str, StoredValue]] | None = ()
    has_more: bool = False


def results(store: Any, transaction: TxnCommand, chosen: OpResponse) -> Iterator[OpResult]:
    """Yield the result of each executed operation, in order.

    :param transaction: a single ``Txn`` and its operations.
    :param chosen: the response of that ``Txn``, which says which branch was executed.
    """
    for step, done in zip(transaction.chosen(chosen.succeeded), chosen.steps, strict=True):
        if isinstance(step, RangeOp):
            yield OpResult(step, 0, *read(store, step.key, step.end, done.place))
        else:
            yield OpResult(step, done.count)


def read(
    store: Any, key: bytes, end: bytes | None, position: int | None
) -> tuple[Sequence[tuple[str, StoredValue]] | None, bool]:
    """Return the first keys of a range as of a history position, and whether there are more.

    The keys are None if that position has been dropped from the history.
    """
    if position is not None and position < store.history.begin:
        return None, False
    found = store.between(key, end, position)
    return list(_first(found)), next(found, None) is not None


def _first(found: Iterable[tuple[str, StoredValue]]) -> Iterator[tuple[str, StoredValue]]:
    """Yield the keys in ``found`` until a range read's count or size limit is reached."""
    size_bytes = 0
    for count, (name, value) in enumerate(found, start=1):
        yield name, value
        size_bytes += len(value.value)
        if count == KEYS_MAX or size_bytes >= VALUES_BYTES_MAX:
            return
