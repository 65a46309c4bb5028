"""What it costs a node to hold many watches and leases while nothing changes."""

from __future__ import annotations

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
from txvbcast.bench.watchers import open_watches, watch

GRANT_PATH = "/etcdserverpb.Lease/LeaseGrant"
KEEP_ALIVE_PATH = "/etcdserverpb.Lease/LeaseKeepAlive"
#: Of leases that are kept alive; clients do so every third of it.
TTL_S = 60
#: Of leases that only have to last.
LONG_TTL_S = 3600


@attrs.frozen
class ResourceUsage:
    """What a process takes.

    :ivar cores: part of a core.
    """

    memory_bytes: int
    cores: float


@attrs.frozen
class IdleCost:
    """What a node takes before it holds anything, and then.

    :ivar what: a key of :data:`KINDS`.
    """

    system: str
    what: str
    count: int
    idle: ResourceUsage
    holding: ResourceUsage

    @property
    def more_bytes(self) -> int:
        """Memory above that of the idle node."""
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
async def _kept_leases(clients: Sequence[EtcdClient], count: int) -> AsyncIterator[None]:
    await _grant(clients, count, TTL_S)
    keeping = asyncio.ensure_future(_keep(clients, count))
    try:
        yield
    finally:
        keeping.cancel()


#: What a node can be made to hold: for as long as the block lasts, by these clients, so many.
KINDS: dict[str, Callable[[Sequence[EtcdClient], int], AbstractAsyncContextManager[None]]] = {
    "watches": _watches,
    "leases kept alive": _kept_leases,
    "idle leases": _idle_leases,
}


async def _grant(clients: Sequence[EtcdClient], count: int, ttl_s: int) -> None:
    """Begin the leases 1 to ``count``; each client has one under way."""

    async def grant(client: EtcdClient, first: int) -> None:
        for lease in range(first, count + 1, len(clients)):
            await client.call(GRANT_PATH, LeaseGrantRequest(ID=lease, TTL=ttl_s))

    await asyncio.gather(*(grant(client, first) for first, client in enumerate(clients, start=1)))


async def _keep(clients: Sequence[EtcdClient], count: int) -> None:
    """Keep the leases alive, evenly spread over the time; each client does so in one stream."""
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
    """Let a node hold something, and see what its process takes.

    :param what: a key of :data:`KINDS`.
    :param seconds: how long its processor time is counted, before and then.
    :raises LoadFailed: the node does not take it, or does not keep it.
    """
    idle = await _use(pid, seconds)
    async with connected([address], connections) as clients, KINDS[what](clients, count):
        await asyncio.sleep(seconds)  # so that nothing counts which only beginning them takes
        holding = await _use(pid, seconds)
        if faults := [client.fault for client in clients if client.fault]:
            raise LoadFailed(f"{count} {what}: {faults[0]}")
    return IdleCost(system, what, count, idle, holding)


async def _use(pid: int, seconds: float) -> ResourceUsage:
    """What a process takes in this time.

    :raises LoadFailed: it has ended.
    """
    before_s = host_info.cpu_s(pid)
    await asyncio.sleep(seconds)
    after_s, memory_bytes = host_info.cpu_s(pid), host_info.memory_bytes(pid)
    if before_s is None or after_s is None or memory_bytes is None:
        raise LoadFailed(f"the system does not say what process {pid} takes; it may have ended")
    return ResourceUsage(memory_bytes, (after_s - before_s) / seconds)
