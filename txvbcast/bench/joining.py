"""``vbcast bench joining``: what it costs the others, and a member itself, that it has missed more than is kept."""

from __future__ import annotations

import threading
import time
from typing import Any

import attrs
import click

from txvbcast.bench import host_info
from txvbcast.bench.clusters import LocalNodes, local_nodes
from txvbcast.bench.conditions import SOME, on_this_machine
from txvbcast.bench.options import payload_option, seconds_option
from txvbcast.bench.report import number, progress, ratio, write_report
from txvbcast.bench.runner import WARM_UP_S, LoadProcesses
from txvbcast.cli.exit_codes import ExitCode
from txvbcast.cli.local_cluster import LocalNode
from txvbcast.cli.session import json_command
from txvbcast.cli.tables import console, table

MISSED_BYTES = 2 << 30
KEYS = 100_000
PAYLOAD_BYTES = 4096
#: How often it is looked how much memory the member takes.
POLL_INTERVAL_S = 0.1
#: What the others have to keep of their rate, and how much more memory the member may take than once it is done.
RATE_KEPT = 0.7
MORE_BYTES = 150 << 20
HEADINGS = ("", ">committed/s", ">MB/s")


@attrs.frozen
class JoinResult:
    """What was measured.

    :ivar before_per_s: commits a second with all members; away_per_s: without the one; meanwhile_per_s: while it joins.
    :ivar took_s: from the start of its process until it is normal.
    :ivar most_bytes: of memory that it takes meanwhile; after_bytes: that it takes once it is done.
    """

    missed_bytes: int
    before_per_s: float
    away_per_s: float
    meanwhile_per_s: float
    took_s: float
    most_bytes: int
    after_bytes: int


@click.command(short_help="Measure what it costs that a member was away for long.")
@click.option(
    "--missed",
    "missed_bytes",
    type=click.IntRange(1),
    metavar="BYTES",
    default=MISSED_BYTES,
    show_default=True,
    help="What is committed while it is away.",
)
@click.option("--keys", type=click.IntRange(1), metavar="N", default=KEYS, show_default=True, help="Which are written.")
@payload_option(PAYLOAD_BYTES, least_bytes=1)
@seconds_option(5.0)
@json_command
def joining(missed_bytes: int, keys: int, payload_bytes: int, seconds: float, as_json: bool) -> int:
    """Stop a member of three, commit more than is kept for it, and start it again: the others send it their state.

    The load goes on meanwhile, 64 transactions under way.

    The exit code is 1 if the others keep less than 70 % of the rate from before, or if it takes 150 MiB more memory
    meanwhile than once it is done.
    """
    conditions = {**on_this_machine(), "payload_bytes": payload_bytes, "keys": keys, "outstanding": SOME}
    with local_nodes() as nodes:
        found = _measure(nodes, missed_bytes, keys, payload_bytes, seconds)
    document = {**attrs.asdict(found), "rate_kept": ratio(found.meanwhile_per_s, found.before_per_s)}
    write_report(as_json, conditions, document, lambda: _show(found, payload_bytes))
    is_kept = found.meanwhile_per_s >= RATE_KEPT * found.before_per_s
    return ExitCode.DONE if is_kept and found.most_bytes - found.after_bytes <= MORE_BYTES else ExitCode.REFUSED


def _measure(nodes: LocalNodes, missed_bytes: int, keys: int, payload_bytes: int, seconds: float) -> JoinResult:
    nodes.wait_for_rest()
    spec = attrs.evolve(nodes.traced_load("master", payload_bytes, SOME), is_traced=False, keys=keys)

    def window() -> tuple[int, float]:
        """How many transactions were committed in all, and how many a second of the window."""
        with LoadProcesses(spec) as load:
            load.begin(seconds, WARM_UP_S)
            result = load.result()
        return result.total, result.answered / seconds

    progress("measuring the cluster with all its members")
    before_per_s = window()[1]
    member = nodes.cluster.nodes[max(nodes.cluster.nodes)]
    member.stop()
    missed, rates = 0, list[float]()
    while missed * payload_bytes < missed_bytes:
        progress(f"node {member.node_id} is away, and has missed {missed * payload_bytes} of {missed_bytes} bytes")
        total, per_s = window()
        missed, rates = missed + total, [*rates, per_s]
    began_s = time.monotonic()
    member.start()
    joined = []
    with _Memory(member) as memory:
        while memory.normal_s is None:
            progress(f"node {member.node_id} joins, for {time.monotonic() - began_s:.0f} s")
            joined.append(window()[1])
    nodes.wait_for_rest()
    return JoinResult(
        missed_bytes=missed * payload_bytes,
        before_per_s=before_per_s,
        away_per_s=sum(rates) / len(rates),
        meanwhile_per_s=sum(joined) / len(joined),
        took_s=memory.normal_s - began_s,
        most_bytes=memory.most_bytes,
        after_bytes=host_info.memory_bytes(member.pid) or 0,
    )


class _Memory:
    """Looks again and again how much memory a member takes, until it is normal."""

    def __init__(self, member: LocalNode) -> None:
        self._member, self._pid = member, member.pid
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._look, daemon=True)
        self.most_bytes = 0
        self.normal_s: float | None = None

    def __enter__(self) -> _Memory:
        self._thread.start()
        return self

    def __exit__(self, *_: Any) -> None:
        self._over.set()
        self._thread.join()

    def _look(self) -> None:
        while self.normal_s is None and not self._over.wait(POLL_INTERVAL_S):
            self.most_bytes = max(self.most_bytes, host_info.memory_bytes(self._pid) or 0)
            if (self._member.status() or {}).get("standing") == "normal":
                self.normal_s = time.monotonic()


def _show(found: JoinResult, payload_bytes: int) -> None:
    rates = {
        "with all members": found.before_per_s,
        "without the one": found.away_per_s,
        "while it joins": found.meanwhile_per_s,
    }
    rows = [[name, number(rate, 0), number(rate * payload_bytes / 1e6, 1)] for name, rate in rates.items()]
    console().print(table(HEADINGS, rows))
    click.echo(
        f"it was normal {found.took_s:.0f} s after its start; it took {found.most_bytes / 1e6:.0f} MB of memory until "
        f"then, and takes {found.after_bytes / 1e6:.0f} MB now"
    )
