"""Print benchmark results as tables or JSON."""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import attrs
import click
from rich.table import Table

from txvbcast.bench.runner import OURS, Measurement
from txvbcast.cli.output.tables import console, table
from txvbcast.runtime.text import printable

#: The column heading for each protocol.
WAY_TITLES = {"client": "client port", "HTTP": "HTTP", "etcd": "etcd", "nats": "NATS, synced"}


@attrs.frozen(order=True)
class Case:
    """One combination of benchmark parameters, such as cluster size, commit mode and payload size.

    :ivar nodes: the number of nodes, or 0 for an existing cluster given with ``--node``.
    """

    nodes: int
    mode: str
    payload_bytes: int
    via: str
    outstanding: int


def cases(found: Sequence[Measurement]) -> list[Case]:
    """Return the parameter combinations with which txvbcast was measured, in order of measurement."""
    ours = [measured for measured in found if measured.point.system == OURS]
    return list(dict.fromkeys(_case(measured, measured.point.mode) for measured in ours))


def by_way(found: Sequence[Measurement], case: Case) -> dict[str, Measurement]:
    """Return the measurements made with the parameters in ``case``, keyed by protocol.

    etcd and NATS have no commit modes, so their measurements match any mode.
    """
    return {measured.point.way: measured for measured in found if _case(measured, case.mode) == case}


def _case(measured: Measurement, baseline_mode: str) -> Case:
    point = measured.point
    mode = point.mode if point.system == OURS else baseline_mode
    return Case(point.nodes or 0, mode, point.payload_bytes, point.via, point.outstanding)


def ratios(found: Sequence[Measurement]) -> list[dict[str, Any]]:
    """Return the native client port's throughput relative to every other protocol, per parameter combination."""
    documents = []
    for case in cases(found):
        ways = by_way(found, case)
        ours = ways.pop("client", None)
        if ours is not None:
            against = {way: _against(ours, other) for way, other in ways.items()}
            documents.append({**attrs.asdict(case), "client_port_against": against})
    return documents


def _against(ours: Measurement | None, other: Measurement | None) -> float | None:
    """Return the ratio of two throughputs, or None if it is undefined."""
    return None if ours is None or other is None else ratio(ours.committed_per_s, other.committed_per_s)


def ratio(one: float | None, other: float | None) -> float | None:
    """Return ``one / other``, or None if either is missing or ``other`` is zero."""
    return None if one is None or not other else one / other


def progress(text: str) -> None:
    """Print a progress message to stderr."""
    click.echo(f"{text} ...", err=True)


def write_report(
    as_json: bool, conditions: Mapping[str, Any], documents: Mapping[str, Any], show: Callable[[], None]
) -> None:
    """Print the results as one JSON object if ``as_json`` is set, and call ``show`` otherwise."""
    if as_json:
        click.echo(json.dumps({"conditions": conditions, **documents}))
    else:
        show()


def show_conditions(conditions: Mapping[str, Any]) -> None:
    """Print the machine, the software versions and the timing of a run."""
    machine = (
        "Python {python}, Twisted {twisted}, txvbcast {txvbcast}; {kernel}, {cores} cores ({processor}), "
        "load average {load_average_1m} at the start".format(**conditions)
    )
    where = ", ".join(conditions["node_urls"]) or "all nodes and clients on this machine"
    lines = [machine, f"{where}; {conditions['seconds']:g} s per point after {conditions['warm_up_s']:g} s of warm-up"]
    if "rtt_ms" in conditions:
        lines.append(
            "added: {rtt_ms:g} ms per round trip between servers, {sync_ms:g} ms per sync".format(**conditions)
        )
    if conditions["peers"]:
        lines.append(f"baselines: {', '.join(conditions['peers'].values())}")
    for line in lines:
        click.echo(printable(line))


def show_rates(found: Sequence[Measurement]) -> None:
    """Print a throughput table, with a row per parameter combination and columns for each protocol."""
    ways = list(dict.fromkeys(measured.point.way for measured in found))
    headings = ["nodes", "mode", ">payload", "via", ">outstanding"]
    for way in ways:
        headings.append(f">{WAY_TITLES[way]}")
        if way != "client" and "client" in ways:
            headings.append(">ratio")
    rows = [_rates_row(case, by_way(found, case), ways) for case in cases(found)]
    _show_below(table(headings, rows))


def _rates_row(case: Case, measured: Mapping[str, Measurement], ways: Sequence[str]) -> list[object]:
    row: list[object] = [case.nodes or "", case.mode, case.payload_bytes, case.via, case.outstanding]
    ours = measured.get("client")
    for way in ways:
        other = measured.get(way)
        row.append(None if other is None else f"{other.committed_per_s:.0f}")
        if way != "client" and "client" in ways:
            row.append(number(_against(ours, other), 2))
    return row


DETAIL_HEADINGS = (
    "way",
    "nodes",
    "mode",
    ">payload",
    "via",
    ">outstanding",
    ">committed/s",
    ">MB/s",
    ">p50 ms",
    ">p99 ms",
    ">max ms",
    ">failed",
    ">per entry",
    ">fsync/s",
    ">cores",
    ">client cores",
    ">busiest node cores",
    ">largest node MB",
)


def show_details(found: Sequence[Measurement]) -> None:
    """Print a table of latencies, failures, and disk, CPU and memory use."""
    _show_below(table(DETAIL_HEADINGS, [_detail_row(measured) for measured in found]))


def _show_below(made: Table) -> None:
    click.echo()
    console().print(made)


def _detail_row(measured: Measurement) -> list[object]:
    point = measured.point
    nodes = [cores for name, cores in measured.cores.items() if cores is not None and not name.startswith("client")]
    return [
        WAY_TITLES[point.way] if point.system in (OURS, point.way) else point.system,
        point.nodes,
        point.mode,
        point.payload_bytes,
        point.via,
        point.outstanding,
        f"{measured.committed_per_s:.0f}",
        number(measured.bytes_per_s / 1e6, 1),
        *latencies(measured),
        measured.failed,
        number(measured.per_entry, 1),
        number(measured.fsyncs_per_s, 0),
        number(measured.cores_used, 2),
        number(measured.cores_of_clients, 2),
        number(max(nodes, default=None), 2),
        number(max(measured.node_memory_bytes) / 1e6, 0),
    ]


def show_remarks(found: Sequence[Measurement]) -> None:
    """Print any failures and master changes that occurred during the measurements."""
    for measured in found:
        title = measured.point.title()
        show_failures(title, measured.failures)
        if measured.epochs:
            click.echo(f"{title}: the master changed during the measurement (new epochs: {measured.epochs})")


def show_failures(title: str, failures: Mapping[str, Mapping[str, Any]]) -> None:
    """Print how many transactions failed, by kind, with an example of each."""
    for kind, failure in failures.items():
        click.echo(printable(f"{title}: {failure['count']} {kind}; first error: {failure['example']}"))


def latencies(measured: Measurement) -> list[str]:
    """Format the median, p99 and maximum latency in milliseconds as table cells."""
    return [number(time_ms, 1) for time_ms in (measured.p50_ms, measured.p99_ms, measured.max_ms)]


def number(value: float | None, places: int) -> str:
    """Format a number with ``places`` decimals, or return an empty string for None."""
    return "" if value is None else f"{value:.{places}f}"
