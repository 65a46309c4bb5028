"""What came of a transaction on several keys: what was read follows from the history of the store."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Final

import attrs

from txvbcast.wire.kv_operations import OpResponse, RangeOp, Step, TxnCommand
from txvbcast.wire.kv_values import StoredValue

#: Of one step that reads many keys: more are left out, and it is said that there are more.
KEYS_MAX: Final = 1000
VALUES_BYTES_MAX: Final = 4 << 20


@attrs.frozen
class OpResult:
    """Of a step that was done.

    :ivar count: how many keys it has changed.
    :ivar keys: what it has read; None: that is not known any more, because the transaction was performed long ago.
    :ivar has_more: there were more keys than that.
    """

    step: Step
    count: int
    keys: Sequence[tuple[str, StoredValue]] | None = ()
    has_more: bool = False


def results(store: Any, transaction: TxnCommand, chosen: OpResponse) -> Iterator[OpResult]:
    """Of each step that was done, in order.

    :param transaction: a single choice, and its steps.
    :param chosen: what came of that choice.
    """
    for step, done in zip(transaction.chosen(chosen.succeeded), chosen.steps, strict=True):
        if isinstance(step, RangeOp):
            yield OpResult(step, 0, *read(store, step.key, step.end, done.place))
        else:
            yield OpResult(step, done.count)


def read(
    store: Any, key: bytes, end: bytes | None, place: int | None
) -> tuple[Sequence[tuple[str, StoredValue]] | None, bool]:
    """The first keys of a span, as they were after so many changes, and whether there are more; None: forgotten."""
    if place is not None and place < store.history.begin:
        return None, False
    found = store.between(key, end, place)
    return list(_first(found)), next(found, None) is not None


def _first(found: Iterable[tuple[str, StoredValue]]) -> Iterator[tuple[str, StoredValue]]:
    """As many as one step may show; at least one, if there is one."""
    size_bytes = 0
    for count, (name, value) in enumerate(found, start=1):
        yield name, value
        size_bytes += len(value.value)
        if count == KEYS_MAX or size_bytes >= VALUES_BYTES_MAX:
            return
