"""Measure the reads of a large Kubernetes cluster: counts, paged lists, and quiet watches that resume."""

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import attrs

from txvbcast.api.etcd.proto.messages import (
    RangeRequest,
    RangeResponse,
    WatchCreateRequest,
    WatchRequest,
    WatchResponse,
)
from txvbcast.bench.etcd_client import EtcdClient, connected
from txvbcast.bench.load import RESPONSE_TIMEOUT_S, LoadFailed
from txvbcast.bench.load_etcd import PREFIX, PREFIX_END, keys_of

PAGE_KEYS: Final = 500
VALUE_BYTES: Final = 1024
WATCHES: Final = 500
#: The most writes after the revision of a list, and after that of the watches. Smaller stores get one per key.
LIST_WRITES: Final = 10_000
WATCH_WRITES: Final = 60_000

COUNT: Final = "count the keys"
FIRST_PAGE: Final = "first page"
ALL_PAGES: Final = "all pages"
TENTH_PAGES: Final = "all pages of a tenth of the store"
EARLIER_PAGES: Final = "all pages at an earlier revision"
RESUME: Final = "resume quiet watches"
#: Maximum times relative to etcd.
TIME_BOUNDS: Final = {COUNT: 0.5, FIRST_PAGE: 1.0, ALL_PAGES: 1.0, EARLIER_PAGES: 1.0, RESUME: 2.0}
#: Maximum time for all pages of ten times the keys, relative to the time for the smaller store.
GROWTH_BOUND: Final = 15.0


@attrs.frozen
class ReadTime:
    """The time that one system took for one kind of read."""

    system: str
    what: str
    time_ms: float


async def measure_reads(system: str, address: str, count: int, key_bytes: int) -> list[ReadTime]:
    """Fill an empty store with ``count`` keys through one server, and time each kind of read there.

    :raises LoadFailed: if a call fails or returns the wrong number of keys.
    """
    keys, value, tenth = keys_of(count, key_bytes), bytes(VALUE_BYTES), -(-count // 10)
    found = []

    async def measure(what: str, read: Callable[[], Awaitable[object]], repeats: int = 1) -> None:
        times_s = []
        for _ in range(repeats):
            began_s = time.monotonic()
            await read()
            times_s.append(time.monotonic() - began_s)
        found.append(ReadTime(system, what, 1000 * statistics.median(times_s)))

    async with connected([address], 1) as (client,):
        revision = await client.put_all(keys[:tenth], value)
        await measure(TENTH_PAGES, lambda: _list(client, revision, tenth), 3)
        revision = await client.put_all(keys[tenth:], value) or revision
        await measure(COUNT, lambda: _page(client, count_only=True), 9)
        await measure(FIRST_PAGE, lambda: _page(client), 9)
        await measure(ALL_PAGES, lambda: _list(client, revision, count), 3)
        await client.put_all(keys[:: max(1, count // LIST_WRITES)][:LIST_WRITES], value)
        await measure(EARLIER_PAGES, lambda: _list(client, revision, count))
        quiet = [b"quiet/%d" % number for number in range(WATCHES)]
        revision = await client.put_all(quiet, b"")
        await client.put_all([b"busy/%d" % (number % 100) for number in range(min(count, WATCH_WRITES))], b"")
        await client.put_all(quiet, b"")
        await measure(RESUME, lambda: _resume(client, quiet, revision + 1))
    return found


async def _page(client: EtcdClient, key: bytes = PREFIX, revision: int = 0, count_only: bool = False) -> RangeResponse:
    request = RangeRequest(key=key, range_end=PREFIX_END, limit=PAGE_KEYS, revision=revision, count_only=count_only)
    return RangeResponse.FromString(await client.call("/etcdserverpb.KV/Range", request))


async def _list(client: EtcdClient, revision: int, count: int) -> None:
    page = await _page(client, PREFIX, revision)
    listed = len(page.kvs)
    while page.more:
        page = await _page(client, page.kvs[-1].key + b"\0", revision)
        listed += len(page.kvs)
    if listed != count:
        raise LoadFailed(f"a list returned {listed} keys instead of {count}")


async def _resume(client: EtcdClient, keys: Sequence[bytes], revision: int) -> None:
    """Create one watch after the other, as etcd's Go client does, and wait until each has received its event."""
    requests = (WatchRequest(create_request=WatchCreateRequest(key=key, start_revision=revision)) for key in keys)
    missing, done = set(keys), asyncio.Event()

    def on_message(data: bytes) -> None:
        response = WatchResponse.FromString(data)
        if response.created and (request := next(requests, None)) is not None:
            client.send_request(stream, request)
        missing.difference_update(event.kv.key for event in response.events)
        if not missing:
            done.set()

    stream = client.open_stream("/etcdserverpb.Watch/Watch", next(requests), on_message)
    try:
        await asyncio.wait_for(done.wait(), RESPONSE_TIMEOUT_S)
    except TimeoutError:
        raise LoadFailed(client.stream_error or f"{len(missing)} resumed watches received no event") from None
