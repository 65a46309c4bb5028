"""``vbcast bench growth``: measure disk use, memory use and startup time as the log grows and keys turn over."""

from typing import Any

import attrs
import click

from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench.clusters import LocalNodes, local_nodes
from txvbcast.bench.conditions import MOST, PAYLOAD_BYTES, on_this_machine
from txvbcast.bench.node_usage import POLL_INTERVAL_S, disk_use, memory_use, restart
from txvbcast.bench.options import beside_option, payload_option, seconds_option
from txvbcast.bench.peak import PeakSampler
from txvbcast.bench.report import number, progress, ratio, write_report
from txvbcast.bench.runner import WARM_UP_S, LoadProcesses
from txvbcast.bench.turnover import GROWN_MAX, TURNOVERS, Turnover, measure_turnover
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import json_command

TRANSACTIONS = 10_000_000
KEYS = 100_000
#: Number of transactions after which resource use must be stable: every key exists, and snapshots have been taken.
SETTLED = 1_000_000
HEADINGS = (">transactions", ">committed/s", ">p99 ms", ">disk MB", ">memory MB", ">start s", ">longest step ms")


@attrs.frozen
class GrowthStage:
    """A cluster's resource use after a number of transactions.

    :ivar disk_bytes: the peak disk use of any node during the stage.
    :ivar memory_bytes: the largest node's resident memory at the end of the stage.
    :ivar start_s: the time from starting a node's process until it is normal, or None if no node was restarted.
    :ivar longest_step_ms: the longest time that one snapshot step blocked a node, or None if not reported.
    """

    transactions: int
    committed_per_s: float
    p99_ms: float | None
    disk_bytes: int
    memory_bytes: int
    start_s: float | None
    longest_step_ms: float | None


@click.command(short_help="Measure resource use as the log grows.")
@click.option(
    "--transactions",
    type=click.IntRange(1),
    metavar="N",
    default=TRANSACTIONS,
    show_default=True,
    help="Number of transactions to commit.",
)
@click.option(
    "--keys",
    type=click.IntRange(1),
    metavar="N",
    default=KEYS,
    show_default=True,
    help="Number of distinct keys to write.",
)
@payload_option(PAYLOAD_BYTES)
@click.option(
    "--turnovers",
    type=click.IntRange(0),
    metavar="N",
    default=TURNOVERS,
    show_default=True,
    help="Number of times that the second part replaces all keys. 0 skips that part.",
)
@beside_option("Run the nodes with another txvbcast version")
@seconds_option(3.0)
@json_command
def growth(
    transactions: int,
    keys: int,
    payload_bytes: int,
    beside: Any,
    seconds: float,
    as_json: bool,
    turnovers: int = TURNOVERS,
) -> int:
    """Keep a three-node cluster at full load, and check that its resource use stays bounded.

    Each --seconds of load adds a row with the highest disk and memory use of any node. After the first million
    transactions, each row also times the restart of a node, which loads its snapshot and replays the later entries.

    The exit code is 1 if disk use, memory use or startup time has grown by more than 20% since the first million.
    Startup time varies with the number of entries after the latest snapshot, so the later half of the restarts is
    compared with the earlier half.

    The second part fills a new cluster with 100,000 keys of 1 KiB. It overwrites, deletes and refills them until they
    have turned over --turnovers times, and then deletes and compacts all of them. The exit code is also 1 if disk use,
    memory use, backup size or startup time is over 20% higher in the later half of the turnovers than in the earlier
    half, or has not fallen 40 seconds after the deletion. The first turnover belongs to neither half.
    """
    conditions = {**on_this_machine(), "payload_bytes": payload_bytes, "keys": keys, "outstanding": MOST}
    stages: list[GrowthStage] = []
    with local_nodes(program=beside) as nodes:
        while not stages or stages[-1].transactions < transactions:
            before = stages[-1].transactions if stages else 0
            progress(f"committed {before} of {transactions} transactions")
            stages.append(_measure(nodes, before, keys, payload_bytes, seconds, min(SETTLED, transactions)))
    turnover = None
    if turnovers:
        with local_nodes(program=beside) as nodes:
            turnover = measure_turnover(nodes, turnovers)
    grown = grown_by(stages)
    document = {
        "stages": [attrs.asdict(stage) for stage in stages],
        "grown": grown,
        "turnover": turnover.to_json() if turnover else None,
    }
    write_report(as_json, conditions, document, lambda: _show(stages, grown, turnover))
    is_bounded = all(value is None or value <= GROWN_MAX for value in grown.values())
    return ExitCode.DONE if is_bounded and (turnover is None or turnover.is_bounded) else ExitCode.REFUSED


def _measure(
    nodes: LocalNodes, before: int, keys: int, payload_bytes: int, seconds: float, settled: int
) -> GrowthStage:
    nodes.wait_until_normal()
    spec = attrs.evolve(nodes.traced_load("master", payload_bytes, MOST), is_traced=False, keys=keys)
    with PeakSampler(lambda: disk_use(nodes), POLL_INTERVAL_S) as disk, LoadProcesses(spec) as load:
        load.begin(seconds, WARM_UP_S)
        result = load.result()
    done = before + result.total
    return GrowthStage(
        transactions=done,
        committed_per_s=result.answered / seconds,
        p99_ms=result.quantile_ms(0.99),
        disk_bytes=disk.peak,
        memory_bytes=memory_use(nodes),
        longest_step_ms=longest_step_ms(nodes),
        start_s=restart(nodes) if done >= settled else None,
    )


def longest_step_ms(nodes: LocalNodes) -> float | None:
    """Return the longest time that one snapshot step blocked any node, or None if no node responds."""
    statuses = [node.status() for node in nodes.cluster.nodes.values()]
    return max((status["state_on_disk"]["longest_step_ms"] for status in statuses if status), default=None)


def grown_by(stages: list[GrowthStage]) -> dict[str, float | None]:
    """Return the growth factors of disk use, memory use and startup time.

    For disk and memory use, the peak is divided by the value after the first million transactions. For startup time,
    the later half of the restarts is compared with the earlier half.
    """
    settled = [stage for stage in stages if stage.start_s is not None]
    starts_s, half = [stage.start_s or 0.0 for stage in settled], (len(settled) + 1) // 2
    return {
        "disk_bytes": ratio(max(stage.disk_bytes for stage in settled), settled[0].disk_bytes),
        "memory_bytes": ratio(max(stage.memory_bytes for stage in settled), settled[0].memory_bytes),
        "start_s": ratio(sum(starts_s[-half:]), sum(starts_s[:half])),
    }


def _show(stages: list[GrowthStage], grown: dict[str, float | None], turnover: Turnover | None) -> None:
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
    factors = ", ".join(f"{name.split('_')[0]} {number(value, 2)}" for name, value in grown.items())
    click.echo(f"growth factors since the first million transactions: {factors}")
    if turnover is not None:
        turnover.show()
