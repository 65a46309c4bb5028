"""Build etcd's Range response in small chunks, so that a large range does not block the reactor."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from heapq import merge
from itertools import chain, islice
from operator import attrgetter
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

_BY_KEY: Final = RangeRequest.KEY
_DESCEND: Final = RangeRequest.DESCEND
_FILTERS: Final = attrgetter("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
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
    elif request.sort_target == _BY_KEY and not any(_FILTERS(request)):
        rows = reversed(found) if request.sort_order == _DESCEND else found
    else:
        rows, passed = yield from _select(request, found)
    returned = min(passed, request.limit) if request.limit > 0 else passed
    # An open listing records every write, so it is closed before the response can wait for its client.
    rows = islice(rows, returned)
    rows = iter([*rows] if returned < ROWS_AT_ONCE else (yield from _collect(rows)))
    del found
    last, has_values = RangeResponse(), not request.keys_only
    if fill_chunk(last.kvs.add, rows, has_values) < returned:
        while last.kvs:
            yield last
            last = RangeResponse()
            fill_chunk(last.kvs.add, rows, has_values)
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


def fill_chunk(add: Callable[[], KeyValue], rows: Iterator[Row], has_values: bool = True) -> int:
    """Fill the messages that ``add`` creates with as many of the next keys as fit in one chunk. Return their number."""
    count = size_bytes = 0
    for name, value in rows:
        fill(add(), name, value, has_values)
        count += 1
        size_bytes += len(name) + len(value.value) if has_values else len(name)
        if size_bytes >= CHUNK_BYTES or count == CHUNK_KEYS:
            break
    return count


def _select(request: RangeRequest, found: Listing) -> Generator[RangeResponse, None, tuple[Iterable[Row], int]]:
    """Filter and sort keys, yielding an empty chunk after each step. Return the keys that pass, and their number."""
    target, order, bounds = request.sort_target, request.sort_order, _bounds(request)
    is_sorted = bool(order) or target != _BY_KEY
    sorting: dict[str, Any] = {"key": _FIELD_GETTERS[target], "reverse": order == _DESCEND}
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
