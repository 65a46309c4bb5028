"""Measure the memory and CPU time that a node needs to hold many watches or leases while no keys change."""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from itertools import count as counted
from itertools import cycle

import attrs

from txvbcast.api.etcd.proto.messages import LeaseGrantRequest, LeaseKeepAliveRequest
from txvbcast.bench import host_info
from txvbcast.bench.etcd_client import EtcdClient, connected
from txvbcast.bench.load import LoadFailed
from txvbcast.bench.load_etcd import keys_of
from txvbcast.bench.watches import open_watches, watch

GRANT_PATH = "/etcdserverpb.Lease/LeaseGrant"
KEEP_ALIVE_PATH = "/etcdserverpb.Lease/LeaseKeepAlive"
#: TTL of the leases that are kept alive. Clients renew them every third of the TTL.
TTL_S = 60
#: TTL of idle leases, which must outlast the measurement.
LONG_TTL_S = 3600


@attrs.frozen
class ResourceUsage:
    """The memory and CPU use of a process.

    :ivar cores: CPU use, as a fraction of one core.
    """

    memory_bytes: int
    cores: float


@attrs.frozen
class IdleCost:
    """A node's resource use, measured with and without a large number of watches or leases.

    :ivar what: ``watches``, ``watching connections``, ``leases kept alive`` or ``idle leases``.
    """

    system: str
    what: str
    count: int
    idle: ResourceUsage
    holding: ResourceUsage

    @property
    def more_bytes(self) -> int:
        """The additional memory, in bytes, that the node uses for the watches or leases."""
        return self.holding.memory_bytes - self.idle.memory_bytes


@asynccontextmanager
async def _watches(clients: Sequence[EtcdClient], count: int) -> AsyncIterator[None]:
    await open_watches(clients, [watch(key) for key in keys_of(count)])
    yield


@asynccontextmanager
async def _idle_leases(clients: Sequence[EtcdClient], count: int) -> AsyncIterator[None]:
    await _grant(clients, count, LONG_TTL_S)
    yield


@asynccontextmanager
async def _renewed_leases(clients: Sequence[EtcdClient], count: int) -> AsyncIterator[None]:
    await _grant(clients, count, TTL_S)
    renewing = asyncio.ensure_future(_keep_alive(clients, count))
    try:
        yield
    finally:
        renewing.cancel()


#: For each kind of object, a context manager that makes a node hold a given number of them.
KINDS: dict[str, Callable[[Sequence[EtcdClient], int], AbstractAsyncContextManager[None]]] = {
    "watches": _watches,
    "leases kept alive": _renewed_leases,
    "idle leases": _idle_leases,
}


async def _grant(clients: Sequence[EtcdClient], count: int, ttl_s: int) -> None:
    """Grant leases 1 to ``count``, with one outstanding request per client."""

    async def grant(client: EtcdClient, first: int) -> None:
        for lease in range(first, count + 1, len(clients)):
            await client.call(GRANT_PATH, LeaseGrantRequest(ID=lease, TTL=ttl_s))

    await asyncio.gather(*(grant(client, first) for first, client in enumerate(clients, start=1)))


async def _keep_alive(clients: Sequence[EtcdClient], count: int) -> None:
    """Renew the leases at evenly spaced times, using one stream per client."""
    streams: dict[EtcdClient, int] = {}
    began_s, pause_s = time.monotonic(), TTL_S / 3 / count
    for number, lease in zip(counted(), cycle(range(1, count + 1))):
        client, request = clients[lease % len(clients)], LeaseKeepAliveRequest(ID=lease)
        if client in streams:
            client.send_request(streams[client], request)
        else:
            streams[client] = client.open_stream(KEEP_ALIVE_PATH, request, lambda _: None)
        await asyncio.sleep(began_s + number * pause_s - time.monotonic())


async def measure_held(
    system: str, address: str, pid: int, what: str, count: int, connections: int, seconds: float
) -> IdleCost:
    """Make a node hold ``count`` watches or leases, and measure its resource use.

    :param what: ``watches``, ``leases kept alive`` or ``idle leases``.
    :param seconds: the duration of each of the two CPU measurements.
    :raises LoadFailed: if the node rejects a request or ends a stream.
    """
    idle = await _measure_usage(pid, seconds)
    async with connected([address], connections) as clients, KINDS[what](clients, count):
        await asyncio.sleep(seconds)  # exclude the cost of creating them
        holding = await _measure_usage(pid, seconds)
        if errors := [client.stream_error for client in clients if client.stream_error]:
            raise LoadFailed(f"{count} {what}: {errors[0]}")
    return IdleCost(system, what, count, idle, holding)


async def _measure_usage(pid: int, seconds: float) -> ResourceUsage:
    """Measure a process's resource use over ``seconds``.

    :raises LoadFailed: if the process has exited.
    """
    before_s = host_info.cpu_s(pid)
    await asyncio.sleep(seconds)
    after_s, memory_bytes = host_info.cpu_s(pid), host_info.memory_bytes(pid)
    if before_s is None or after_s is None or memory_bytes is None:
        raise LoadFailed(f"cannot read the resource use of process {pid}; it may have exited")
    return ResourceUsage(memory_bytes, (after_s - before_s) / seconds)
