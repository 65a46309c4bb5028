"""The specification, counters and life cycle of a load generator.

Load generators run in separate processes (see :mod:`txvbcast.bench.process`). They must be cheap, because they compete
with the nodes for CPU time.
"""

import math
import sys
from collections.abc import Iterable
from typing import Protocol

import attrs
import click
import msgspec

#: Response timeout: the default transaction timeout of 5 s, plus a margin.
RESPONSE_TIMEOUT_S = 10.0
READY = "ready"
#: Number of keys that a load cycles through per outstanding transaction. In 2PC and 3PC, a node locks a key until it
#: has applied the transaction, which may be after the client has received the result.
KEYS_PER_SLOT = 16


@attrs.frozen
class LoadSpec:
    """The workload that a load generator process runs.

    :ivar way: the protocol to use: ``client`` (the native client port), ``HTTP``, ``etcd`` or ``nats``.
    :ivar targets: the ``host:port`` of each node to connect to. The load is spread evenly over them.
    :ivar number: the index of this process among those that share the load.
    :ivar outstanding: the number of outstanding transactions in a closed loop, which submits a new transaction whenever
        one completes.
    :ivar rate_per_s: the fixed rate at which an open loop submits transactions, or None for a closed loop.
    :ivar is_traced: whether to record the time of each commit.
    :ivar keys: the number of keys that each client cycles through, or None for a few per outstanding transaction.
    :ivar key_bytes: the minimum key length. Only etcd loads use it.
    :ivar cert: the path of the client certificate, or empty to connect without TLS.
    """

    way: str
    targets: tuple[str, ...]
    number: int
    outstanding: int
    mode: str
    payload_bytes: int
    rate_per_s: float | None = None
    is_traced: bool = False
    keys: int | None = None
    key_bytes: int = 0
    cert: str = ""


@attrs.frozen
class MeasurementWindow:
    """The interval in which a benchmark counts results, on the system's monotonic clock.

    A load generator starts as soon as it receives this interval, so the time before ``begin_s`` is the warm-up.
    """

    begin_s: float
    end_s: float


@attrs.frozen
class LoadFailure:
    """The number of transactions that failed with one kind of error, and the first error message."""

    count: int
    example: str


@attrs.frozen
class LoadResult:
    """The counts and latencies that a load generator collected.

    :ivar total: the number of commits, including those outside the measurement window.
    :ivar answered: the number of commit responses that arrived in the window.
    :ivar latencies_us: a histogram of the latencies, in microseconds, of committed transactions sent in the window.
    :ivar failures: the failures of transactions sent in the window, by kind of error.
    :ivar commits: the arrival time and transaction count of each commit response, if ``LoadSpec.is_traced`` is set.
    """

    total: int
    answered: int
    latencies_us: dict[int, int]
    failures: dict[str, LoadFailure]
    commits: tuple[tuple[float, int], ...] = ()

    @property
    def committed(self) -> int:
        """The number of transactions sent in the measurement window that committed."""
        return sum(self.latencies_us.values())

    @property
    def failed(self) -> int:
        """The number of transactions sent in the measurement window that failed or whose outcome is unknown."""
        return sum(failure.count for failure in self.failures.values())

    def quantile_ms(self, fraction: float) -> float | None:
        """Return the latency quantile ``fraction`` in milliseconds, or None if nothing committed."""
        wanted, seen = math.ceil(fraction * self.committed), 0
        for latency_us, count in sorted(self.latencies_us.items()):
            seen += count
            if seen >= wanted:
                return latency_us / 1000
        return None


def merged(results: Iterable[LoadResult]) -> LoadResult:
    """Combine the results of several load processes."""
    total, answered, latencies_us, commits = 0, 0, dict[int, int](), list[tuple[float, int]]()
    failures: dict[str, LoadFailure] = {}
    for result in results:
        total += result.total
        answered += result.answered
        commits += result.commits
        for latency_us, count in result.latencies_us.items():
            latencies_us[latency_us] = latencies_us.get(latency_us, 0) + count
        for kind, failure in result.failures.items():
            _add_failure(failures, kind, failure.count, failure.example)
    return LoadResult(total, answered, latencies_us, failures, tuple(sorted(commits)))


def _add_failure(failures: dict[str, LoadFailure], kind: str, count: int, example: str) -> None:
    known = failures.get(kind, LoadFailure(0, example))
    failures[kind] = LoadFailure(known.count + count, known.example)


class LoadFailed(Exception):
    """A load generator failed, for example because a server was unreachable or rejected a request."""


class LoadCounter:
    """Counts the commits and failures in a measurement window, and records their latencies."""

    def __init__(self, window: MeasurementWindow, is_traced: bool = False) -> None:
        self.window = window
        self._is_traced = is_traced
        self._total = self._answered = 0
        self._latencies_us: dict[int, int] = {}
        self._failures: dict[str, LoadFailure] = {}
        self._commits: list[tuple[float, int]] = []

    def committed(self, sent_s: float, now_s: float, count: int = 1) -> None:
        """Record the commit of ``count`` transactions that were sent at ``sent_s``."""
        window = self.window
        self._total += count
        if window.begin_s <= now_s < window.end_s:
            self._answered += count
        if window.begin_s <= sent_s < window.end_s:
            latency_us = round((now_s - sent_s) * 1e6)
            self._latencies_us[latency_us] = self._latencies_us.get(latency_us, 0) + count
        if self._is_traced:
            self._commits.append((now_s, count))

    def failed(self, sent_s: float, kind: str, detail: str, count: int = 1) -> None:
        """Record that ``count`` transactions sent at ``sent_s`` failed, or that their outcome is unknown."""
        if self.window.begin_s <= sent_s < self.window.end_s:
            _add_failure(self._failures, kind, count, detail)

    def result(self) -> LoadResult:
        """Return the counts collected so far."""
        return LoadResult(self._total, self._answered, self._latencies_us, self._failures, tuple(self._commits))


class Generator(Protocol):
    """A load generator for one protocol."""

    async def connect(self) -> None:
        """Open the connections.

        :raises LoadFailed: if a node is unreachable or does not respond.
        """

    async def run(self, counter: LoadCounter) -> None:
        """Generate load until the measurement window ends, then wait for the last responses.

        :raises LoadFailed: if connections were lost before the window began.
        """

    async def close(self) -> None:
        """Close the connections."""


async def run_generator(generator: Generator, is_traced: bool) -> LoadResult:
    """Connect, print ``ready``, read the measurement window from stdin, and run the load.

    :raises LoadFailed: if the load cannot be generated.
    """
    try:
        await generator.connect()
        click.echo(READY)
        sys.stdout.flush()
        counter = LoadCounter(msgspec.json.decode(sys.stdin.buffer.readline(), type=MeasurementWindow), is_traced)
        await generator.run(counter)
        return counter.result()
    finally:
        await generator.close()


def spread(total: int, parts: int) -> list[int]:
    """Split ``total`` into ``parts`` integers that differ by at most one, largest first."""
    return [total // parts + (index < total % parts) for index in range(parts)]


def values_of(spec: LoadSpec) -> bytes:
    """Return the value that every transaction writes."""
    return b"v" * spec.payload_bytes
