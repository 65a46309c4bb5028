"""Shared code for the HTTP, etcd and NATS load generators, which use asyncio connections.

Each connection has a fixed number of slots. A slot holds one outstanding transaction, and is refilled as soon as that
transaction completes.
"""

import asyncio
import functools
import itertools
import time
from collections.abc import Callable, Iterable, Sequence

from txvbcast.bench.load import RESPONSE_TIMEOUT_S, LoadCounter, LoadFailed, LoadResult, LoadSpec, run_generator, spread

#: Maximum number of concurrent connection attempts. It is smaller than a node's listen backlog.
CONNECTING_MAX = 32
#: Number of connections to each server in an etcd or NATS load.
CONNECTIONS_PER_SERVER = 4


class LoadConnection(asyncio.Protocol):
    """A connection that keeps a fixed number of transactions outstanding, one per numbered slot, during a benchmark.

    A subclass calls :meth:`opened` once transactions can be sent, and :meth:`answered` when they complete.

    :param slots: the number of slots.
    :ivar ready: a future that completes when the connection is usable, or fails with :class:`LoadFailed`.
    """

    def __init__(self, slots: int) -> None:
        self.ready: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._slots = slots
        self._transport: asyncio.Transport | None = None
        self._counter: LoadCounter | None = None
        self._sent_s: dict[int, float] = {}
        self._idle = asyncio.Event()

    # --- called by the load ---

    def begin(self, counter: LoadCounter) -> None:
        """Start generating load by sending this connection's first transactions."""
        self._counter = counter
        if self.is_open:
            self._send(range(self._slots))

    async def idle(self) -> None:
        """Wait until no transaction is outstanding. On timeout, count the remaining ones as failed."""
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                await self._idle.wait()
        except TimeoutError:
            self.give_up("no-answer", f"no response within {RESPONSE_TIMEOUT_S:.0f} s")

    @property
    def is_open(self) -> bool:
        """Whether the connection is established."""
        return self._transport is not None

    def close(self) -> None:
        """Close the connection."""
        if self._transport is not None:
            self._transport.close()

    def give_up(self, kind: str, detail: str) -> None:
        """Abort the connection, and count its outstanding transactions as failed."""
        self._fail_all(kind, detail)
        if self._transport is not None:
            self._transport.abort()

    # --- for subclasses ---

    def on_open(self) -> None:
        """Send any handshake that must precede the first transaction."""

    def write_slots(self, slots: Iterable[int]) -> None:
        """Send one new transaction for each slot number in ``slots``. Subclasses implement this for their protocol."""
        raise NotImplementedError

    def write(self, data: bytes) -> None:
        """Send bytes, unless the connection is closed."""
        if self._transport is not None:
            self._transport.write(data)

    def opened(self) -> None:
        """Mark the connection as ready for transactions."""
        if not self.ready.done():
            self.ready.set_result(None)

    def answered(self, committed: Sequence[int], failed: Sequence[tuple[int, str, str]] = ()) -> None:
        """Count completed transactions, and send a new one for each unless the measurement window has ended.

        :param committed: the slots whose transactions committed.
        :param failed: the slot, error kind and detail of each transaction that failed.
        """
        counter, now_s = self._counter, time.monotonic()
        if counter is None:
            return
        for slot in committed:
            counter.committed(self._sent_s.pop(slot), now_s)
        for slot, kind, detail in failed:
            counter.failed(self._sent_s.pop(slot), kind, detail)
        if now_s < counter.window.end_s:
            self._send([*committed, *(slot for slot, _, _ in failed)])
        elif not self._sent_s:
            self._idle.set()

    def _send(self, slots: Iterable[int]) -> None:
        self._sent_s.update(dict.fromkeys(slots, time.monotonic()))
        self.write_slots(slots)

    def _fail_all(self, kind: str, detail: str) -> None:
        if self._counter is not None:
            for sent_s in self._sent_s.values():
                self._counter.failed(sent_s, kind, detail)
        self._sent_s.clear()
        self._idle.set()
        if not self.ready.done():
            self.ready.set_exception(LoadFailed(detail))

    # --- asyncio callbacks ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Store the transport, and start the handshake."""
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self.on_open()

    def connection_lost(self, exc: Exception | None) -> None:
        """Count the outstanding transactions as failed. The connection is not reopened."""
        self._transport = None
        self._fail_all("connection-lost", str(exc or "the other side closed the connection"))


class LoadConnections:
    """A load generator that spreads its transactions over several connections.

    :param endpoints: the ``host:port`` and the protocol factory of each connection.
    """

    def __init__(self, endpoints: Sequence[tuple[str, Callable[[], LoadConnection]]]) -> None:
        self._endpoints = endpoints
        self._all: list[LoadConnection] = []

    async def connect(self) -> None:
        """Open the connections in batches, because overflowing a node's listen backlog causes delays of seconds.

        :raises LoadFailed: if a connection cannot be opened.
        """
        endpoints = iter(self._endpoints)
        while batch := tuple(itertools.islice(endpoints, CONNECTING_MAX)):
            await asyncio.gather(*(self._connect(target, make()) for target, make in batch))

    async def run(self, counter: LoadCounter) -> None:
        """Send transactions on all connections until the measurement window ends, then wait for the last responses.

        :raises LoadFailed: if connections were lost before the window began.
        """
        for connection in self._all:
            connection.begin(counter)
        await asyncio.sleep(counter.window.begin_s - time.monotonic())
        if lost := sum(not connection.is_open for connection in self._all):
            raise LoadFailed(f"{lost} of {len(self._all)} connections were lost before anything was measured")
        await asyncio.sleep(counter.window.end_s - time.monotonic())
        await asyncio.gather(*(connection.idle() for connection in self._all))

    async def close(self) -> None:
        """Close all connections."""
        for connection in self._all:
            connection.close()

    async def _connect(self, target: str, connection: LoadConnection) -> None:
        self._all.append(connection)
        host, _, port = target.rpartition(":")
        try:
            async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                loop = asyncio.get_running_loop()
                await loop.create_connection(lambda: connection, host.strip("[]"), int(port))
                await connection.ready
        except OSError as error:  # includes TimeoutError
            raise LoadFailed(
                f"node at {target}: {str(error) or f'no response within {RESPONSE_TIMEOUT_S:.0f} s'}"
            ) from error
        except LoadFailed as error:
            raise LoadFailed(f"node at {target}: {error}") from error


def run_over_connections(
    spec: LoadSpec, connections_per_target: int, make: Callable[[str, str, int], LoadConnection]
) -> LoadResult:
    """Run the load that ``spec`` describes over at most ``connections_per_target`` connections to each target.

    :param make: a protocol factory that takes the target, a unique connection name and the number of transactions that
        the connection keeps outstanding.
    :raises LoadFailed: if the load cannot be generated.
    """

    async def running() -> LoadResult:
        count = min(spec.outstanding, connections_per_target * len(spec.targets))
        endpoints = []
        for index, slots in enumerate(spread(spec.outstanding, count)):
            target, name = spec.targets[index % len(spec.targets)], f"{spec.number}-{index}"
            endpoints.append((target, functools.partial(make, target, name, slots)))
        return await run_generator(LoadConnections(endpoints), spec.is_traced)

    return asyncio.run(running())
