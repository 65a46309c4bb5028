"""Build etcd's Range and RangeStream responses in small chunks, so that a large range does not block the reactor."""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from heapq import merge
from itertools import chain, islice
from operator import attrgetter
from typing import Any, Final, cast

import attrs

from txvbcast.api.etcd.convert import fill
from txvbcast.api.etcd.proto.messages import KeyValue, RangeRequest, RangeResponse, RangeStreamResponse, ResponseHeader
from txvbcast.api.grpc.calls import CallStatus, Code
from txvbcast.kv import pinned_ranges
from txvbcast.kv.listing import Listing
from txvbcast.kv.pinned_ranges import PinnedRange, PinnedRanges
from txvbcast.kv.reader import Row
from txvbcast.runtime.steps import Steps
from txvbcast.wire.key_names import key_of

#: The number of keys scanned per step, and the limits on the keys and bytes in one chunk. The allocator returns the
#: buffers of larger chunks to the kernel, so each of them would cause page faults.
ROWS_AT_ONCE: Final = 1000
CHUNK_KEYS: Final = 500
CHUNK_BYTES: Final = 112 << 10

REVISION_FILTERS: Final = attrgetter(
    "min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision"
)


_BY_KEY: Final = RangeRequest.KEY
_DESCEND: Final = RangeRequest.DESCEND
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
    count = len(found)
    rows, length, has_more = yield from _returned_rows(request, found)
    returned = [*rows] if length < ROWS_AT_ONCE else (yield from _collect(rows))
    del found
    last, has_values, rows = RangeResponse(), not request.keys_only, iter(returned)
    if fill_chunk(last.kvs.add, rows, has_values) < len(returned):
        while last.kvs:
            yield last
            last = RangeResponse()
            fill_chunk(last.kvs.add, rows, has_values)
    last.header.CopyFrom(header)
    last.more, last.count = has_more, count
    yield last


def range_messages(
    request: RangeRequest, found: Listing, header: ResponseHeader, pins: PinnedRanges
) -> Steps[RangeMessages]:
    """Pin the keys of the response to a RangeStream request, given the keys found in its range."""
    count = len(found)
    rows, returned, has_more = yield from _without_chunks(_returned_rows(request, found))
    revision = request.revision if request.revision > 0 else header.revision
    pinned, pinning = pins.pin(rows, revision, not request.keys_only)
    yield from pinning
    is_single = returned <= CHUNK_KEYS and pinned.size_bytes < CHUNK_BYTES
    return RangeMessages(pinned, is_single, pins, RangeResponse(header=header, more=has_more, count=count))


@attrs.define
class RangeMessages:
    """Builds the messages of a RangeStream response; see :class:`~txvbcast.api.grpc.streamed.StreamedResponse`.

    As in etcd, only the last message has the header, ``more`` and ``count``, and only an empty result has a message
    without keys.

    :ivar is_single: whether the response is one small message.
    """

    pinned: PinnedRange
    is_single: bool
    _pins: PinnedRanges
    _ending: RangeResponse | None

    def sending(self, fail: Callable[[CallStatus], None]) -> AbstractContextManager[None]:
        """Return the context in which to send the messages. It calls ``fail`` if the client reads too slowly."""
        return self._pins.sending(self.pinned, lambda: fail(_too_slow(self.pinned.revision)))

    def next_message(self) -> tuple[RangeStreamResponse, bytes] | None:
        """Return the next message and its last value, which alone can be large. Return None after the last message."""
        if self._ending is None:
            return None
        message = RangeStreamResponse()
        fill_chunk(message.range_response.kvs.add, iter(self.pinned), self.pinned.has_values)
        if self.pinned.is_empty:
            message.range_response.MergeFrom(self._ending)
            self._ending = None
        return message, self.pinned.last_value


def _too_slow(revision: int) -> CallStatus:
    return CallStatus(
        Code.RESOURCE_EXHAUSTED,
        f"etcdserver: the stream of revision {revision} was read too slowly: the overwritten values that this node "
        f"keeps for streams exceed {pinned_ranges.KEPT_BYTES_MAX} bytes; list the keys again, and read faster or in "
        "smaller ranges",
    )


def _without_chunks[Result](steps: Generator[RangeResponse, None, Result]) -> Steps[Result]:
    """Yield None in place of each empty chunk of ``steps``, and return its result."""
    try:
        while True:
            next(steps)
            yield None
    except StopIteration as end:
        return cast(Result, end.value)


def _returned_rows(
    request: RangeRequest, found: Listing
) -> Generator[RangeResponse, None, tuple[Iterator[Row], int, bool]]:
    """Return the keys of a response, their number, and whether its limit has cut off others.

    Yield an empty chunk after each step. An open listing records every write, so the keys must be consumed before the
    response can wait for its client.
    """
    passed = len(found)
    rows: Iterable[Row]
    if request.count_only:
        rows, passed = (), 0
    elif request.sort_target == _BY_KEY and not any(REVISION_FILTERS(request)):
        rows = reversed(found) if request.sort_order == _DESCEND else found
    else:
        rows, passed = yield from _select(request, found)
    returned = min(passed, request.limit) if request.limit > 0 else passed
    return islice(rows, returned), returned, returned < passed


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
