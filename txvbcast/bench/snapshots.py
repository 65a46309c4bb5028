"""``vbcast bench states``: what it costs clients at full load that nodes put their state on disk."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from typing import Final

import click

from txvbcast.bench.clusters import LocalNodes, local_nodes, measure_all
from txvbcast.bench.conditions import MOST, NODES, PAYLOAD_BYTES, on_this_machine
from txvbcast.bench.growth import KEYS, longest_step_ms
from txvbcast.bench.options import seconds_option
from txvbcast.bench.report import latencies, number, progress, show_remarks, write_report
from txvbcast.bench.runner import OURS, Measurement, Point
from txvbcast.bench.targets import PerformanceTarget, ratio_target, show_targets
from txvbcast.cli.exit_codes import ExitCode
from txvbcast.cli.session import json_command
from txvbcast.cli.tables import console, table

WITHOUT: Final = f"{OURS} without states"
#: In the configuration of a node that never comes to make one.
NO_STATES: Final = "state_every: 1024TiB\n"
#: Of what a cluster without states commits, at least.
RATE_BOUND: Final = 0.85
#: With as many under way, that rate has each of them wait so many times as long: the slowest are to fare no worse.
LATENCY_BOUND: Final = round(1 / RATE_BOUND, 2)
STEP_MS_MAX: Final = 2.0
HEADINGS = ("cluster", ">committed/s", ">p50 ms", ">p99 ms", ">max ms")


@click.command(short_help="Measure what it costs to put states on disk.")
@click.option(
    "--rounds", type=click.IntRange(1, 99), metavar="N", default=5, show_default=True, help="The median counts."
)
@seconds_option(6.0)
@json_command
def states(rounds: int, seconds: float, as_json: bool) -> int:
    """Put the load of "bench growth" on a cluster as it is, and on one that makes no states, in turn.

    The exit code is 1 if a bound is missed.
    """
    conditions = on_this_machine(rounds=rounds, seconds=seconds, payload_bytes=PAYLOAD_BYTES, keys=KEYS)
    found: list[Measurement] = []
    with ExitStack() as running:
        clusters = {
            OURS: running.enter_context(local_nodes()),
            WITHOUT: running.enter_context(local_nodes(settings=NO_STATES)),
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
    """What has to hold."""

    def rates(system: str) -> list[float]:
        return [each.committed_per_s for each in found if each.point.system == system]

    def slowest_ms(system: str) -> list[float]:
        return [each.p99_ms or 0.0 for each in found if each.point.system == system]

    slowest = "99th percentile, times that without states"
    return [
        ratio_target("commits, times those without states", rates(OURS), rates(WITHOUT), RATE_BOUND),
        ratio_target(slowest, slowest_ms(OURS), slowest_ms(WITHOUT), LATENCY_BOUND, aim=1, is_least=False),
        PerformanceTarget(
            "longest step of a state, as the nodes count it", step_ms, STEP_MS_MAX, is_least=False, unit=" ms"
        ),
    ]


def _show(found: Sequence[Measurement], targets: Sequence[PerformanceTarget]) -> None:
    ordered = sorted(found, key=lambda each: each.point.system)
    rows = [[each.point.system, number(each.committed_per_s, 0), *latencies(each)] for each in ordered]
    console().print(table(HEADINGS, rows))
    show_remarks(found)
    show_targets(targets)
