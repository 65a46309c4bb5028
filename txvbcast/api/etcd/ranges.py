"""Build etcd's Range response in small chunks, so that a large range does not block the reactor."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from heapq import merge
from itertools import chain, islice
from typing import Any, Final

from txvbcast.api.etcd.convert import fill
from txvbcast.api.etcd.proto.messages import KeyValue, RangeRequest, RangeResponse, ResponseHeader
from txvbcast.kv.listing import Listing
from txvbcast.kv.reader import Row
from txvbcast.wire.key_names import key_of

#: The number of keys scanned per step, and the limits on the keys and bytes in one chunk. The allocator returns the
#: buffers of larger chunks to the kernel, so each of them would cause page faults.
ROWS_AT_ONCE: Final = 1000
CHUNK_KEYS: Final = 500
CHUNK_BYTES: Final = 112 << 10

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


def range_chunks(request: RangeRequest, found: Listing, header: ResponseHeader) -> Iterator[RangeResponse]:
    """Yield the response to a Range request in chunks, given the keys found in its range.

    Merging the chunks gives the whole response; see :class:`~txvbcast.api.grpc.calls.ChunkedResponse`.
    """
    count = passed = len(found)
    rows: Iterable[Row]
    if request.count_only:
        rows, passed = (), 0
    elif request.sort_target == RangeRequest.KEY and not _bounds(request):
        rows = reversed(found) if request.sort_order == RangeRequest.DESCEND else found
    else:
        rows, passed = yield from _select(request, found)
    returned = min(passed, request.limit) if request.limit > 0 else passed
    # An open listing records every write, so it is closed before the response can wait for its client.
    rows, remaining = iter((yield from _collect(islice(rows, returned)))), returned
    del found
    last = _chunk(islice(rows, returned), not request.keys_only)
    if len(last.kvs) < returned:
        while last.kvs:
            remaining -= len(last.kvs)
            yield last
            last = _chunk(islice(rows, remaining), not request.keys_only)
    last.header.CopyFrom(header)
    last.more, last.count = returned < passed, count
    yield last


def _collect(rows: Iterator[Row]) -> Generator[RangeResponse, None, list[Row]]:
    """Return the rows as a list, yielding an empty chunk after each step."""
    collected: list[Row] = []
    while run := [*islice(rows, ROWS_AT_ONCE)]:
        collected += run
        if len(run) == ROWS_AT_ONCE:
            yield RangeResponse()
    return collected


def _chunk(rows: Iterator[Row], has_values: bool) -> RangeResponse:
    chunk = RangeResponse()
    fill_chunk(chunk.kvs.add, rows, has_values)
    return chunk


def fill_chunk(add: Callable[[], KeyValue], rows: Iterator[Row], has_values: bool = True) -> None:
    """Fill the messages that ``add`` creates with as many of the next keys as fit in one chunk of a response."""
    size_bytes = 0
    for name, value in islice(rows, CHUNK_KEYS):
        fill(add(), name, value, has_values)
        size_bytes += len(name) + len(value.value) if has_values else len(name)
        if size_bytes >= CHUNK_BYTES:
            break


def _select(request: RangeRequest, found: Listing) -> Generator[RangeResponse, None, tuple[Iterable[Row], int]]:
    """Filter and sort keys, yielding an empty chunk after each step. Return the keys that pass, and their number."""
    target, order, bounds = request.sort_target, request.sort_order, _bounds(request)
    is_sorted = bool(order) or target != RangeRequest.KEY
    sorting: dict[str, Any] = {"key": _FIELD_GETTERS[target], "reverse": order == RangeRequest.DESCEND}
    # As in etcd, a request with a sort target but no sort order sorts only the first ``limit + 1`` keys.
    needs_all = order or bounds or not 0 < request.limit < len(found)
    candidates, runs = islice(found, None if needs_all else request.limit + 1), []
    while run := [*islice(candidates, ROWS_AT_ONCE)]:
        is_full = len(run) == ROWS_AT_ONCE
        for field, sign, bound in bounds:
            run = [row for row in run if sign * field(row) >= bound]
        runs.append(sorted(run, **sorting) if is_sorted else run)
        if is_full:
            yield RangeResponse()
    return merge(*runs, **sorting) if is_sorted else chain.from_iterable(runs), sum(map(len, runs))
