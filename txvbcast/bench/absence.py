"""``vbcast bench absence``: what it costs the clients that a node is away, and how fast it catches up."""

from __future__ import annotations

import bisect
import itertools
import time
from collections.abc import Callable, Sequence
from typing import Any

import attrs
import click

from txvbcast.api.native.session import OUTSTANDING_MAX
from txvbcast.bench import runner
from txvbcast.bench.clusters import LocalNodes, local_nodes
from txvbcast.bench.conditions import FREEZE_S, RATE_PER_S, SOME, on_this_machine
from txvbcast.bench.disk_stalls import DiskStallProbe, Sync, standstills, stopped_clock
from txvbcast.bench.load import LoadResult, MeasurementWindow
from txvbcast.bench.options import payload_option, several_option
from txvbcast.bench.report import number, progress, ratio, show_failures, write_report
from txvbcast.bench.runner import LoadProcesses, sleep_until
from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.local_cluster import LocalCluster, LocalNode
from txvbcast.cli.session import json_command
from txvbcast.cli.tables import console, table

#: The load goes on for so long before the absence, about as long as that and the return take: the longest gap of a
#: longer time is longer. And for so long after the return.
BEFORE_S = 7.0
AFTER_S = 5.0
#: The longest that the cluster may take to give its word on an announcement.
CONFIRM_S = 5.0
#: The longest that a return may take.
RETURN_S = 60.0
#: How often nodes are asked meanwhile how they are. Each answer takes processor time from the commits between which the
#: gaps are measured.
POLL_INTERVAL_S = 0.1
HOWS = ("announced", "unannounced")
WHOS = ("master", "follower")
HEADINGS = (
    "absence",
    "of",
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
    ">times the rate missed",
)


@attrs.frozen
class AbsencePlan:
    """One absence.

    :ivar how: one of :data:`HOWS`.
    :ivar who: one of :data:`WHOS`; the client talks to the master, and the follower is the last node.
    :ivar outstanding, rate_per_s: the load, as in :class:`~txvbcast.bench.load.LoadSpec`.
    """

    how: str
    who: str
    freeze_s: float
    payload_bytes: int
    outstanding: int
    rate_per_s: float | None

    @property
    def load(self) -> str:
        """For people."""
        return f"{self.outstanding} outstanding" if self.rate_per_s is None else f"{self.rate_per_s:g}/s"


@attrs.frozen
class Moments:
    """When what happened, on the monotonic clock, and where the absent node's log stood.

    :ivar left_s: the announcement, or the freeze where there is none.
    :ivar normal_s: the absent node was normal again, in its own eyes.
    :ivar restored_s: all was as before; None if it did not come to that.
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
    """The longest times without a commit.

    :ivar before_ms: the absence, under the same load.
    :ivar leaving_ms: from the announcement (or the freeze) to the thaw.
    :ivar returning_ms: from the thaw until all was as before.
    """

    before_ms: float
    leaving_ms: float
    returning_ms: float

    @property
    def longest_ms(self) -> float:
        """Of the whole absence."""
        return max(self.leaving_ms, self.returning_ms)

    @property
    def ratio(self) -> float | None:
        """How much longer that was than the longest before."""
        return ratio(self.longest_ms, self.before_ms)


@attrs.frozen
class AbsenceCost:
    """What an absence cost.

    :ivar gaps: without the time in which the disk stood still by itself; seen_gaps: as the client saw them.
    :ivar standstill_ms: how long the disk did, from beginning to end; None if that cannot be known.
    :ivar missed_entries: of the log, while the node was frozen.
    :ivar missed_per_s: commits per second while it was frozen.
    :ivar catch_up_ms: from the thaw until it was normal.
    :ivar caught_up_per_s: commits that it had to hear of until then, by that time.
    :ivar restored: whether all became as before.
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
        """How much faster it caught up than what it missed had come."""
        return ratio(self.caught_up_per_s, self.missed_per_s)

    def to_json(self) -> dict[str, Any]:
        """Ready for JSON."""
        own = attrs.asdict(self)
        caught_up_mb_per_s = self.caught_up_per_s * self.plan.payload_bytes / 1e6
        more = {"catch_up_ratio": self.catch_up_ratio, "caught_up_mb_per_s": caught_up_mb_per_s}
        return {**own.pop("plan"), **own, **more}


@click.command(short_help="Measure what the absence of a node costs.")
@several_option("--how", "hows", click.Choice(HOWS), "HOW", HOWS, "Whether the node says so before it is frozen.")
@several_option(
    "--who", "whos", click.Choice(WHOS), "WHO", WHOS, "Which node is frozen. The clients talk to the master."
)
@click.option(
    "--freeze",
    "freeze_s",
    type=click.FloatRange(0.1, 60),
    metavar="S",
    default=FREEZE_S,
    show_default=True,
    help="How long.",
)
@click.option(
    "--rate",
    "rate_per_s",
    type=click.FloatRange(1, 1e5),
    metavar="N",
    default=RATE_PER_S,
    show_default=True,
    help="Transactions a second of the open loop.",
)
@click.option(
    "--outstanding",
    type=click.IntRange(1, OUTSTANDING_MAX),
    metavar="N",
    default=SOME,
    show_default=True,
    help="Transactions under way of the closed loop.",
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
    """Measure what the absence of a node costs the clients, and how fast it catches up.

    A node of three is stopped (SIGSTOP) for some seconds, under two loads: an open loop of some transactions a second,
    and a closed loop of some under way. The gaps are the longest times between two commits as a client sees them, but
    for the time in which the disk stood still by itself, which is said as well.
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
    """Have a node be away under load.

    :raises CommandError: the node cannot be told what it should hear, or the load cannot be brought about.
    """
    progress(f"{plan.how} absence of the {plan.who}, {plan.load}")
    nodes.wait_for_rest()
    cluster = nodes.cluster
    spec = nodes.traced_load("master", plan.payload_bytes, plan.outstanding, plan.rate_per_s)
    watch = DiskStallProbe(cluster.directory)
    with LoadProcesses(spec) as load, watch:
        window = load.begin(BEFORE_S + plan.freeze_s + AFTER_S, runner.WARM_UP_S)
        sleep_until(window.begin_s + BEFORE_S)
        moments = _go_through(cluster, plan)
        result = load.result()
    return cost_of(plan, moments, window, result, watched(watch))


def watched(watch: DiskStallProbe) -> Sequence[Sync]:
    """How the disk did meanwhile.

    :raises CommandError: it could not be written to.
    """
    try:
        return watch.syncs()
    except OSError as error:  # such as a full disk
        raise CommandError("unreachable", f"the disk of the nodes cannot be watched: {error}") from error


def _go_through(cluster: LocalCluster, plan: AbsencePlan) -> Moments:
    home = min(cluster.nodes)
    node = cluster[home if plan.who == "master" else max(cluster.nodes)]
    left_s = time.monotonic()
    change_id = _announce(node, plan) if plan.how == "announced" else None
    applied_before = _field(node, "applied")
    node.freeze()
    frozen_s = time.monotonic()
    sleep_until(frozen_s + plan.freeze_s)
    witness = cluster[next(k for k in cluster.nodes if k != node.node_id)]
    committed = _field(witness, "committed")
    thawed_s = time.monotonic()
    node.thaw()
    if change_id is not None:
        node.api.send("DELETE", f"/v1/inactive/{change_id}", {"outcome": "done"})
    applied_after, normal_s = _wait_until_normal(node, thawed_s)
    restored_s = _wait_until_restored(cluster, home)
    return Moments(left_s, frozen_s, thawed_s, normal_s, restored_s, applied_before, applied_after, committed)


def _announce(node: LocalNode, plan: AbsencePlan) -> int:
    """Announce the absence; the id of the change."""
    expected_ms = round(plan.freeze_s * 1000)
    body = {"kind": "freeze", "expected_ms": expected_ms, "wait_ms": round(CONFIRM_S * 1000)}
    answer = node.api.send("POST", "/v1/inactive", body=body, wait_s=CONFIRM_S)
    if not answer.field("confirmed", bool):
        why = answer.to_json().get("unsafe") or "no answer"
        raise CommandError("unreachable", f"the cluster did not confirm an announcement: {why}")
    return answer.field("change_id", int)


def _field(node: LocalNode, name: str) -> int:
    return node.api.get("/v1/status").field(name, int)


def _wait_until_normal(node: LocalNode, since_s: float) -> tuple[int, float]:
    """What the node has applied when it is seen to be normal again, and since when it is."""
    while time.monotonic() < since_s + RETURN_S:
        time.sleep(POLL_INTERVAL_S)
        document = node.status() or {}
        normal_s = _normal_since_s(node) if document.get("state") == "normal" else 0.0
        if normal_s > since_s:
            return int(document["applied"]), normal_s
    raise CommandError("unreachable", f"node {node.node_id} was not normal within {RETURN_S:.0f} s of its return")


def _normal_since_s(node: LocalNode) -> float:
    """When the node last became normal in its own eyes, on the monotonic clock."""
    events = node.api.events({"from": 0, "follow": 0})
    changes = [event for event in events if event["kind"] == "own_standing" and event.get("state") == "normal"]
    return float(changes[-1]["time_s"]) - time.time() + time.monotonic()


def _wait_until_restored(cluster: LocalCluster, home: int) -> float | None:
    """When every node was normal in every node's eyes, and the preferred master at work."""

    def is_restored() -> bool:
        states = [node.status() for node in cluster.nodes.values()]
        return all(
            state is not None
            and state["master"] == home
            and all(member["standing"] == "normal" for member in state["members"])
            for state in states
        )

    try:
        cluster.wait("all is as before", is_restored, RETURN_S, POLL_INTERVAL_S)
    except TimeoutError:
        return None
    return time.monotonic()


def cost_of(
    plan: AbsencePlan, moments: Moments, window: MeasurementWindow, result: LoadResult, syncs: Sequence[Sync]
) -> AbsenceCost:
    """What the clients saw, and how fast the node caught up.

    :param syncs: how the disk of the nodes did.
    """
    commits = result.commits
    stops = standstills(syncs)
    is_known = any(sync.written_bytes is not None for sync in syncs)
    away_s, catch_up_s = moments.thawed_s - moments.frozen_s, moments.normal_s - moments.thawed_s
    missed = _count(commits, moments.frozen_s, moments.thawed_s)
    to_hear = missed + _count(commits, moments.thawed_s, moments.normal_s)
    return AbsenceCost(
        plan=plan,
        commits_before_per_s=_count(commits, window.begin_s, moments.left_s) / (moments.left_s - window.begin_s),
        missed_per_s=missed / away_s,
        gaps=_gaps(commits, moments, window, stopped_clock(stops)),
        seen_gaps=_gaps(commits, moments, window, stopped_clock(())),
        standstill_ms=sum(stop.took_s for stop in stops) * 1000 if is_known else None,
        failed=result.failed,
        failures={kind: attrs.asdict(failure) for kind, failure in sorted(result.failures.items())},
        missed_entries=moments.committed_at_thaw - moments.applied_before,
        catch_up_ms=catch_up_s * 1000,
        caught_up_per_s=to_hear / catch_up_s,
        caught_up_entries_per_s=(moments.applied_after - moments.applied_before) / catch_up_s,
        restored=moments.restored_s is not None,
    )


def _gaps(
    commits: Sequence[tuple[float, int]], moments: Moments, window: MeasurementWindow, clock: Callable[[float], float]
) -> Gaps:
    """By ``clock``, which is given times of the monotonic one."""

    def longest_ms(some: Sequence[tuple[float, int]]) -> float:
        pairs = itertools.pairwise(clock(time_s) for time_s, _ in some)
        return max((after_s - before_s for before_s, after_s in pairs), default=0.0) * 1000

    return Gaps(
        before_ms=longest_ms([each for each in commits if window.begin_s <= each[0] < moments.left_s]),
        leaving_ms=longest_ms(_around(commits, moments.left_s, moments.thawed_s)),
        returning_ms=longest_ms(_around(commits, moments.thawed_s, moments.restored_s or window.end_s)),
    )


def _count(commits: Sequence[tuple[float, int]], begin_s: float, end_s: float) -> int:
    return sum(count for time_s, count in commits if begin_s <= time_s < end_s)


def _around(commits: Sequence[tuple[float, int]], begin_s: float, end_s: float) -> Sequence[tuple[float, int]]:
    """Those from the last one before ``begin_s`` to the first one after ``end_s``."""
    first = bisect.bisect_left(commits, (begin_s, 0))
    last = bisect.bisect_left(commits, (end_s, 0))
    return commits[max(0, first - 1) : last + 1]


def show_costs(costs: Sequence[AbsenceCost]) -> None:
    """Print them for people."""
    console().print(table(HEADINGS, [_row(cost) for cost in costs]))
    for row, cost in enumerate(costs, 1):
        title = f"row {row}, {cost.plan.how}, {cost.plan.who}, {cost.plan.load}"
        show_failures(title, cost.failures)
        if cost.standstill_ms is None:
            click.echo(f"{title}: the system does not say when the disk stood still by itself; the gaps hold that too")
        elif cost.standstill_ms:
            *before, last = (number(gap_ms, 1) for gap_ms in attrs.astuple(cost.seen_gaps))
            click.echo(
                f"{title}: the disk stood still by itself for {number(cost.standstill_ms, 0)} ms in all, which the "
                f"gaps leave out; with it they were {', '.join(before)} and {last} ms"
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
