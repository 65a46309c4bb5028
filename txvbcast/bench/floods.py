"""``vbcast bench floods``: what becomes of latency and memory when more comes than a cluster can take."""

from __future__ import annotations

from typing import Any

import attrs
import click

from txvbcast.bench.clusters import LocalNodes, local_nodes, measure_all
from txvbcast.bench.conditions import MOST, on_this_machine
from txvbcast.bench.options import clients_option, payload_option, seconds_option
from txvbcast.bench.report import latencies, number, ratio, show_remarks, write_report
from txvbcast.bench.runner import OURS, Measurement, Point
from txvbcast.cli.exit_codes import ExitCode
from txvbcast.cli.session import json_command
from txvbcast.cli.tables import console, table

#: Of the rate that a closed loop sustains, what falls due in the open loops.
SHARES = (0.5, 2.0)
HEADINGS = (
    "load",
    ">due/s",
    ">committed/s",
    ">p50 ms",
    ">p99 ms",
    ">max ms",
    ">overloaded",
    ">otherwise failed",
    ">MB of a node, first half",
    ">second half",
    ">cores",
    ">of clients",
)


@attrs.frozen
class Floods:
    """What was measured.

    :ivar sustainable: the closed loop.
    :ivar half, twice: open loops at half and at twice its rate.
    """

    sustainable: Measurement
    half: Measurement
    twice: Measurement

    @property
    def p99_ratio(self) -> float | None:
        """The 99th percentile of the latency at twice the sustainable load against that at half of it."""
        return ratio(self.twice.p99_ms, self.half.p99_ms)

    @property
    def memory_ratio(self) -> float:
        """What the largest node had in memory in the second half of the flood, against the first."""
        first, second = self.twice.node_memory_bytes
        return second / first if first else 0.0

    def to_json(self) -> dict[str, Any]:
        """Ready for JSON."""
        points = {name: getattr(self, name).to_json() for name in ("sustainable", "half", "twice")}
        return {**points, "p99_ratio": self.p99_ratio, "memory_ratio": self.memory_ratio}


@click.command(short_help="Measure latency and memory under too much load.")
@seconds_option(5.0)
@payload_option()
@clients_option
@json_command
def floods(seconds: float, payload_bytes: int, clients: int, as_json: bool) -> int:
    """Measure what becomes of latency and memory when more comes than a cluster can take.

    First a closed loop finds the rate that three nodes sustain. Then transactions fall due at half of that rate, and at
    twice, whatever becomes of those before them; the latency of a transaction counts from the moment it fell due.
    """
    conditions = on_this_machine(seconds=seconds)
    with local_nodes() as nodes:
        found = measure_floods(nodes, payload_bytes, seconds, clients)
    write_report(as_json, conditions, found.to_json(), lambda: show_floods(found))
    return ExitCode.DONE if found.twice.committed else ExitCode.REFUSED


def measure_floods(nodes: LocalNodes, payload_bytes: int, seconds: float, clients: int) -> Floods:
    """Find the sustainable rate, then let half of it and twice as much fall due.

    :raises Failed: it cannot be measured.
    """
    closed = Point(OURS, "client", len(nodes.cluster.nodes), "master", "broadcast", payload_bytes, MOST)
    (sustainable,) = measure_all(nodes, [closed], seconds, clients)
    rate_per_s = max(1.0, sustainable.committed_per_s)
    open_loops = [attrs.evolve(closed, rate_per_s=share * rate_per_s) for share in SHARES]
    half, twice = measure_all(nodes, open_loops, seconds, clients)
    return Floods(sustainable, half, twice)


def show_floods(found: Floods) -> None:
    """Print them for people."""
    rows = [
        _row(f"{MOST} outstanding", found.sustainable),
        _row("half of that", found.half),
        _row("twice that", found.twice),
    ]
    console().print(table(HEADINGS, rows))
    click.echo(f"p99 at twice the sustainable rate: {number(found.p99_ratio, 1)} times that at half of it")
    show_remarks((found.sustainable, found.half))


def _row(load: str, measured: Measurement) -> list[object]:
    overloaded = measured.failures.get("overloaded", {}).get("count", 0)
    first, second = measured.node_memory_bytes
    return [
        load,
        number(measured.point.rate_per_s, 0),
        number(measured.committed_per_s, 0),
        *latencies(measured),
        overloaded,
        measured.failed - overloaded,
        number(first / 1e6, 0),
        number(second / 1e6, 0),
        number(measured.cores_used, 2),
        number(measured.cores_of_clients, 2),
    ]
