"""``vbcast bench growth``: what a cluster takes of disk, memory and time as its log goes on and on."""

from __future__ import annotations

import contextlib
import threading
import time
from pathlib import Path
from typing import Any

import attrs
import click

from txvbcast.bench import host_info
from txvbcast.bench.clusters import LocalNodes, local_nodes
from txvbcast.bench.conditions import MOST, PAYLOAD_BYTES, on_this_machine
from txvbcast.bench.options import beside_option, payload_option, seconds_option
from txvbcast.bench.report import number, progress, ratio, write_report
from txvbcast.bench.runner import WARM_UP_S, LoadProcesses
from txvbcast.cli.exit_codes import ExitCode
from txvbcast.cli.session import json_command
from txvbcast.cli.tables import console, table

TRANSACTIONS = 10_000_000
KEYS = 100_000
#: From these on nothing may grow: every key is there, and states were made.
SETTLED = 1_000_000
#: How often it is looked what the nodes take on disk.
POLL_INTERVAL_S = 0.2
HEADINGS = (">transactions", ">committed/s", ">p99 ms", ">disk MB", ">memory MB", ">start s", ">longest step ms")


@attrs.frozen
class GrowthStage:
    """A cluster after so many transactions.

    :ivar disk_bytes: the most that a node took meanwhile; memory_bytes: what one takes at the end.
    :ivar start_s: from the start of a node's process until it is normal; None: none was started.
    :ivar longest_step_ms: for which making states has held up a node, in one piece; None: it does not say.
    """

    transactions: int
    committed_per_s: float
    p99_ms: float | None
    disk_bytes: int
    memory_bytes: int
    start_s: float | None
    longest_step_ms: float | None


@click.command(short_help="Measure what a long log costs.")
@click.option(
    "--transactions", type=click.IntRange(1), metavar="N", default=TRANSACTIONS, show_default=True, help="So many."
)
@click.option("--keys", type=click.IntRange(1), metavar="N", default=KEYS, show_default=True, help="Which they write.")
@payload_option(PAYLOAD_BYTES)
@beside_option("Nodes of another version")
@seconds_option(3.0)
@json_command
def growth(transactions: int, keys: int, payload_bytes: int, beside: Any, seconds: float, as_json: bool) -> int:
    """Keep a cluster of three at full load, and see whether it takes more and more.

    After every --seconds of load a row says how much disk and memory the node takes that takes most. From a million
    transactions on, a node is started anew then: with the state that it has on disk, and the log behind that.

    The exit code is 1 if disk, memory or the time to start have grown by more than a fifth since the first million. A
    start takes longer the further the log is behind its last state, so the later half of them is held against the
    earlier one.
    """
    conditions = {**on_this_machine(), "payload_bytes": payload_bytes, "keys": keys, "outstanding": MOST}
    stages: list[GrowthStage] = []
    with local_nodes(program=beside) as nodes:
        while not stages or stages[-1].transactions < transactions:
            before = stages[-1].transactions if stages else 0
            progress(f"{before} of {transactions} transactions are done")
            stages.append(_measure(nodes, before, keys, payload_bytes, seconds, min(SETTLED, transactions)))
    grown = grown_by(stages)
    document = {"stages": [attrs.asdict(stage) for stage in stages], "grown": grown}
    write_report(as_json, conditions, document, lambda: _show(stages, grown))
    return ExitCode.DONE if all(value is None or value <= 1.2 for value in grown.values()) else ExitCode.REFUSED


def _measure(
    nodes: LocalNodes, before: int, keys: int, payload_bytes: int, seconds: float, settled: int
) -> GrowthStage:
    nodes.wait_for_rest()
    spec = attrs.evolve(nodes.traced_load("master", payload_bytes, MOST), is_traced=False, keys=keys)
    with _MostOnDisk(nodes) as most, LoadProcesses(spec) as load:
        load.begin(seconds, WARM_UP_S)
        result = load.result()
    done = before + result.total
    memory = [host_info.memory_bytes(pid) or 0 for pid in nodes.processes().values()]
    return GrowthStage(
        transactions=done,
        committed_per_s=result.answered / seconds,
        p99_ms=result.quantile_ms(0.99),
        disk_bytes=most.size_bytes,
        memory_bytes=max(memory),
        longest_step_ms=longest_step_ms(nodes),
        start_s=_start_anew(nodes) if done >= settled else None,
    )


class _MostOnDisk:
    """Looks again and again what the nodes take on disk: states come and go."""

    def __init__(self, nodes: LocalNodes) -> None:
        self._directories = [node.data_dir for node in nodes.cluster.nodes.values()]
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._look, daemon=True)
        self.size_bytes = 0

    def __enter__(self) -> _MostOnDisk:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()

    def _look(self) -> None:
        while not self._over.wait(POLL_INTERVAL_S):
            self.size_bytes = max(self.size_bytes, *map(_size_of, self._directories))


def longest_step_ms(nodes: LocalNodes) -> float | None:
    """For which states have held up one of them, in one piece; None: they do not say."""
    states = [(node.status() or {}).get("state_on_disk") or {} for node in nodes.cluster.nodes.values()]
    return max([state["longest_step_ms"] for state in states if "longest_step_ms" in state], default=None)


def _size_of(directory: Path) -> int:
    """What all files below take; one may go meanwhile."""
    size = 0
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            found = path.stat()
            size += min(found.st_size, found.st_blocks * 512)  # segments are sparse
    return size


def _start_anew(nodes: LocalNodes) -> float:
    """How long the last node takes from the start of its process until it is normal."""
    nodes.wait_for_rest()
    node = nodes.cluster.nodes[max(nodes.cluster.nodes)]
    node.stop()
    began_s = time.monotonic()
    node.start()
    nodes.cluster.wait("the node is normal", lambda: (node.status() or {}).get("standing") == "normal")
    took_s = time.monotonic() - began_s
    nodes.wait_for_rest()
    return took_s


def grown_by(stages: list[GrowthStage]) -> dict[str, float | None]:
    """The most that was taken, by what was taken at the first million; and the later starts by the earlier ones."""
    settled = [stage for stage in stages if stage.start_s is not None]
    starts_s, half = [stage.start_s or 0.0 for stage in settled], (len(settled) + 1) // 2
    return {
        "disk_bytes": ratio(max(stage.disk_bytes for stage in settled), settled[0].disk_bytes),
        "memory_bytes": ratio(max(stage.memory_bytes for stage in settled), settled[0].memory_bytes),
        "start_s": ratio(sum(starts_s[-half:]), sum(starts_s[:half])),
    }


def _show(stages: list[GrowthStage], grown: dict[str, float | None]) -> None:
    rows = [
        [
            stage.transactions,
            number(stage.committed_per_s, 0),
            number(stage.p99_ms, 1),
            number(stage.disk_bytes / 1e6, 0),
            number(stage.memory_bytes / 1e6, 0),
            number(stage.start_s, 2),
            number(stage.longest_step_ms, 1),
        ]
        for stage in stages
    ]
    console().print(table(HEADINGS, rows))
    told = ", ".join(f"{name.split('_')[0]} {number(value, 2)}" for name, value in grown.items())
    click.echo(f"from the first million to the end, times: {told}")
