"""``vbcast bench size``: check that a cluster with a large store keeps its master and keeps serving writes.

One client sends the writes to the master's native port. It fills the store and causes a snapshot at full speed. At
other times, it overwrites existing keys at ``--rate``, or more slowly if the cluster cannot keep up. A write that fails
or times out is counted as failed, and retried.
"""

import contextlib
import time
from collections.abc import Callable, Sequence
from typing import Literal

import attrs
import click

from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench import host_info
from txvbcast.bench.clusters import local_nodes
from txvbcast.bench.conditions import on_this_machine
from txvbcast.bench.load_native import PROGRAM, TIMEOUT_S
from txvbcast.bench.options import payload_option
from txvbcast.bench.report import number, progress, write_report
from txvbcast.bench.store_writer import BATCH_BYTES_MAX, KEY_BYTES, StoreWriter
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import json_command
from txvbcast.client.blocking import connect
from txvbcast.config import Address
from txvbcast.config.file import load as load_config
from txvbcast.config.settings import STATE_BYTES
from txvbcast.config.units import format_size
from txvbcast.core.base import epochs
from txvbcast.deploy.init_files import DEFAULT_HOST, PORTS_PER_NODE, QUOTA_BYTES
from txvbcast.deploy.init_join import JoinRequest, join
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode
from txvbcast.wire.status import NodeStatus

KEYS = 524_288
PAYLOAD_BYTES = 4096
RATE_PER_S = 1000
#: The smallest ``snapshot_every`` that the benchmark sets.
SNAPSHOT_BYTES_MIN = 256 << 10
#: Intervals between two status requests to a node, and between two progress messages.
POLL_INTERVAL_S = 0.2
PROGRESS_INTERVAL_S = 15.0
MIB = 1 << 20
PHASE_ROW = "{:<8}  {:>8}  {:>8}  {:>6}  {:>9}  {:>8}"
PHASE_HEADINGS = ("phase", "seconds", "writes/s", "failed", "elections", "peak MiB")
MEMORY_HEADINGS = ("node", ">empty MiB", ">filled MiB", ">peak MiB", ">final MiB", ">bytes/key")


@attrs.frozen
class StoreSize:
    """The size of the store under test, and the settings that follow from it."""

    keys: int
    payload_bytes: int

    @property
    def size_bytes(self) -> int:
        """The total size of the keys and values."""
        return self.keys * (KEY_BYTES + self.payload_bytes)

    @property
    def quota_bytes(self) -> int:
        """A quota that leaves at least 2 GiB free when the store is full."""
        return (self.size_bytes // QUOTA_BYTES + 2) * QUOTA_BYTES

    @property
    def snapshot_bytes(self) -> int:
        """The value of ``snapshot_every``: the default, or less if the fill would not cause two snapshots."""
        return min(STATE_BYTES, max(SNAPSHOT_BYTES_MIN, self.size_bytes // 2))

    @property
    def settings(self) -> str:
        """The YAML lines to append to each node's configuration."""
        return f"snapshot_every: {format_size(self.snapshot_bytes)}\n"

    @property
    def timeout_s(self) -> float:
        """The limit for each wait: two minutes, plus one second for every 2000 keys and for every MiB."""
        return 120 + self.keys / 2000 + self.size_bytes / MIB


@attrs.frozen
class Phase:
    """The results of one phase of the benchmark.

    :ivar failures: the number of failed writes, by type of error.
    :ivar elections: the increase of the epoch number.
    :ivar peak_bytes: the highest resident memory of any node so far.
    """

    name: str
    seconds: float
    committed_per_s: float
    failed: int
    failures: dict[str, int]
    elections: int
    peak_bytes: int


@attrs.define
class NodeMemory:
    """A node's resident memory. The member that joins has no values for the time before it started.

    :ivar empty_bytes: the memory before the fill.
    :ivar filled_bytes: the memory after the fill.
    :ivar peak_bytes: the peak of the whole run, across restarts.
    :ivar final_bytes: the memory at the end of the last phase.
    :ivar bytes_per_key: the growth during the fill, divided by the number of keys.
    """

    node_id: int
    empty_bytes: int | None = None
    filled_bytes: int | None = None
    peak_bytes: int = 0
    final_bytes: int | None = None
    bytes_per_key: float | None = None


@click.command(short_help="Check that a large store causes no elections.")
@click.option(
    "--keys", type=click.IntRange(1), metavar="N", default=KEYS, show_default=True, help="Number of keys in the store."
)
@payload_option(PAYLOAD_BYTES)
@click.option(
    "--rate",
    "rate_per_s",
    type=click.IntRange(1),
    metavar="N",
    default=RATE_PER_S,
    show_default=True,
    help="Writes per second once the store is full.",
)
@json_command
def size(keys: int, payload_bytes: int, rate_per_s: int, as_json: bool) -> int:
    """Fill the store of a TLS-only three-node cluster, then take a snapshot, restart a follower and add a member.

    Writes continue throughout. Each phase prints a row when it completes (to stderr with --json), and each node's
    memory use follows at the end. Four nodes run on this machine, and each holds the whole store in memory and on disk.

    The exit code is 1 if there was an election or a write failed.
    """
    if payload_bytes > BATCH_BYTES_MAX:
        raise click.BadParameter(f"must be at most {BATCH_BYTES_MAX}", param_hint="--payload")
    store = StoreSize(keys, payload_bytes)
    limits = {"quota_bytes": store.quota_bytes, "snapshot_every_bytes": store.snapshot_bytes}
    conditions = on_this_machine(**attrs.asdict(store), rate_per_s=rate_per_s, **limits)
    with local_nodes(tls=True, settings=store.settings, quota_bytes=store.quota_bytes) as nodes:
        nodes.wait_until_settled()
        cluster = nodes.cluster
        endpoint = f"tcp:{load_config(cluster[min(cluster.nodes)].config).listen.client}"
        with connect(endpoint, silence_timeout=TIMEOUT_S, program=PROGRAM, tls=cluster.credentials) as client:
            run = _Run(cluster, store, StoreWriter(client, keys, payload_bytes, rate_per_s))
            click.echo(PHASE_ROW.format(*PHASE_HEADINGS), err=as_json)
            try:
                phases = run.measure(lambda phase: _show_phase(phase, as_json))
            except BaseException:
                _show_memory(list(run.memory.values()), on_stderr=True)  # a long run is costly to repeat
                raise
            finally:
                for node in cluster.nodes.values():
                    with contextlib.suppress(RuntimeError):  # the node has already exited
                        node.kill()  # a clean shutdown could time out with a large store
    memory = list(run.memory.values())
    document = {"phases": [attrs.asdict(each) for each in phases], "memory": [attrs.asdict(each) for each in memory]}
    write_report(as_json, conditions, document, lambda: _show_memory(memory))
    return exit_code_of(phases)


def exit_code_of(phases: Sequence[Phase]) -> ExitCode:
    """Return the benchmark's exit code, which is 1 if any phase had an election or a failed write."""
    return ExitCode.REFUSED if any(phase.elections or phase.failed for phase in phases) else ExitCode.DONE


class _Run:
    """One run of the phases against a cluster whose store is empty.

    :ivar memory: the memory use of each node, by node ID.
    """

    def __init__(self, cluster: LocalCluster, store: StoreSize, writer: StoreWriter) -> None:
        self._cluster = cluster
        self._store = store
        self._writer = writer
        self.memory = {k: NodeMemory(k, host_info.memory_bytes(node.pid)) for k, node in cluster.nodes.items()}

    def measure(self, completed: Callable[[Phase], None]) -> list[Phase]:
        """Run the phases in order, pass each result to ``completed`` as soon as it is known, and return them all."""
        steps = {"fill": self._fill, "snapshot": self._snapshot, "restart": self._restart, "join": self._join}
        phases = []
        epoch, began_s = self._highest("epoch"), time.monotonic()
        with self._writer:
            for name, step in steps.items():
                step()
                previous, epoch = epoch, self._highest("epoch")
                committed, failures = self._writer.take_counts()
                seconds = time.monotonic() - began_s
                began_s += seconds
                self._sample_memory()
                phase = Phase(
                    name=name,
                    seconds=seconds,
                    committed_per_s=committed / seconds,
                    failed=sum(failures.values()),
                    failures=failures,
                    elections=epochs.number_of(epoch) - epochs.number_of(previous),
                    peak_bytes=max(memory.peak_bytes for memory in self.memory.values()),
                )
                phases.append(phase)
                completed(phase)
        return phases

    def _fill(self) -> None:
        self._wait("every node has all keys", lambda status: _keys(status) >= self._store.keys)
        for node_id, memory in self.memory.items():
            memory.filled_bytes = host_info.memory_bytes(self._cluster[node_id].pid)
            if memory.filled_bytes is not None and memory.empty_bytes is not None:
                memory.bytes_per_key = (memory.filled_bytes - memory.empty_bytes) / self._store.keys

    def _snapshot(self) -> None:
        """Write enough for a snapshot to fall due, and wait until every node has a snapshot with all keys."""
        filled = self._highest("committed")
        self._writer.burst(self._store.snapshot_bytes // (KEY_BYTES + self._store.payload_bytes) + 1)
        self._wait("every node has a new snapshot", lambda status: status["state_on_disk"]["seq"] > filled)

    def _restart(self) -> None:
        master = epochs.master_of(self._highest("epoch"))
        follower = self._cluster[max(self._cluster.nodes.keys() - {master})]
        process = follower.process
        assert process is not None
        follower.request_stop()
        self._cluster.wait("the follower has stopped", lambda: process.poll() is not None, self._store.timeout_s)
        follower.start()
        self._wait_until_caught_up()

    def _join(self) -> None:
        """Add a member once no node has the start of the log, so that the member needs a snapshot."""
        cluster = self._cluster
        self._wait("every node has compacted its log", lambda status: status["log_begin"] > 0)
        first, node_id = cluster[min(cluster.nodes)], max(cluster.nodes) + 1
        base_port = load_config(first.config).listen.peer.port - PORTS_PER_NODE * first.node_id
        request = JoinRequest(
            first.api, cluster.directory, DEFAULT_HOST, base_port, node_id, "member", systemd=False, insecure=False
        )
        path = join(request)
        path.write_text(path.read_text("utf-8") + self._store.settings, "utf-8")
        api = cluster.api(Address(DEFAULT_HOST, base_port + PORTS_PER_NODE * node_id + 2))
        cluster.nodes[node_id] = LocalNode(node_id, path, path.with_suffix(""), path.with_suffix(".log"), api)
        self.memory[node_id] = NodeMemory(node_id)
        cluster[node_id].start()
        self._wait_until_caught_up()
        self._writer.stop()  # the last phase also counts the writes that are still outstanding

    def _wait_until_caught_up(self) -> None:
        def is_normal(status: NodeStatus) -> bool:
            voters = [each for each in status["members"] if each["voter"] and each["standing"] == "normal"]
            return status["state"] == "normal" and len(voters) == len(self._cluster.nodes)

        self._wait("every node is a normal voter", is_normal)
        committed = self._highest("committed")
        self._wait("every node has caught up", lambda status: is_normal(status) and status["applied"] >= committed)

    def _wait(self, what: str, holds: Callable[[NodeStatus], bool]) -> None:
        """Wait until ``holds`` is true for every node's status, and report progress meanwhile.

        :raises TimeoutError: if that takes too long for the store's size.
        :raises RuntimeError: if a node has exited, or the writer has failed.
        """
        reported_s = time.monotonic()

        def condition() -> bool:
            nonlocal reported_s
            self._writer.check()
            self._sample_memory()
            statuses = [node.status() for node in self._cluster.nodes.values()]
            if time.monotonic() - reported_s > PROGRESS_INTERVAL_S:
                reported_s = time.monotonic()
                progress(f"waiting until {what}: {'; '.join(map(_summary, statuses))}")
            return all(status is not None and holds(status) for status in statuses)

        self._cluster.wait(what, condition, self._store.timeout_s, POLL_INTERVAL_S)

    def _highest(self, field: Literal["epoch", "committed"]) -> int:
        """Return the highest value of a status field among the nodes."""
        found: dict[int, int] = {}

        def record(status: NodeStatus) -> bool:
            found[status["node_id"]] = status[field]
            return True

        self._wait("every node responds", record)
        return max(found.values())

    def _sample_memory(self) -> None:
        for node_id, memory in self.memory.items():
            pid = self._cluster[node_id].pid
            memory.final_bytes = host_info.memory_bytes(pid)
            peaks = (memory.peak_bytes, memory.final_bytes or 0, host_info.peak_memory_bytes(pid) or 0)
            memory.peak_bytes = max(peaks)


def _keys(status: NodeStatus) -> int:
    return sum(store["keys"] for store in status["kv_stores"])


def _summary(status: NodeStatus | None) -> str:
    if status is None:
        return "no response"
    received = status["state_on_disk"]["received_bytes"]
    return f"{status['state']}, " + (f"{_keys(status)} keys" if received is None else f"{_mib(received)} MiB received")


def _mib(size_bytes: int | None) -> str:
    return number(None if size_bytes is None else size_bytes / MIB, 0)


def _show_phase(phase: Phase, on_stderr: bool) -> None:
    timing = number(phase.seconds, 1), number(phase.committed_per_s, 0)
    row = PHASE_ROW.format(phase.name, *timing, phase.failed, phase.elections, _mib(phase.peak_bytes))
    click.echo(row + "".join(f"  {count} {kind}" for kind, count in phase.failures.items()), err=on_stderr)


def _show_memory(memory: Sequence[NodeMemory], on_stderr: bool = False) -> None:
    rows = [
        [
            each.node_id,
            *map(_mib, (each.empty_bytes, each.filled_bytes, each.peak_bytes, each.final_bytes)),
            number(each.bytes_per_key, 0),
        ]
        for each in memory
    ]
    click.echo(err=on_stderr)
    console(on_stderr).print(table(MEMORY_HEADINGS, rows))
