"""``vbcast bench floods``: measure latency and memory use under overload.

The latencies cover only committed transactions. Rejected ones count as overloaded.
"""

from typing import Any

import attrs
import click

from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench.clusters import LocalNodes, local_nodes, measure_all
from txvbcast.bench.conditions import MOST, on_this_machine
from txvbcast.bench.options import clients_option, payload_option, seconds_option
from txvbcast.bench.report import latencies, number, ratio, show_remarks, write_report
from txvbcast.bench.runner import OURS, Measurement, Point
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import json_command

#: The fixed submission rates to test, as multiples of the highest throughput that the cluster sustains.
RATE_FACTORS = (0.5, 2.0)
HEADINGS = (
    "load",
    ">offered/s",
    ">committed/s",
    ">p50 ms",
    ">p99 ms",
    ">max ms",
    ">overloaded",
    ">other failures",
    ">node MB, first half",
    ">second half",
    ">cores",
    ">client cores",
)


@attrs.frozen
class Floods:
    """The results of one overload benchmark.

    :ivar sustainable: the measurement with a fixed number of outstanding transactions, which gives the sustainable
        rate.
    :ivar half: the measurement with transactions submitted at half that rate.
    :ivar twice: the measurement with transactions submitted at twice that rate.
    """

    sustainable: Measurement
    half: Measurement
    twice: Measurement

    @property
    def p99_ratio(self) -> float | None:
        """The p99 latency at twice the sustainable rate, divided by the p99 latency at half that rate."""
        return ratio(self.twice.p99_ms, self.half.p99_ms)

    @property
    def memory_ratio(self) -> float:
        """The factor by which a node's peak memory use grew from the first to the second half of the overload run.

        The node that used the most memory is reported.
        """
        first, second = self.twice.node_memory_bytes
        return second / first if first else 0.0

    def to_json(self) -> dict[str, Any]:
        points = {name: getattr(self, name).to_json() for name in ("sustainable", "half", "twice")}
        return {**points, "p99_ratio": self.p99_ratio, "memory_ratio": self.memory_ratio}


@click.command(short_help="Measure latency and memory under overload.")
@seconds_option(5.0)
@payload_option()
@clients_option
@json_command
def floods(seconds: float, payload_bytes: int, clients: int, as_json: bool) -> int:
    """Measure latency and memory use when the offered load exceeds the cluster's capacity.

    A closed loop first finds the rate that three nodes sustain. Open loops then submit transactions at half and at
    twice that rate, without waiting for responses. Latency is measured from each transaction's scheduled time.
    """
    conditions = on_this_machine(seconds=seconds)
    with local_nodes() as nodes:
        found = measure_floods(nodes, payload_bytes, seconds, clients)
    write_report(as_json, conditions, found.to_json(), lambda: show_floods(found))
    return ExitCode.DONE if found.twice.committed else ExitCode.REFUSED


def measure_floods(nodes: LocalNodes, payload_bytes: int, seconds: float, clients: int) -> Floods:
    """Find the throughput that the cluster sustains, then submit transactions at half and at twice that rate.

    :raises CommandError: if a measurement fails.
    """
    closed = Point(OURS, "client", len(nodes.cluster.nodes), "master", "broadcast", payload_bytes, MOST)
    (sustainable,) = measure_all(nodes, [closed], seconds, clients)
    rate_per_s = max(1.0, sustainable.committed_per_s)
    open_loops = [attrs.evolve(closed, rate_per_s=factor * rate_per_s) for factor in RATE_FACTORS]
    half, twice = measure_all(nodes, open_loops, seconds, clients)
    return Floods(sustainable, half, twice)


def show_floods(found: Floods) -> None:
    """Print the results of an overload benchmark."""
    rows = [
        _row(f"{MOST} outstanding", found.sustainable),
        _row("half that rate", found.half),
        _row("twice that rate", found.twice),
    ]
    console().print(table(HEADINGS, rows))
    click.echo(f"p99 at twice the sustainable rate: {number(found.p99_ratio, 1)} times the p99 at half that rate")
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
