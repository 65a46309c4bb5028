"""``vbcast bench tls``: measure the overhead of TLS."""

from collections.abc import Sequence

import click

from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench.clusters import local_nodes, measure_all
from txvbcast.bench.conditions import ALONE, MOST, NODES, PAYLOAD_BYTES, SOME, on_this_machine
from txvbcast.bench.options import count_option, payload_option, seconds_option
from txvbcast.bench.report import latencies, number, progress, show_remarks, write_report
from txvbcast.bench.runner import OURS, TLS_ONLY, Measurement, Point
from txvbcast.bench.targets import PerformanceTarget, ratio_target, show_targets
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import json_command

#: Targets for a TLS-only cluster, relative to an insecure one: the minimum throughput, and the maximum latency with
#: one outstanding transaction.
RATE_BOUND, LATENCY_BOUND = 0.85, 1.15
HEADINGS = (
    *(">outstanding", "cluster", ">committed/s", ">p50 ms", ">p99 ms", ">max ms"),
    *(">node CPU us/tx", ">client CPU us/tx"),
)


@click.command(short_help="Measure the overhead of TLS.")
@count_option("--rounds", 5, 99, "Number of rounds. The median is used.")
@payload_option(PAYLOAD_BYTES)
@seconds_option(3.0)
@json_command
def tls(rounds: int, payload_bytes: int, seconds: float, as_json: bool) -> int:
    """Run the same load alternately on an insecure cluster and on a TLS-only one.

    In the TLS-only cluster, the nodes and the client present certificates, and all traffic is encrypted.

    The exit code is 1 if a target is missed.
    """
    conditions = on_this_machine(rounds=rounds, seconds=seconds, payload_bytes=payload_bytes)
    found: list[Measurement] = []
    for each in range(1, rounds + 1):
        progress(f"round {each} of {rounds}")
        for system in (OURS, TLS_ONLY) if each % 2 else (TLS_ONLY, OURS):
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
    with local_nodes(tls=system == TLS_ONLY) as nodes:
        return measure_all(nodes, points, seconds, clients=1)


def targets_of(found: Sequence[Measurement]) -> list[PerformanceTarget]:
    """Return the TLS performance targets, with their measured values."""

    def of(system: str, outstanding: int) -> list[Measurement]:
        return [each for each in found if (each.point.system, each.point.outstanding) == (system, outstanding)]

    tls_ms, insecure_ms = ([each.p50_ms or 0.0 for each in of(system, ALONE)] for system in (TLS_ONLY, OURS))
    latency = "latency at 1 outstanding, relative to an insecure cluster"
    targets = [ratio_target(latency, tls_ms, insecure_ms, LATENCY_BOUND, is_least=False)]
    for count in (SOME, MOST):
        tls_per_s, insecure_per_s = (
            [each.committed_per_s for each in of(system, count)] for system in (TLS_ONLY, OURS)
        )
        rate = f"throughput at {count} outstanding, relative to an insecure cluster"
        targets.append(ratio_target(rate, tls_per_s, insecure_per_s, RATE_BOUND))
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
        *(
            measured.point.outstanding,
            "TLS-only" if measured.point.system == TLS_ONLY else "insecure",
            number(per_s, 0),
        ),
        *latencies(measured),
        *(number(cost, 1) for cost in costs),
    ]
