"""``vbcast bench joining``: measure the cost of catching up a member from a snapshot after a long absence."""

import time

import attrs
import click

from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench import host_info
from txvbcast.bench.clusters import LocalNodes, local_nodes
from txvbcast.bench.conditions import MOST, SOME, on_this_machine
from txvbcast.bench.load import LoadSpec
from txvbcast.bench.load_native import PROGRAM, RM, TIMEOUT_S, payloads
from txvbcast.bench.options import payload_option, seconds_option
from txvbcast.bench.peak import PeakSampler
from txvbcast.bench.report import number, progress, ratio, write_report
from txvbcast.bench.runner import WARM_UP_S, LoadProcesses
from txvbcast.bench.store_writer import BATCH_BYTES_MAX
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import json_command
from txvbcast.client.blocking import connect
from txvbcast.deploy.local_cluster import LocalNode

MISSED_BYTES = 2 << 30
KEYS = 100_000
PAYLOAD_BYTES = 4096
#: Snapshots make the rate uneven, so the baseline lasts until the store is rewritten, or for this many windows.
BASELINE_WINDOWS_MAX = 10
#: Interval between samples of the member's memory use.
POLL_INTERVAL_S = 0.1
#: Targets: the minimum fraction of throughput that the cluster retains, and the maximum extra memory that the member
#: may use while catching up.
RATE_KEPT = 0.7
MORE_BYTES = 150 << 20
HEADINGS = ("", ">committed/s", ">MB/s")


@attrs.frozen
class JoinResult:
    """The results of ``vbcast bench joining``, in which a stopped member catches up from a snapshot.

    :ivar before_per_s: the commit rate with all members and a full store.
    :ivar away_per_s: the commit rate while the member is stopped.
    :ivar meanwhile_per_s: the commit rate while the member catches up.
    :ivar took_s: the time from starting the member's process until it is normal.
    :ivar most_bytes: the member's peak memory use while catching up.
    :ivar after_bytes: the member's memory use afterwards.
    """

    missed_bytes: int
    before_per_s: float
    away_per_s: float
    meanwhile_per_s: float
    took_s: float
    most_bytes: int
    after_bytes: int


@click.command(short_help="Measure catch-up from a snapshot after a long absence.")
@click.option(
    "--missed",
    "missed_bytes",
    type=click.IntRange(1),
    metavar="BYTES",
    default=MISSED_BYTES,
    show_default=True,
    help="Number of bytes to commit while the member is stopped.",
)
@click.option(
    "--keys",
    type=click.IntRange(1),
    metavar="N",
    default=KEYS,
    show_default=True,
    help="Number of distinct keys to write.",
)
@payload_option(PAYLOAD_BYTES, least_bytes=1)
@seconds_option(5.0)
@json_command
def joining(missed_bytes: int, keys: int, payload_bytes: int, seconds: float, as_json: bool) -> int:
    """Stop one of three members, commit more than the log retains for it, and restart it so that it needs a snapshot.

    The store is filled first. The load then continues throughout, with 64 outstanding transactions.

    The exit code is 1 if throughput during catch-up falls below 70% of the initial rate, or if the member's peak memory
    use exceeds its final use by more than 150 MiB.
    """
    conditions = {**on_this_machine(), "payload_bytes": payload_bytes, "keys": keys, "outstanding": SOME}
    with local_nodes() as nodes:
        found = _measure(nodes, missed_bytes, keys, payload_bytes, seconds)
    document = {**attrs.asdict(found), "rate_kept": ratio(found.meanwhile_per_s, found.before_per_s)}
    write_report(as_json, conditions, document, lambda: _show(found, payload_bytes))
    is_kept = found.meanwhile_per_s >= RATE_KEPT * found.before_per_s
    return ExitCode.DONE if is_kept and found.most_bytes - found.after_bytes <= MORE_BYTES else ExitCode.REFUSED


def _measure(nodes: LocalNodes, missed_bytes: int, keys: int, payload_bytes: int, seconds: float) -> JoinResult:
    nodes.wait_until_settled()
    spec = attrs.evolve(nodes.traced_load("master", payload_bytes, SOME), is_traced=False, keys=keys)

    def window() -> tuple[int, float]:
        """Run the load once. Return the total number of commits, and the commit rate in the measurement window."""
        with LoadProcesses(spec) as load:
            load.begin(seconds, WARM_UP_S)
            result = load.result()
        return result.total, result.answered / seconds

    progress(f"filling the store with {keys} keys")
    _fill(nodes, spec)
    progress("measuring the cluster with all its members")
    window()  # the nodes are still writing the snapshots of the fill
    baseline = [window()]
    while sum(total for total, _ in baseline) < keys and len(baseline) < BASELINE_WINDOWS_MAX:
        baseline.append(window())
    member = nodes.cluster.nodes[max(nodes.cluster.nodes)]
    member.stop()
    missed, rates = 0, list[float]()
    while missed * payload_bytes < missed_bytes:
        progress(f"node {member.node_id} is stopped and has missed {missed * payload_bytes} of {missed_bytes} bytes")
        total, per_s = window()
        missed, rates = missed + total, [*rates, per_s]
    began_s = time.monotonic()
    member.start()
    joined = []
    catch_up = _CatchUp(member)
    with PeakSampler(catch_up.memory_bytes, POLL_INTERVAL_S) as memory:
        while catch_up.normal_s is None:
            progress(f"node {member.node_id} has been catching up for {time.monotonic() - began_s:.0f} s")
            joined.append(window()[1])
    nodes.wait_until_settled()
    return JoinResult(
        missed_bytes=missed * payload_bytes,
        before_per_s=sum(per_s for _, per_s in baseline) / len(baseline),
        away_per_s=sum(rates) / len(rates),
        meanwhile_per_s=sum(joined) / len(joined),
        took_s=catch_up.normal_s - began_s,
        most_bytes=memory.peak,
        after_bytes=host_info.memory_bytes(member.pid) or 0,
    )


def _fill(nodes: LocalNodes, spec: LoadSpec) -> None:
    """Write each of the load's keys twice, which also fills the key history. A full store is slower than an empty one.

    :raises RuntimeError: if a write fails.
    """
    puts, count = 2 * payloads(spec, 0, spec.outstanding), max(1, min(MOST, BATCH_BYTES_MAX // spec.payload_bytes))
    endpoint, tls = f"tcp:{spec.targets[0]}", nodes.cluster.credentials
    with connect(endpoint, silence_timeout=TIMEOUT_S, program=PROGRAM, tls=tls) as client:
        for first in range(0, len(puts), count):
            if failures := client.submit_many(RM, puts[first : first + count], timeout=TIMEOUT_S).failures:
                raise RuntimeError(f"cannot fill the store: {next(iter(failures.values()))}")


class _CatchUp:
    """Observes a member until it is normal.

    :ivar normal_s: the time at which the member was first seen to be normal.
    """

    def __init__(self, member: LocalNode) -> None:
        self._member, self._pid = member, member.pid
        self.normal_s: float | None = None

    def memory_bytes(self) -> int:
        """Return the member's memory use, or 0 once it has caught up."""
        if self.normal_s is not None:
            return 0
        used = host_info.memory_bytes(self._pid) or 0
        if (status := self._member.status()) and status["standing"] == "normal":
            self.normal_s = time.monotonic()
        return used


def _show(found: JoinResult, payload_bytes: int) -> None:
    rates = {
        "with all members": found.before_per_s,
        "with one member stopped": found.away_per_s,
        "during catch-up": found.meanwhile_per_s,
    }
    rows = [[name, number(rate, 0), number(rate * payload_bytes / 1e6, 1)] for name, rate in rates.items()]
    console().print(table(HEADINGS, rows))
    click.echo(
        f"the member was normal {found.took_s:.0f} s after starting; its memory use peaked at "
        f"{found.most_bytes / 1e6:.0f} MB and is now {found.after_bytes / 1e6:.0f} MB"
    )
