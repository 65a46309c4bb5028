"""What etcd's Range answers, in parts that take a moment each, however many keys there are."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from heapq import merge
from itertools import chain, islice
from typing import Any, Final

from txvbcast.api.etcd.convert import key_value
from txvbcast.api.etcd.proto.enums import SortOrder, SortTarget
from txvbcast.api.etcd.proto.messages import RangeResponse
from txvbcast.wire.key_names import key_of
from txvbcast.wire.kv_values import StoredValue

#: So many keys are looked at in one go; and so many, or so many bytes of values, are put into one part.
ROWS_AT_ONCE: Final = 1000
PART_KEYS: Final = 200
PART_BYTES: Final = 1 << 18

#: A key by its name in the store, and what it holds.
Row = tuple[str, StoredValue]

_FACTS: Final[Mapping[SortTarget, Callable[[Row], Any]]] = {
    SortTarget.KEY: lambda row: key_of(row[0]),
    SortTarget.VERSION: lambda row: row[1].count,
    SortTarget.CREATE: lambda row: row[1].created or row[1].version,
    SortTarget.MOD: lambda row: row[1].modified or row[1].version,
    SortTarget.VALUE: lambda row: row[1].value,
}
_BOUNDS: Final = (
    ("min_mod_revision", SortTarget.MOD, 1),
    ("max_mod_revision", SortTarget.MOD, -1),
    ("min_create_revision", SortTarget.CREATE, 1),
    ("max_create_revision", SortTarget.CREATE, -1),
)


def range_parts(request: Any, found: Iterator[Row], header: Any) -> Iterator[Any]:
    """The answer to a request, for which these keys were found: as
    :class:`~txvbcast.api.grpc.calls.ChunkedResponse` has it."""
    if not request.range_end and not any(getattr(request, name) for name, _, _ in _BOUNDS):
        rows = list(found)  # of most reads: one key, which has no order and meets no limit
        kvs = [] if request.count_only else _key_values(request, rows)
        yield RangeResponse(header=header, kvs=kvs, count=len(rows))
        return
    selection = _Selection(request)
    while some := list(islice(found, ROWS_AT_ONCE)):
        selection.add(some)
        if len(some) == ROWS_AT_ONCE:
            yield RangeResponse()
    if request.count_only:
        yield RangeResponse(header=header, count=selection.count)
        return
    parts = _cut(selection.rows())
    first, second = next(parts, []), next(parts, None)
    rest = RangeResponse(header=header, more=selection.has_more, count=selection.count)
    if second is None:
        rest.kvs.extend(_key_values(request, first))
        yield rest
        return
    for part in chain((first, second), parts):
        yield RangeResponse(kvs=_key_values(request, part))
    yield rest


def _key_values(request: Any, rows: list[Row]) -> list[Any]:
    found = [key_value(name, value) for name, value in rows]
    if request.keys_only:
        for each in found:
            each.ClearField("value")
    return found


def _cut(rows: Iterator[Row]) -> Iterator[list[Row]]:
    part: list[Row] = []
    size_bytes = 0
    for row in rows:
        part.append(row)
        size_bytes += len(row[1].value)
        if len(part) == PART_KEYS or size_bytes >= PART_BYTES:
            yield part
            part, size_bytes = [], 0
    if part:
        yield part


class _Selection:
    """Which keys are told, and in which order.

    :ivar count: all that were found.
    """

    def __init__(self, request: Any) -> None:
        target = SortTarget(request.sort_target)
        order = SortOrder(request.sort_order)
        self.count = 0
        self._limit = request.limit if request.limit > 0 else None
        self._bounds = [(_FACTS[fact], sign, sign * getattr(request, name)) for name, fact, sign in _BOUNDS]
        self._bounds = [bound for bound in self._bounds if bound[2]]
        self._is_sorted = bool(order) or target is not SortTarget.KEY
        self._sorting: dict[str, Any] = {"key": _FACTS[target], "reverse": order is SortOrder.DESCEND}
        # As etcd does it: who names what to sort by, and no order, has the first keys sorted, and not all.
        is_whole = order or self._bounds or self._limit is None
        self._looked_at_max = 0 if request.count_only else sys.maxsize if is_whole else request.limit + 1
        self._runs: list[list[Row]] = []

    def add(self, rows: list[Row]) -> None:
        """More were found."""
        looked_at = rows[: max(0, self._looked_at_max - self.count)]
        self.count += len(rows)
        if self._bounds:
            looked_at = [
                row for row in looked_at if all(sign * fact(row) >= bound for fact, sign, bound in self._bounds)
            ]
        if self._is_sorted:
            looked_at.sort(**self._sorting)
        self._runs.append(looked_at)

    @property
    def has_more(self) -> bool:
        """Whether the limit has cut off some."""
        return self._limit is not None and sum(map(len, self._runs)) > self._limit

    def rows(self) -> Iterator[Row]:
        """Those that are told."""
        rows = merge(*self._runs, **self._sorting) if self._is_sorted else chain.from_iterable(self._runs)
        return islice(rows, self._limit)
