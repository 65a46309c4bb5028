"""Measure the time from a put until every subscriber of a prefix is notified."""

import asyncio
import statistics
import time
from collections.abc import Mapping, Sequence
from typing import Any

import attrs

from txvbcast.api.etcd.proto.messages import WatchCreateRequest, WatchRequest
from txvbcast.bench import host_info
from txvbcast.bench.etcd_client import EtcdClient, connected
from txvbcast.bench.load import RESPONSE_TIMEOUT_S, LoadFailed
from txvbcast.bench.load_etcd import PREFIX, PREFIX_END, put

PUT_PATH = "/etcdserverpb.KV/Put"
WATCH_PATH = "/etcdserverpb.Watch/Watch"
#: The number of watches that are opened at once, so that a busy machine confirms each in time.
OPENING_MAX = 1000


@attrs.frozen
class WatchLatencies:
    """The watch notification latencies of a series of sequential puts.

    :ivar system: ``txvbcast`` or ``etcd``.
    :ivar times_ms: for each put, the time until the last subscriber was notified.
    :ivar server_ms: the total CPU time of all servers per put, where available.
    :ivar cores: the CPU use of this process, which runs all the subscribers.
    """

    system: str
    watchers: int
    times_ms: tuple[float, ...]
    server_ms: float
    cores: float

    @property
    def median_ms(self) -> float:
        """The median time to notify all subscribers of a put."""
        return statistics.median(self.times_ms)

    @property
    def worst_ms(self) -> float:
        """The longest time to notify all subscribers of a put."""
        return max(self.times_ms)


class SubscriberGroup:
    """Counts the messages that a group of subscribers receives, and waits until an expected total is reached."""

    def __init__(self, clients: Sequence[EtcdClient]) -> None:
        self._clients = clients
        self._missing = 0
        self._complete = asyncio.Event()
        self._complete_s = 0.0

    def expect(self, count: int) -> None:
        """Reset the counter to wait for ``count`` messages."""
        self._missing = count
        self._complete.clear()

    def on_message(self, message: bytes) -> None:
        """Count one received message."""
        self._missing -= 1
        if not self._missing:
            self._complete_s = time.monotonic()
            self._complete.set()

    async def complete(self) -> float:
        """Wait for the last expected message, and return its arrival time.

        :raises LoadFailed: on timeout.
        """
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await self._complete.wait()
        except TimeoutError:
            errors = [client.stream_error for client in self._clients if client.stream_error]
            why = errors[0] if errors else f"{self._missing} received no message within {RESPONSE_TIMEOUT_S:.0f} s"
            raise LoadFailed(f"watchers: {why}") from None
        return self._complete_s


def watch(key: bytes, end: bytes = b"") -> Any:
    """Return a request that watches ``key``, or the range from ``key`` to ``end``."""
    return WatchRequest(create_request=WatchCreateRequest(key=key, range_end=end))


async def open_watches(clients: Sequence[EtcdClient], requests: Sequence[Any]) -> SubscriberGroup:
    """Open each watch on its own stream, as separate clients would, and wait until all are confirmed.

    :raises LoadFailed: if a watch is not confirmed in time.
    """
    group = SubscriberGroup(clients)
    for begin in range(0, len(requests), OPENING_MAX):
        batch = requests[begin : begin + OPENING_MAX]
        group.expect(len(batch))
        for number, request in enumerate(batch, begin):
            clients[number % len(clients)].open_stream(WATCH_PATH, request, group.on_message)
        await group.complete()
    return group


async def measure_watches(
    system: str, servers: Mapping[str, int], watchers: int, connections: int, keys: Sequence[bytes], value: bytes
) -> WatchLatencies:
    """Put the keys one at a time, and measure how long it takes to notify all subscribers of each put.

    :param servers: the process ID of each server, by address. The subscribers are spread over all servers, and the
        first server receives the puts.
    :raises LoadFailed: if a subscriber misses a put, or a server is unreachable.
    """
    times_ms, targets = [], tuple(servers)
    async with connected(targets, connections) as clients, connected(targets, 1) as (writer,):
        group = await open_watches(clients, [watch(PREFIX, PREFIX_END)] * watchers)
        began_s, cpu_s, servers_s = time.monotonic(), time.process_time(), _cpu_s(servers)
        for key in keys:
            group.expect(watchers)
            put_s = time.monotonic()
            response = asyncio.ensure_future(writer.call(PUT_PATH, put(key, value)))
            times_ms.append((await group.complete() - put_s) * 1000)
            await response
        cores = (time.process_time() - cpu_s) / (time.monotonic() - began_s)
        server_ms = (_cpu_s(servers) - servers_s) * 1000 / len(keys)
    return WatchLatencies(system, watchers, tuple(times_ms), server_ms, cores)


def _cpu_s(servers: Mapping[str, int]) -> float:
    """Return the servers' total CPU time so far, ignoring those for which it is unavailable."""
    return sum(host_info.cpu_s(pid) or 0.0 for pid in servers.values())
