"""Run one benchmark workload against a cluster, and record throughput, latency, and CPU and memory use."""

import contextlib
import subprocess
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import attrs
import msgspec

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.bench import host_info
from txvbcast.bench.load import READY, LoadResult, LoadSpec, MeasurementWindow, merged, spread
from txvbcast.runtime.children import PYTHON
from txvbcast.runtime.text import printable

#: Seconds of the same load before each measurement window, to exclude startup effects.
WARM_UP_S = 1.0
#: Interval between samples of the processes' memory use.
POLL_INTERVAL_S = 0.1
#: System names, as they appear in JSON reports: txvbcast itself, and its variants.
OURS = "txvbcast"
TLS_ONLY = f"{OURS}, closed"
WITHOUT_SNAPSHOTS = f"{OURS} without states"
_SYSTEM_TITLES = {TLS_ONLY: f"{OURS}, TLS-only", WITHOUT_SNAPSHOTS: f"{OURS} without snapshots"}


@attrs.frozen
class Point:
    """One data point of a benchmark: the system to measure and the workload to run against it.

    :ivar system: ``txvbcast``, a variant of it such as the TLS-only cluster, ``etcd`` or ``nats``.
    :ivar way: the protocol: ``client`` (the native client port), ``HTTP``, ``etcd`` or ``nats``.
    :ivar nodes: the number of nodes, or None for an existing cluster.
    :ivar via: the nodes that the load connects to: ``master``, ``other`` or ``all``.
    :ivar mode: the commit mode or, for an etcd load, the kind of call, such as ``put`` or ``read``.
    :ivar outstanding: the number of outstanding transactions in a closed loop, which submits a new transaction whenever
        one completes.
    :ivar rate_per_s: the fixed rate at which an open loop submits transactions, or None for a closed loop.
    :ivar keys: the number of keys; see :class:`~txvbcast.bench.load.LoadSpec`.
    :ivar key_bytes: the minimum key length.
    """

    system: str
    way: str
    nodes: int | None
    via: str
    mode: str
    payload_bytes: int
    outstanding: int
    rate_per_s: float | None = None
    keys: int | None = None
    key_bytes: int = 0

    @property
    def system_title(self) -> str:
        """The system's name for display."""
        return _SYSTEM_TITLES.get(self.system, self.system)

    def title(self) -> str:
        """Return a one-line description of the system and the workload, for progress and error messages."""
        what = f"{self.system} by {self.way}" if self.system == OURS else self.system_title
        what = f"{what}, {self.mode}" if self.mode else what
        load = f"{self.outstanding} outstanding" if self.rate_per_s is None else f"{self.rate_per_s:.0f}/s"
        return f"{what}, {self.payload_bytes} bytes, {load}, via {self.via}"


@attrs.frozen
class Measurement:
    """The results of running one workload against one cluster.

    :ivar total: the number of committed transactions, including the warm-up.
    :ivar committed: the number of transactions sent in the measurement window that committed.
    :ivar committed_per_s: the commit responses that arrived in the window, divided by its length.
    :ivar per_entry: the average number of transactions per log entry, or None if unknown.
    :ivar failures: the count and an example of each kind of failure, for transactions sent in the window.
    :ivar fsyncs_per_s: the disk's fsync rate just before the measurement, or None for a remote cluster.
    :ivar cores: each process's CPU use in the window, or None if unknown. ``client`` is the load generator.
    :ivar memory_bytes: each process's peak resident memory in the first and the second half of the window.
    :ivar used: the IDs or names of the nodes that the load connected to.
    :ivar epochs: the number of new epochs. If it is not zero, the results include a change of master.
    """

    point: Point
    seconds: float
    total: int
    committed: int
    committed_per_s: float
    p50_ms: float | None
    p99_ms: float | None
    max_ms: float | None
    failures: dict[str, dict[str, Any]]
    fsyncs_per_s: float | None
    cores: dict[str, float | None]
    memory_bytes: dict[str, tuple[int, int]]
    used: tuple[Any, ...]
    per_entry: float | None = None
    epochs: int | None = None

    @property
    def failed(self) -> int:
        """The number of transactions sent in the measurement window that failed or whose outcome is unknown."""
        return sum(failure["count"] for failure in self.failures.values())

    @property
    def node_memory_bytes(self) -> tuple[int, int]:
        """The peak memory use in each half of the measurement window, for the node that used the most memory."""
        of_nodes = [memory for name, memory in self.memory_bytes.items() if not name.startswith("client")]
        return max(of_nodes, key=max, default=(0, 0))

    @property
    def bytes_per_s(self) -> float:
        """The throughput in bytes per second, counting values but not keys."""
        return self.committed_per_s * self.point.payload_bytes

    @property
    def cores_used(self) -> float:
        """The total CPU use of all measured processes, in cores."""
        return sum(cores for cores in self.cores.values() if cores is not None)

    @property
    def cores_of_clients(self) -> float:
        """The CPU use of the load processes, in cores."""
        return sum(cores or 0.0 for name, cores in self.cores.items() if name.startswith("client"))

    def to_json(self) -> dict[str, Any]:
        own = attrs.asdict(self)
        return {**own.pop("point"), **own}


class LoadProcesses:
    """A context manager that starts the load processes, waits until they are connected, and kills them on exit.

    :param spec: the total load, which is divided among the processes.
    :param clients: the number of processes.
    """

    def __init__(self, spec: LoadSpec, clients: int = 1) -> None:
        self._parts = _parts(spec, clients)
        self._processes: list[subprocess.Popen[bytes]] = []

    @property
    def pids(self) -> dict[str, int]:
        """The process IDs, by name."""
        names = ["client", *(f"client {number}" for number in range(2, len(self._processes) + 1))]
        return {name: process.pid for name, process in zip(names, self._processes, strict=True)}

    def __enter__(self) -> LoadProcesses:
        command = [*PYTHON, "-m", "txvbcast.bench.process"]
        try:
            for part in self._parts:
                # Their stderr output is short enough to fit in the pipe.
                process = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE
                )
                self._processes.append(process)
                self._send(process, part)
            for process in self._processes:
                self._wait_until_ready(process)
        except BaseException:
            self._kill_all()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._kill_all()

    def begin(self, seconds: float, warm_up_s: float) -> MeasurementWindow:
        """Start the load, and return the measurement window, which begins after ``warm_up_s`` and lasts ``seconds``."""
        begin_s = time.monotonic() + warm_up_s
        window = MeasurementWindow(begin_s, begin_s + seconds)
        for process in self._processes:
            self._send(process, window)
        return window

    def result(self) -> LoadResult:
        """Wait for all processes to exit, and return their combined result.

        :raises CommandError: if a process failed.
        """
        found = []
        for process in self._processes:
            out, err = process.communicate()
            if process.returncode:
                raise _failed(err)
            found.append(msgspec.json.decode(out, type=LoadResult))
        return merged(found)

    def _send(self, process: subprocess.Popen[bytes], what: LoadSpec | MeasurementWindow) -> None:
        assert process.stdin is not None
        with contextlib.suppress(BrokenPipeError):  # the process has exited; its error is read later
            process.stdin.write(msgspec.json.encode(what) + b"\n")
            process.stdin.flush()

    def _wait_until_ready(self, process: subprocess.Popen[bytes]) -> None:
        assert process.stdout is not None
        if process.stdout.readline().strip().decode(errors="replace") != READY:
            _, err = process.communicate()
            raise _failed(err)

    def _kill_all(self) -> None:
        for process in self._processes:
            if process.poll() is None:
                process.kill()
            process.wait()
            for stream in (process.stdin, process.stdout, process.stderr):
                if stream is not None:
                    with contextlib.suppress(BrokenPipeError):
                        stream.close()


def _parts(spec: LoadSpec, clients: int) -> list[LoadSpec]:
    """Divide a workload's outstanding transactions and rate among at most ``clients`` load generator processes."""
    rate_per_s = None if spec.rate_per_s is None else spec.rate_per_s / clients
    counts = [count for count in spread(spec.outstanding, clients) if count]
    return [
        attrs.evolve(spec, number=number, outstanding=count, rate_per_s=rate_per_s)
        for number, count in enumerate(counts)
    ]


def _failed(err: bytes) -> CommandError:
    return CommandError("unreachable", f"load generator failed: {printable(err.decode(errors='replace').strip())}")


def sleep_until(time_s: float) -> None:
    """Sleep until the monotonic clock reaches ``time_s``."""
    time.sleep(max(0.0, time_s - time.monotonic()))


def measure(
    point: Point,
    targets: Mapping[Any, str],
    processes: Mapping[str, int],
    seconds: float,
    clients: int = 1,
    directory: Path | None = None,
    cert: str = "",
) -> Measurement:
    """Run the load of ``point`` from ``clients`` processes, and return the measurement.

    :param targets: the addresses of the nodes to connect to, by ID or name.
    :param processes: the IDs of the processes whose CPU and memory use is measured, by name.
    :param directory: the nodes' directory, or None for a remote cluster.
    :param cert: the path of the client certificate, or empty to connect without TLS.
    :raises CommandError: if the load cannot be generated.
    """
    fsyncs_per_s = None if directory is None else host_info.fsyncs_per_s(directory)
    spec = LoadSpec(
        way=point.way,
        targets=tuple(targets.values()),
        number=0,
        outstanding=point.outstanding,
        mode=point.mode,
        payload_bytes=point.payload_bytes,
        rate_per_s=point.rate_per_s,
        keys=point.keys,
        key_bytes=point.key_bytes,
        cert=cert,
    )
    with LoadProcesses(spec, clients) as load:
        pids = {**processes, **load.pids}
        window = load.begin(seconds, WARM_UP_S)
        sleep_until(window.begin_s)
        before = _cpu_s(pids)
        middle_s = (window.begin_s + window.end_s) / 2
        halves = [_memory_bytes(pids, end_s) for end_s in (middle_s, window.end_s)]
        after = _cpu_s(pids)
        result = load.result()
    return Measurement(
        point=point,
        seconds=seconds,
        total=result.total,
        committed=result.committed,
        committed_per_s=result.answered / seconds,
        p50_ms=result.quantile_ms(0.5),
        p99_ms=result.quantile_ms(0.99),
        max_ms=result.quantile_ms(1.0),
        failures={kind: attrs.asdict(failure) for kind, failure in sorted(result.failures.items())},
        fsyncs_per_s=fsyncs_per_s,
        cores={name: _cores(before[name], after[name], seconds) for name in pids},
        memory_bytes={name: (halves[0][name], halves[1][name]) for name in pids},
        used=tuple(targets),
    )


def _memory_bytes(pids: Mapping[str, int], end_s: float) -> dict[str, int]:
    """Sample each process's resident memory until ``end_s``, and return the peaks."""
    peaks = dict.fromkeys(pids, 0)
    while True:
        for name, pid in pids.items():
            peaks[name] = max(peaks[name], host_info.memory_bytes(pid) or 0)
        if time.monotonic() >= end_s:
            return peaks
        sleep_until(min(end_s, time.monotonic() + POLL_INTERVAL_S))


def _cpu_s(pids: Mapping[str, int]) -> dict[str, float | None]:
    return {name: host_info.cpu_s(pid) for name, pid in pids.items()}


def _cores(before_s: float | None, after_s: float | None, seconds: float) -> float | None:
    return None if before_s is None or after_s is None else (after_s - before_s) / seconds
