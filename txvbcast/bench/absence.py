"""``vbcast bench absence``: measure how a node's absence affects clients, and how fast the node catches up."""

import bisect
import itertools
import time
from collections.abc import Callable, Sequence
from typing import Any

import attrs
import click

from txvbcast.admin_client.exit_codes import CommandError, ExitCode
from txvbcast.admin_client.status_fields import read_status
from txvbcast.api.native.session import OUTSTANDING_MAX
from txvbcast.bench import runner
from txvbcast.bench.clusters import LocalNodes, local_nodes
from txvbcast.bench.conditions import FREEZE_S, RATE_PER_S, SOME, on_this_machine
from txvbcast.bench.disk_stalls import DiskStallProbe, Sync, find_stalls, stopped_clock
from txvbcast.bench.load import LoadResult, MeasurementWindow
from txvbcast.bench.options import payload_option, several_option
from txvbcast.bench.report import number, progress, ratio, show_failures, write_report
from txvbcast.bench.runner import LoadProcesses, sleep_until
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import json_command
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode
from txvbcast.events import as_event

#: Seconds of load before the absence and after the node returns. The longer commits are observed, the longer the
#: longest gap between two of them tends to be. For a fair comparison, ``BEFORE_S`` is therefore about as long as the
#: absence and the return together.
BEFORE_S = 7.0
AFTER_S = 5.0
#: Timeout for the cluster to confirm an announcement.
CONFIRM_S = 5.0
#: Timeout for the node to become normal after it resumes.
RETURN_S = 60.0
#: Interval between status polls. Polling takes CPU time from the commits whose gaps are being measured.
POLL_INTERVAL_S = 0.1
HOWS = ("announced", "unannounced")
WHOS = ("master", "follower")
HEADINGS = (
    "absence",
    "node",
    "load",
    ">commits/s before",
    ">while away",
    ">gap before, ms",
    ">gap leaving, ms",
    ">gap returning, ms",
    ">failed",
    ">entries missed",
    ">caught up, ms",
    ">commits/s",
    ">entries/s",
    ">MB/s",
    ">catch-up ratio",
)


@attrs.frozen
class AbsencePlan:
    """The parameters of one run of the absence benchmark, which freezes a node with SIGSTOP while a client writes.

    :ivar how: whether the absence is announced; one of :data:`HOWS`.
    :ivar who: the node to freeze; one of :data:`WHOS`. The client connects to the master, and the follower is the node
        with the highest ID.
    :ivar outstanding: the number of outstanding transactions in a closed loop, which submits a new transaction whenever
        one completes.
    :ivar rate_per_s: the fixed rate at which an open loop submits transactions, or None for a closed loop.
    """

    how: str
    who: str
    freeze_s: float
    payload_bytes: int
    outstanding: int
    rate_per_s: float | None

    @property
    def load(self) -> str:
        """A short description of the load, for display."""
        return f"{self.outstanding} outstanding" if self.rate_per_s is None else f"{self.rate_per_s:g}/s"


@attrs.frozen
class Timeline:
    """The timeline of an absence on the monotonic clock, and the log positions before and after it.

    :ivar left_s: the time of the announcement, or of the freeze if it was unannounced.
    :ivar normal_s: when the absent node considered itself normal again.
    :ivar restored_s: when all nodes were normal and the original master had taken over again, or None on timeout.
    """

    left_s: float
    frozen_s: float
    thawed_s: float
    normal_s: float
    restored_s: float | None
    applied_before: int
    applied_after: int
    committed_at_thaw: int


@attrs.frozen
class Gaps:
    """The longest intervals in which the client saw no commit before, during and after a node's freeze.

    :ivar before_ms: the longest gap before the absence, under the same load.
    :ivar leaving_ms: the longest gap from the announcement (or the freeze, if unannounced) until the node is resumed.
    :ivar returning_ms: the longest gap from resuming the node until the cluster has fully recovered.
    """

    before_ms: float
    leaving_ms: float
    returning_ms: float

    @property
    def longest_ms(self) -> float:
        """The longest interval without a commit while the node was absent or catching up."""
        return max(self.leaving_ms, self.returning_ms)

    @property
    def ratio(self) -> float | None:
        """The longest pause between commits during the absence, divided by the longest pause before the absence."""
        return ratio(self.longest_ms, self.before_ms)


@attrs.frozen
class AbsenceCost:
    """The measured effect of freezing one node: pauses in commits, failed transactions and catch-up speed.

    :ivar gaps: the commit gaps, excluding disk stalls that the nodes did not cause.
    :ivar seen_gaps: the commit gaps as the client saw them.
    :ivar standstill_ms: the total duration of the excluded disk stalls, or None if disk statistics are unavailable.
    :ivar missed_entries: the number of log entries that the node missed while frozen.
    :ivar missed_per_s: the commit rate while the node was frozen.
    :ivar catch_up_ms: the time from the thaw until the node was normal.
    :ivar caught_up_per_s: the commits between the freeze and the end of catch-up, divided by the catch-up time.
    :ivar restored: whether all nodes became normal and the original master took over again.
    """

    plan: AbsencePlan
    commits_before_per_s: float
    missed_per_s: float
    gaps: Gaps
    seen_gaps: Gaps
    standstill_ms: float | None
    failed: int
    failures: dict[str, dict[str, Any]]
    missed_entries: int
    catch_up_ms: float
    caught_up_per_s: float
    caught_up_entries_per_s: float
    restored: bool

    @property
    def catch_up_ratio(self) -> float | None:
        """The rate at which the returning node caught up, divided by the cluster's commit rate while it was frozen."""
        return ratio(self.caught_up_per_s, self.missed_per_s)

    def to_json(self) -> dict[str, Any]:
        own = attrs.asdict(self)
        caught_up_mb_per_s = self.caught_up_per_s * self.plan.payload_bytes / 1e6
        more = {"catch_up_ratio": self.catch_up_ratio, "caught_up_mb_per_s": caught_up_mb_per_s}
        return {**own.pop("plan"), **own, **more}


@click.command(short_help="Measure the cost of a node's absence.")
@several_option("--how", "hows", click.Choice(HOWS), "HOW", HOWS, "Whether the node announces the freeze.")
@several_option("--who", "whos", click.Choice(WHOS), "WHO", WHOS, "Node to freeze. Clients connect to the master.")
@click.option(
    "--freeze",
    "freeze_s",
    type=click.FloatRange(0.1, 60),
    metavar="S",
    default=FREEZE_S,
    show_default=True,
    help="Duration of the freeze, in seconds.",
)
@click.option(
    "--rate",
    "rate_per_s",
    type=click.FloatRange(1, 1e5),
    metavar="N",
    default=RATE_PER_S,
    show_default=True,
    help="Transactions per second in the open loop.",
)
@click.option(
    "--outstanding",
    type=click.IntRange(1, OUTSTANDING_MAX),
    metavar="N",
    default=SOME,
    show_default=True,
    help="Outstanding transactions in the closed loop.",
)
@payload_option()
@json_command
def absence(
    hows: tuple[str, ...],
    whos: tuple[str, ...],
    freeze_s: float,
    rate_per_s: float,
    outstanding: int,
    payload_bytes: int,
    as_json: bool,
) -> int:
    """Measure how a node's absence affects clients, and how fast the node catches up.

    One of three nodes is frozen with SIGSTOP under two loads: an open loop with a fixed rate, and a closed loop with a
    fixed number of outstanding transactions. A gap is the longest interval between two commits as the client sees them.
    Disk stalls that the nodes did not cause are excluded from the gaps and reported separately.
    """
    loads: tuple[tuple[int, float | None], ...] = ((outstanding, rate_per_s), (outstanding, None))
    plans = [
        AbsencePlan(how, who, freeze_s, payload_bytes, count, rate)
        for (count, rate), how, who in itertools.product(loads, hows, whos)
    ]
    conditions = on_this_machine()
    with local_nodes() as nodes:
        costs = [measure_absence(nodes, plan) for plan in plans]
    write_report(as_json, conditions, {"absences": [cost.to_json() for cost in costs]}, lambda: show_costs(costs))
    return ExitCode.DONE if all(cost.restored for cost in costs) else ExitCode.REFUSED


def measure_absence(nodes: LocalNodes, plan: AbsencePlan) -> AbsenceCost:
    """Freeze a node under load as ``plan`` describes, and measure the cost.

    :raises CommandError: if the announcement or the return fails, or the load cannot be generated.
    """
    progress(f"{plan.how} absence of the {plan.who}, {plan.load}")
    nodes.wait_until_settled()
    cluster = nodes.cluster
    spec = nodes.traced_load("master", plan.payload_bytes, plan.outstanding, plan.rate_per_s)
    probe = DiskStallProbe(cluster.directory)
    with LoadProcesses(spec) as load, probe:
        window = load.begin(BEFORE_S + plan.freeze_s + AFTER_S, runner.WARM_UP_S)
        sleep_until(window.begin_s + BEFORE_S)
        timeline = _run_absence(cluster, plan)
        result = load.result()
    return cost_of(plan, timeline, window, result, probe_samples(probe))


def probe_samples(probe: DiskStallProbe) -> Sequence[Sync]:
    """Return the samples that a finished disk probe recorded.

    :raises CommandError: if the probe could not write to the disk.
    """
    try:
        return probe.syncs()
    except OSError as error:  # such as a full disk
        raise CommandError("unreachable", f"cannot probe the nodes' disk: {error}") from error


def _run_absence(cluster: LocalCluster, plan: AbsencePlan) -> Timeline:
    home = min(cluster.nodes)
    node = cluster[home if plan.who == "master" else max(cluster.nodes)]
    left_s = time.monotonic()
    change_id = announce(node, plan.freeze_s) if plan.how == "announced" else None
    applied_before = read_status(node.api)["applied"]
    node.freeze()
    frozen_s = time.monotonic()
    sleep_until(frozen_s + plan.freeze_s)
    observer = cluster[next(k for k in cluster.nodes if k != node.node_id)]
    committed = read_status(observer.api)["committed"]
    thawed_s = time.monotonic()
    node.thaw()
    if change_id is not None:
        node.api.send("DELETE", f"/v1/inactive/{change_id}", {"outcome": "done"})
    applied_after, normal_s = _wait_until_normal(node, thawed_s)
    restored_s = _wait_until_restored(cluster, home)
    return Timeline(left_s, frozen_s, thawed_s, normal_s, restored_s, applied_before, applied_after, committed)


def announce(node: LocalNode, freeze_s: float) -> int:
    """Announce a freeze, and return its change ID.

    :raises CommandError: if the cluster does not confirm it.
    """
    expected_ms = round(freeze_s * 1000)
    body = {"kind": "freeze", "expected_ms": expected_ms, "wait_ms": round(CONFIRM_S * 1000)}
    response = node.api.send("POST", "/v1/inactive", body=body, wait_s=CONFIRM_S)
    if not response.field("confirmed", bool):
        why = response.to_json().get("unsafe") or "no response"
        raise CommandError("unreachable", f"the cluster did not confirm an announcement: {why}")
    return response.field("change_id", int)


def _wait_until_normal(node: LocalNode, since_s: float) -> tuple[int, float]:
    """Wait until the node is normal again. Return its applied seq and the time at which it became normal."""
    while time.monotonic() < since_s + RETURN_S:
        time.sleep(POLL_INTERVAL_S)
        document = node.status()
        if document and document["state"] == "normal" and (normal_s := _normal_since_s(node)) > since_s:
            return document["applied"], normal_s
    raise CommandError(
        "unreachable", f"node {node.node_id} did not become normal within {RETURN_S:.0f} s of its return"
    )


def _normal_since_s(node: LocalNode) -> float:
    """Return the monotonic time at which the node last became normal, according to its own events."""
    events = map(as_event, node.api.events({"from": 0, "follow": 0}))
    changes = [event for event in events if event["kind"] == "own_standing" and event.get("state") == "normal"]
    return float(changes[-1]["time_s"]) - time.time() + time.monotonic()


def _wait_until_restored(cluster: LocalCluster, home: int) -> float | None:
    """Wait until all nodes see each other as normal and ``home`` is master. Return the time, or None on timeout."""

    def is_restored() -> bool:
        states = [node.status() for node in cluster.nodes.values()]
        return all(
            state is not None
            and state["master"] == home
            and all(member["standing"] == "normal" for member in state["members"])
            for state in states
        )

    try:
        cluster.wait("the cluster has recovered", is_restored, RETURN_S, POLL_INTERVAL_S)
    except TimeoutError:
        return None
    return time.monotonic()


def cost_of(
    plan: AbsencePlan, timeline: Timeline, window: MeasurementWindow, result: LoadResult, syncs: Sequence[Sync]
) -> AbsenceCost:
    """Compute the longest pauses between commits and the node's catch-up rate from the recorded commit times.

    :param syncs: the disk probe's samples, used to exclude disk stalls.
    """
    commits = result.commits
    stalls = find_stalls(syncs)
    is_known = any(sync.written_bytes is not None for sync in syncs)
    away_s, catch_up_s = timeline.thawed_s - timeline.frozen_s, timeline.normal_s - timeline.thawed_s
    missed = _count(commits, timeline.frozen_s, timeline.thawed_s)
    to_apply = missed + _count(commits, timeline.thawed_s, timeline.normal_s)
    return AbsenceCost(
        plan=plan,
        commits_before_per_s=_count(commits, window.begin_s, timeline.left_s) / (timeline.left_s - window.begin_s),
        missed_per_s=missed / away_s,
        gaps=_gaps(commits, timeline, window, stopped_clock(stalls)),
        seen_gaps=_gaps(commits, timeline, window, stopped_clock(())),
        standstill_ms=sum(stall.took_s for stall in stalls) * 1000 if is_known else None,
        failed=result.failed,
        failures={kind: attrs.asdict(failure) for kind, failure in sorted(result.failures.items())},
        missed_entries=timeline.committed_at_thaw - timeline.applied_before,
        catch_up_ms=catch_up_s * 1000,
        caught_up_per_s=to_apply / catch_up_s,
        caught_up_entries_per_s=(timeline.applied_after - timeline.applied_before) / catch_up_s,
        restored=timeline.restored_s is not None,
    )


def _gaps(
    commits: Sequence[tuple[float, int]], timeline: Timeline, window: MeasurementWindow, clock: Callable[[float], float]
) -> Gaps:
    """Compute the longest interval without a commit before the absence, during it, and during the return.

    :param clock: a function applied to each commit time first, so that disk stalls can be left out.
    """

    def longest_ms(some: Sequence[tuple[float, int]]) -> float:
        pairs = itertools.pairwise(clock(time_s) for time_s, _ in some)
        return max((after_s - before_s for before_s, after_s in pairs), default=0.0) * 1000

    return Gaps(
        before_ms=longest_ms([each for each in commits if window.begin_s <= each[0] < timeline.left_s]),
        leaving_ms=longest_ms(_around(commits, timeline.left_s, timeline.thawed_s)),
        returning_ms=longest_ms(_around(commits, timeline.thawed_s, timeline.restored_s or window.end_s)),
    )


def _count(commits: Sequence[tuple[float, int]], begin_s: float, end_s: float) -> int:
    return sum(count for time_s, count in commits if begin_s <= time_s < end_s)


def _around(commits: Sequence[tuple[float, int]], begin_s: float, end_s: float) -> Sequence[tuple[float, int]]:
    """Return the commits between ``begin_s`` and ``end_s``, plus the nearest commit on each side."""
    first = bisect.bisect_left(commits, (begin_s, 0))
    last = bisect.bisect_left(commits, (end_s, 0))
    return commits[max(0, first - 1) : last + 1]


def show_costs(costs: Sequence[AbsenceCost]) -> None:
    """Print one table row for each measured absence, followed by notes on failed transactions and disk stalls."""
    console().print(table(HEADINGS, [_row(cost) for cost in costs]))
    for row, cost in enumerate(costs, 1):
        title = f"row {row}, {cost.plan.how}, {cost.plan.who}, {cost.plan.load}"
        show_failures(title, cost.failures)
        if cost.standstill_ms is None:
            click.echo(f"{title}: the gaps include any disk stalls, because disk statistics are unavailable")
        elif cost.standstill_ms:
            *before, last = (number(gap_ms, 1) for gap_ms in attrs.astuple(cost.seen_gaps))
            click.echo(
                f"{title}: the gaps exclude disk stalls of {number(cost.standstill_ms, 0)} ms in total; "
                f"including them, the gaps were {', '.join(before)} and {last} ms"
            )


def _row(cost: AbsenceCost) -> list[object]:
    return [
        cost.plan.how,
        cost.plan.who,
        cost.plan.load,
        number(cost.commits_before_per_s, 0),
        number(cost.missed_per_s, 0),
        number(cost.gaps.before_ms, 1),
        number(cost.gaps.leaving_ms, 1),
        number(cost.gaps.returning_ms if cost.restored else None, 1),
        cost.failed,
        cost.missed_entries,
        number(cost.catch_up_ms, 0),
        number(cost.caught_up_per_s, 0),
        number(cost.caught_up_entries_per_s, 0),
        number(cost.caught_up_per_s * cost.plan.payload_bytes / 1e6, 2),
        number(cost.catch_up_ratio, 1),
    ]
