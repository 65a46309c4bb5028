"""``vbcast bench snapshots``: measure how writing snapshots affects clients at full load."""

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Final

import click

from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench.clusters import LocalNodes, local_nodes, measure_all
from txvbcast.bench.conditions import MOST, NODES, PAYLOAD_BYTES, on_this_machine
from txvbcast.bench.growth import KEYS, longest_step_ms
from txvbcast.bench.options import count_option, seconds_option
from txvbcast.bench.report import latencies, number, progress, show_remarks, write_report
from txvbcast.bench.runner import OURS, WITHOUT_SNAPSHOTS, Measurement, Point
from txvbcast.bench.targets import PerformanceTarget, ratio_target, show_targets
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import json_command

#: A configuration line that effectively disables snapshots.
NO_SNAPSHOTS: Final = "snapshot_every: 1024TiB\n"
#: Minimum throughput, relative to a cluster without snapshots.
RATE_BOUND: Final = 0.85
#: Maximum p99 latency, relative to a cluster without snapshots. With a fixed number of outstanding transactions, a
#: throughput of ``RATE_BOUND`` raises the mean latency by this factor.
LATENCY_BOUND: Final = round(1 / RATE_BOUND, 2)
STEP_MS_MAX: Final = 2.0
HEADINGS = ("cluster", ">committed/s", ">p50 ms", ">p99 ms", ">max ms")


@click.command(short_help="Measure the cost of writing snapshots.")
@count_option("--rounds", 5, 99, "Number of rounds. The median is used.")
@seconds_option(6.0)
@json_command
def snapshots(rounds: int, seconds: float, as_json: bool) -> int:
    """Measure the cost of snapshots at full load.

    The workload of "bench growth" runs alternately on a cluster with default settings and on a cluster that takes no
    snapshots. The exit code is 1 if a target is missed.
    """
    conditions = on_this_machine(rounds=rounds, seconds=seconds, payload_bytes=PAYLOAD_BYTES, keys=KEYS)
    found: list[Measurement] = []
    with ExitStack() as running:
        clusters = {
            OURS: running.enter_context(local_nodes()),
            WITHOUT_SNAPSHOTS: running.enter_context(local_nodes(settings=NO_SNAPSHOTS)),
        }
        for each in range(1, rounds + 1):
            progress(f"round {each} of {rounds}")
            found += _measure(clusters, seconds, backwards=each % 2 == 0)
        targets = targets_of(found, longest_step_ms(clusters[OURS]))
    documents = {
        "targets": [target.to_json() for target in targets],
        "rates": [measured.to_json() for measured in found],
    }
    write_report(as_json, conditions, documents, lambda: _show(found, targets))
    return ExitCode.REFUSED if any(target.verdict == "FAIL" for target in targets) else ExitCode.DONE


def _measure(clusters: Mapping[str, LocalNodes], seconds: float, backwards: bool) -> list[Measurement]:
    found = []
    for system in sorted(clusters, reverse=backwards):
        point = Point(system, "client", NODES, "master", "broadcast", PAYLOAD_BYTES, MOST, keys=KEYS)
        found += measure_all(clusters[system], [point], seconds, clients=1)
    return found


def targets_of(found: Sequence[Measurement], step_ms: float | None) -> list[PerformanceTarget]:
    """Return the snapshot performance targets, with their measured values."""

    def rates(system: str) -> list[float]:
        return [each.committed_per_s for each in found if each.point.system == system]

    def slowest_ms(system: str) -> list[float]:
        return [each.p99_ms or 0.0 for each in found if each.point.system == system]

    slowest = "p99 latency, relative to no snapshots"
    return [
        ratio_target("throughput, relative to no snapshots", rates(OURS), rates(WITHOUT_SNAPSHOTS), RATE_BOUND),
        ratio_target(slowest, slowest_ms(OURS), slowest_ms(WITHOUT_SNAPSHOTS), LATENCY_BOUND, aim=1, is_least=False),
        PerformanceTarget(
            "longest snapshot step reported by the nodes", step_ms, STEP_MS_MAX, is_least=False, unit=" ms"
        ),
    ]


def _show(found: Sequence[Measurement], targets: Sequence[PerformanceTarget]) -> None:
    ordered = sorted(found, key=lambda each: each.point.system)
    rows = [[each.point.system_title, number(each.committed_per_s, 0), *latencies(each)] for each in ordered]
    console().print(table(HEADINGS, rows))
    show_remarks(found)
    show_targets(targets)
