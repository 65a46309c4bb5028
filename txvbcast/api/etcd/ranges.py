"""Build etcd's Range response in small chunks, so that a large range does not block the reactor."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from heapq import merge
from itertools import chain, islice
from typing import Any, Final

from txvbcast.api.etcd.convert import key_value
from txvbcast.api.etcd.proto.messages import KeyValue, RangeRequest, RangeResponse, ResponseHeader
from txvbcast.kv.reader import Row
from txvbcast.wire.key_names import key_of

#: The number of keys scanned per step, and the limits on the keys and value bytes in one chunk.
ROWS_AT_ONCE: Final = 1000
CHUNK_KEYS: Final = 200
CHUNK_BYTES: Final = 1 << 18

_FIELD_GETTERS: Final[Mapping[int, Callable[[Row], Any]]] = {
    RangeRequest.KEY: lambda row: key_of(row[0]),
    RangeRequest.VERSION: lambda row: row[1].writes,
    RangeRequest.CREATE: lambda row: row[1].create_revision,
    RangeRequest.MOD: lambda row: row[1].mod_revision,
    RangeRequest.VALUE: lambda row: row[1].value,
}


def _bounds(request: RangeRequest) -> list[tuple[Callable[[Row], Any], int, int]]:
    """Return ``(field, sign, bound)`` for each revision filter. A key passes if ``sign * field(row) >= bound``."""
    bounds = (
        (RangeRequest.MOD, 1, request.min_mod_revision),
        (RangeRequest.MOD, -1, request.max_mod_revision),
        (RangeRequest.CREATE, 1, request.min_create_revision),
        (RangeRequest.CREATE, -1, request.max_create_revision),
    )
    return [(_FIELD_GETTERS[target], sign, sign * revision) for target, sign, revision in bounds if revision]


def range_chunks(request: RangeRequest, found: Iterator[Row], header: ResponseHeader) -> Iterator[RangeResponse]:
    """Yield the response to a Range request in chunks, given the keys found in its range.

    Merging the chunks gives the whole response; see :class:`~txvbcast.api.grpc.calls.ChunkedResponse`.
    """
    if not request.range_end and not _bounds(request):
        rows = list(found)  # the common case: a single key needs no sorting and no limit
        kvs = [] if request.count_only else _key_values(request, rows)
        yield RangeResponse(header=header, kvs=kvs, count=len(rows))
        return
    selection = _Selection(request)
    while batch := list(islice(found, ROWS_AT_ONCE)):
        selection.add(batch)
        if len(batch) == ROWS_AT_ONCE:
            yield RangeResponse()
    if request.count_only:
        yield RangeResponse(header=header, count=selection.count)
        return
    chunks = split_rows(selection.rows())
    first, second = next(chunks, []), next(chunks, None)
    rest = RangeResponse(header=header, more=selection.has_more, count=selection.count)
    if second is None:
        rest.kvs.extend(_key_values(request, first))
        yield rest
        return
    for chunk in chain((first, second), chunks):
        yield RangeResponse(kvs=_key_values(request, chunk))
    yield rest


def _key_values(request: RangeRequest, rows: list[Row]) -> list[KeyValue]:
    found = [key_value(name, value) for name, value in rows]
    if request.keys_only:
        for each in found:
            each.ClearField("value")
    return found


def split_rows(rows: Iterator[Row]) -> Iterator[list[Row]]:
    """Group keys into the chunks of a response."""
    chunk: list[Row] = []
    size_bytes = 0
    for row in rows:
        chunk.append(row)
        size_bytes += len(row[1].value)
        if len(chunk) == CHUNK_KEYS or size_bytes >= CHUNK_BYTES:
            yield chunk
            chunk, size_bytes = [], 0
    if chunk:
        yield chunk


class _Selection:
    """The keys that a Range request returns, after filtering, sorting and limiting.

    :ivar count: the number of keys in the range, before filtering and limiting.
    """

    def __init__(self, request: RangeRequest) -> None:
        target, order = request.sort_target, request.sort_order
        self.count = 0
        self._limit = request.limit if request.limit > 0 else None
        self._bounds = _bounds(request)
        self._is_sorted = bool(order) or target != RangeRequest.KEY
        self._sorting: dict[str, Any] = {"key": _FIELD_GETTERS[target], "reverse": order == RangeRequest.DESCEND}
        # As in etcd, a request with a sort target but no sort order sorts only the first ``limit + 1`` keys.
        needs_all = order or self._bounds or self._limit is None
        self._candidates_max = 0 if request.count_only else sys.maxsize if needs_all else request.limit + 1
        self._runs: list[list[Row]] = []

    def add(self, rows: list[Row]) -> None:
        """Add the next batch of keys from the range."""
        candidates = rows[: max(0, self._candidates_max - self.count)]
        self.count += len(rows)
        if self._bounds:
            candidates = [
                row for row in candidates if all(sign * field(row) >= bound for field, sign, bound in self._bounds)
            ]
        if self._is_sorted:
            candidates.sort(**self._sorting)
        self._runs.append(candidates)

    @property
    def has_more(self) -> bool:
        """Whether the limit has excluded any keys."""
        return self._limit is not None and sum(map(len, self._runs)) > self._limit

    def rows(self) -> Iterator[Row]:
        """Iterate over the selected keys, in response order."""
        rows = merge(*self._runs, **self._sorting) if self._is_sorted else chain.from_iterable(self._runs)
        return islice(rows, self._limit)
