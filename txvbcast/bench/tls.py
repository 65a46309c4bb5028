"""``vbcast bench closed``: what certificates and encryption cost."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import click

from txvbcast.bench.clusters import local_nodes, measure_all
from txvbcast.bench.conditions import ALONE, MOST, NODES, PAYLOAD_BYTES, SOME, on_this_machine
from txvbcast.bench.options import payload_option, seconds_option
from txvbcast.bench.report import latencies, number, progress, show_remarks, write_report
from txvbcast.bench.runner import OURS, Measurement, Point
from txvbcast.bench.targets import PerformanceTarget, ratio_target, show_targets
from txvbcast.cli.exit_codes import ExitCode
from txvbcast.cli.session import json_command
from txvbcast.cli.tables import console, table

CLOSED: Final = f"{OURS}, closed"
#: Of what an open cluster commits a closed one commits at least so much; and one transaction alone takes at most so
#: many times as long.
RATE_BOUND, LATENCY_BOUND = 0.85, 1.15
HEADINGS = (
    *(">under way", "cluster", ">committed/s", ">p50 ms", ">p99 ms", ">max ms"),
    *(">us of all nodes each", ">us of the client each"),
)


@click.command(short_help="Measure what certificates and encryption cost.")
@click.option(
    "--rounds", type=click.IntRange(1, 99), metavar="N", default=5, show_default=True, help="The median counts."
)
@payload_option(PAYLOAD_BYTES)
@seconds_option(3.0)
@json_command
def closed(rounds: int, payload_bytes: int, seconds: float, as_json: bool) -> int:
    """Put the same load on an open cluster and on a closed one, in turn.

    In the closed one the nodes and the client show certificates, and all that they say is encrypted.

    The exit code is 1 if a bound is missed.
    """
    conditions = on_this_machine(rounds=rounds, seconds=seconds, payload_bytes=payload_bytes)
    found: list[Measurement] = []
    for each in range(1, rounds + 1):
        progress(f"round {each} of {rounds}")
        for system in (OURS, CLOSED) if each % 2 else (CLOSED, OURS):
            found += _measure(system, payload_bytes, seconds)
    targets = targets_of(found)
    documents = {
        "targets": [target.to_json() for target in targets],
        "rates": [measured.to_json() for measured in found],
    }
    write_report(as_json, conditions, documents, lambda: _show(found, targets))
    return ExitCode.REFUSED if any(target.verdict == "FAIL" for target in targets) else ExitCode.DONE


def _measure(system: str, payload_bytes: int, seconds: float) -> list[Measurement]:
    points = [
        Point(system, "client", NODES, "master", "broadcast", payload_bytes, count) for count in (ALONE, SOME, MOST)
    ]
    with local_nodes(closed=system == CLOSED) as nodes:
        return measure_all(nodes, points, seconds, clients=1)


def targets_of(found: Sequence[Measurement]) -> list[PerformanceTarget]:
    """What has to hold."""

    def of(system: str, outstanding: int) -> list[Measurement]:
        return [each for each in found if (each.point.system, each.point.outstanding) == (system, outstanding)]

    closed_ms, open_ms = ([each.p50_ms or 0.0 for each in of(system, ALONE)] for system in (CLOSED, OURS))
    latency = "latency of one alone, times that of an open cluster"
    targets = [ratio_target(latency, closed_ms, open_ms, LATENCY_BOUND, is_least=False)]
    for count in (SOME, MOST):
        closed_per_s, open_per_s = ([each.committed_per_s for each in of(system, count)] for system in (CLOSED, OURS))
        rate = f"commits at {count} under way, times those of an open cluster"
        targets.append(ratio_target(rate, closed_per_s, open_per_s, RATE_BOUND))
    return targets


def _show(found: Sequence[Measurement], targets: Sequence[PerformanceTarget]) -> None:
    ordered = sorted(found, key=lambda each: (each.point.outstanding, each.point.system))
    console().print(table(HEADINGS, map(_row, ordered)))
    show_remarks(found)
    show_targets(targets)


def _row(measured: Measurement) -> list[object]:
    of_clients, per_s = measured.cores_of_clients, measured.committed_per_s
    costs = [cores * 1e6 / per_s if per_s else None for cores in (measured.cores_used - of_clients, of_clients)]
    return [
        *(measured.point.outstanding, "closed" if measured.point.system == CLOSED else "open", number(per_s, 0)),
        *latencies(measured),
        *(number(cost, 1) for cost in costs),
    ]
