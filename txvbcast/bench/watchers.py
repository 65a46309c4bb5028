"""How long it takes until every watcher of a prefix has heard of a put."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections.abc import Mapping, Sequence
from typing import Any

import attrs

from txvbcast.api.etcd.proto.messages import WatchCreateRequest, WatchRequest
from txvbcast.bench import host_info
from txvbcast.bench.etcd_client import EtcdClient, connected
from txvbcast.bench.load import ANSWER_S, LoadFailed
from txvbcast.bench.load_etcd import PREFIX, PREFIX_END, put

PUT_PATH = "/etcdserverpb.KV/Put"
WATCH_PATH = "/etcdserverpb.Watch/Watch"


@attrs.frozen
class WatchLatencies:
    """What came of some puts, one after the other.

    :ivar system: ``txvbcast``, or the name of a peer.
    :ivar times_ms: of each, until the last watcher had heard of it.
    :ivar server_ms: processor time of all servers for each put, as far as the system says it.
    :ivar cores: that this process, which holds all watchers, used meanwhile.
    """

    system: str
    watchers: int
    times_ms: tuple[float, ...]
    server_ms: float
    cores: float

    @property
    def median_ms(self) -> float:
        """Of the puts."""
        return statistics.median(self.times_ms)

    @property
    def worst_ms(self) -> float:
        """Of the puts."""
        return max(self.times_ms)


class WatcherGroup:
    """Waits until so many messages have come."""

    def __init__(self, clients: Sequence[EtcdClient]) -> None:
        self._clients = clients
        self._missing = 0
        self._complete = asyncio.Event()
        self._complete_s = 0.0

    def expect(self, count: int) -> None:
        """Count anew."""
        self._missing = count
        self._complete.clear()

    def hear(self, message: bytes) -> None:
        """One has come."""
        self._missing -= 1
        if not self._missing:
            self._complete_s = time.monotonic()
            self._complete.set()

    async def complete(self) -> float:
        """Wait for the last one; when it came.

        :raises LoadFailed: it does not come.
        """
        try:
            async with asyncio.timeout(ANSWER_S):
                await self._complete.wait()
        except TimeoutError:
            faults = [client.fault for client in self._clients if client.fault]
            why = faults[0] if faults else f"{self._missing} had heard nothing after {ANSWER_S:.0f} s"
            raise LoadFailed(f"watchers: {why}") from None
        return self._complete_s


def watch(key: bytes, end: bytes = b"") -> Any:
    """A request that watches a key, or all from there to ``end``."""
    return WatchRequest(create_request=WatchCreateRequest(key=key, range_end=end))


async def open_watches(clients: Sequence[EtcdClient], requests: Sequence[Any]) -> WatcherGroup:
    """Begin watches, each with a stream of its own as separate programs have them, and wait until all watch.

    :raises LoadFailed: they do not come to that.
    """
    audience = WatcherGroup(clients)
    audience.expect(len(requests))
    for number, request in enumerate(requests):
        clients[number % len(clients)].open_stream(WATCH_PATH, request, audience.hear)
    await audience.complete()
    return audience


async def measure_watchers(
    system: str, servers: Mapping[str, int], watchers: int, connections: int, keys: Sequence[bytes], value: bytes
) -> WatchLatencies:
    """Put one key after the other, each when all have heard of the one before.

    :param servers: their addresses and process ids; the watchers are spread over them, and the first one gets the puts.
    :raises LoadFailed: a watcher does not hear of a put, or a server cannot be reached.
    """
    times_ms, targets = [], tuple(servers)
    async with connected(targets, connections) as clients, connected(targets, 1) as (writer,):
        audience = await open_watches(clients, [watch(PREFIX, PREFIX_END)] * watchers)
        began_s, cpu_s, servers_s = time.monotonic(), time.process_time(), _cpu_s(servers)
        for key in keys:
            audience.expect(watchers)
            put_s = time.monotonic()
            answer = asyncio.ensure_future(writer.call(PUT_PATH, put(key, value)))
            times_ms.append((await audience.complete() - put_s) * 1000)
            await answer
        cores = (time.process_time() - cpu_s) / (time.monotonic() - began_s)
        server_ms = (_cpu_s(servers) - servers_s) * 1000 / len(keys)
    return WatchLatencies(system, watchers, tuple(times_ms), server_ms, cores)


def _cpu_s(servers: Mapping[str, int]) -> float:
    """What all have used so far, as far as the system says it."""
    return sum(host_info.cpu_s(pid) or 0.0 for pid in servers.values())
