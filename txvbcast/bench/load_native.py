"""A load generator for the client port, which submits batches through :mod:`txvbcast.client`."""

import itertools
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from txvbcast.bench.load import (
    KEYS_PER_SLOT,
    LoadCounter,
    LoadFailed,
    LoadResult,
    LoadSpec,
    run_generator,
    spread,
    values_of,
)
from txvbcast.client import Client, Outcomes, connect
from txvbcast.errors import Aborted, NoQuorum, OutcomeUnknown, Overloaded, VbcastError, Vetoed
from txvbcast.security.client_credentials import ClientCredentials
from txvbcast.wire.kv import put_payload

RM = "kv"
TIMEOUT_S = 5.0
#: The client name that is reported to the nodes.
PROGRAM = "vbcast bench"
#: Memory limit for prebuilt payloads. Fewer are built if they are large.
PREBUILT_BYTES_MAX = 64 << 20
#: Number of batches into which the initial outstanding transactions are split. Transactions that complete together are
#: replaced together.
BATCHES = 8
#: Interval at which an open loop submits the transactions that are due.
TICK_S = 0.001
#: A fixed-rate workload has no set number of outstanding transactions. This number is assumed when deciding how many
#: payloads to build.
OPEN_SLOTS = 1024

_KINDS = {
    Aborted: "aborted",
    Vetoed: "aborted",
    OutcomeUnknown: "outcome-unknown",
    Overloaded: "overloaded",
    NoQuorum: "no-quorum",
}


class LoadSubmitter:
    """Submits a benchmark's transactions through one client, and records their outcomes.

    :param ready: the payloads to cycle through, each with a different key.
    """

    def __init__(
        self, client: Client, mode: str, ready: Sequence[bytes], counter: LoadCounter, clock: IReactorTime
    ) -> None:
        self._client = client
        self._mode = mode
        self._ready = itertools.cycle(ready)
        self._counter = counter
        self._clock = clock
        self._in_progress = 0
        self._free = 0
        self._idle: Deferred[None] | None = None

    def keep_outstanding(self, slots: int) -> None:
        """Keep ``slots`` transactions outstanding, replacing each completed one until the measurement window ends."""
        for size in spread(slots, min(slots, BATCHES)):
            self._replace(time.monotonic(), size)

    def submit(self, sent_s: float, count: int) -> None:
        """Submit ``count`` transactions, and measure their latency from the scheduled time ``sent_s``."""
        self._submit_batch(count).addCallback(self._count, sent_s)

    async def idle(self) -> None:
        """Wait until no transaction is outstanding."""
        if self._in_progress:
            self._idle = Deferred()
            await self._idle

    def _replace(self, sent_s: float, count: int) -> None:
        self._submit_batch(count).addCallback(self._count_and_replace, sent_s)

    def _submit_batch(self, count: int) -> Deferred[Outcomes]:
        self._in_progress += count
        payloads = list(itertools.islice(self._ready, count))
        return self._client.submit_many(RM, payloads, mode=self._mode, timeout=TIMEOUT_S)

    def _count(self, outcomes: Outcomes, sent_s: float) -> int:
        """Record the outcomes of a batch, and return its size."""
        now_s = time.monotonic()
        if outcomes.committed:
            self._counter.committed(sent_s, now_s, outcomes.committed)
        if outcomes.committed < len(outcomes):
            for error, count in Counter(outcomes.failures.values()).items():
                self._counter.failed(sent_s, _KINDS.get(type(error), "refused"), str(error), count)
        self._in_progress -= len(outcomes)
        if not self._in_progress and self._idle is not None:
            self._idle.callback(None)
        return len(outcomes)

    def _count_and_replace(self, outcomes: Outcomes, sent_s: float) -> None:
        """Record the outcomes of a batch, and submit the same number of new transactions.

        If several batches complete in one reactor turn, the new transactions are submitted together.
        """
        count = self._count(outcomes, sent_s)
        self._free += count
        if not self._in_progress:
            self._fill()  # no other batch can complete
        elif self._free == count:
            self._clock.callLater(0, self._fill)

    def _fill(self) -> None:
        now_s = time.monotonic()
        count, self._free = self._free, 0
        if count and now_s < self._counter.window.end_s:
            self._replace(now_s, count)


class ClientLoad:
    """A load generator for the native client port, with one client for each target node."""

    def __init__(self, spec: LoadSpec, clock: IReactorTime) -> None:
        self._spec = spec
        self._clock = clock
        self._clients: list[Client] = []

    async def connect(self) -> None:
        """Open the connections.

        :raises LoadFailed: if a node is unreachable or rejects the client.
        """
        tls = ClientCredentials(cert=self._spec.cert) if self._spec.cert else None
        for target in self._spec.targets:
            host, _, port = target.rpartition(":")
            host = host.strip("[]").replace(":", "\\:")
            try:
                self._clients.append(await connect(f"tcp:{host}:{port}", reactor=self._clock, program=PROGRAM, tls=tls))
            except VbcastError as error:
                raise LoadFailed(f"node at {target}: {error}") from error

    async def run(self, counter: LoadCounter) -> None:
        """Generate load until the measurement window ends, then wait for the last responses.

        :raises LoadFailed: if the transactions are invalid.
        """
        try:
            await self._run(counter)
        except ValueError as error:  # for example, an oversized value; raised before anything is submitted
            raise LoadFailed(str(error)) from error

    async def _run(self, counter: LoadCounter) -> None:
        spec = self._spec
        slots = spread(spec.outstanding if spec.rate_per_s is None else OPEN_SLOTS, len(self._clients))
        submitters = [
            LoadSubmitter(client, spec.mode, payloads(spec, index, client_slots), counter, self._clock)
            for index, (client, client_slots) in enumerate(zip(self._clients, slots, strict=True))
        ]
        if spec.rate_per_s is None:
            for submitter, client_slots in zip(submitters, slots, strict=True):
                submitter.keep_outstanding(client_slots)
            await deferLater(self._clock, max(0.0, counter.window.end_s - time.monotonic()))
        else:
            await self._submit_at(spec.rate_per_s, submitters, counter.window.end_s)
        for submitter in submitters:
            await submitter.idle()

    async def close(self) -> None:
        """Close the connections."""
        for client in self._clients:
            await client.close()

    async def _submit_at(self, rate_per_s: float, submitters: Sequence[LoadSubmitter], end_s: float) -> None:
        """Submit transactions at a fixed rate through each client in turn, without waiting for responses."""
        begun_s, submitted = time.monotonic(), 0
        turns = itertools.cycle(submitters)
        while (now_s := time.monotonic()) < end_s:
            due = int((now_s - begun_s) * rate_per_s) - submitted
            if due:
                next(turns).submit(begun_s + submitted / rate_per_s, due)
                submitted += due
            await deferLater(self._clock, TICK_S)


def payloads(spec: LoadSpec, index: int, slots: int) -> list[bytes]:
    """Return one client's payloads, which write keys that no other client uses."""
    count = spec.keys or max(2 * slots, min(KEYS_PER_SLOT * slots, PREBUILT_BYTES_MAX // max(1, spec.payload_bytes)))
    value = values_of(spec)
    return [put_payload(f"bench/{spec.number}/{index}/{key}", value) for key in range(count)]


def run_load(spec: LoadSpec) -> LoadResult:
    """Run the workload that ``spec`` describes against the native client port.

    :raises LoadFailed: if the load cannot be generated.
    """
    from twisted.internet import reactor

    clock: Any = reactor
    found: list[LoadResult | Failure] = []

    def begin() -> None:
        running = Deferred.fromCoroutine(run_generator(ClientLoad(spec, clock), spec.is_traced))
        running.addBoth(found.append)
        running.addBoth(lambda _: clock.stop())

    clock.callWhenRunning(begin)
    clock.run()
    result = found[0]
    if isinstance(result, Failure):
        result.raiseException()
    return result
