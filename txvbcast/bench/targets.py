"""``vbcast bench targets``: check the performance targets in a single run."""

import statistics
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs
import click

from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.bench import baselines
from txvbcast.bench.absence import AbsenceCost, AbsencePlan, measure_absence, show_costs
from txvbcast.bench.clusters import Baseline, local_nodes, measure_all
from txvbcast.bench.conditions import (
    ALONE,
    FREEZE_S,
    LARGE_PAYLOAD_BYTES,
    MOST,
    NODES,
    PAYLOAD_BYTES,
    RATE_PER_S,
    SOME,
    with_baselines,
)
from txvbcast.bench.copy_baseline import CopyComparison, compare
from txvbcast.bench.failover import Kill, measure_kill, show_kills
from txvbcast.bench.floods import Floods, measure_floods, show_floods
from txvbcast.bench.options import beside_option, count_option, seconds_option, several_option
from txvbcast.bench.report import (
    number,
    progress,
    show_conditions,
    show_details,
    show_remarks,
    write_report,
)
from txvbcast.bench.runner import OURS, Measurement, Point
from txvbcast.cli.output.tables import console, table
from txvbcast.cli.session import json_command

OUTSTANDING = (ALONE, SOME, MOST)
#: The system name under which the version given with ``--beside`` is reported.
OTHER = "other version"
#: Minimum throughput relative to that version. A smaller difference cannot be told from noise.
OTHER_RATIO_MIN = 0.9
LOADS: tuple[float | None, ...] = (None, RATE_PER_S)
ABSENCES = (("announced", "master"), ("announced", "follower"), ("unannounced", "master"))
#: Number of times that the master is killed, and minimum number of times that a follower is frozen. Many repetitions
#: are needed, because a single pause in commits depends heavily on process scheduling and disk timing.
KILLS = 10
FOLLOWER_ABSENCES = 10
GROUPS = ("rates", "copy", "absence", "kills", "floods")
HEADINGS = ("target", ">measured", ">rounds", ">required", ">goal", "verdict")


@attrs.frozen
class PerformanceTarget:
    """A performance target and its measured value.

    :ivar figure: a description of the measured quantity.
    :ivar measured: the measured value, or None if it could not be measured on this machine.
    :ivar bound: the limit that the value must meet.
    :ivar aim: a more ambitious goal, if there is one.
    :ivar is_least: True if ``bound`` is a minimum, False if it is a maximum.
    :ivar rounds: the values of the individual rounds, if ``measured`` is their median.
    """

    figure: str
    measured: float | None
    bound: float
    aim: float | None = None
    is_least: bool = True
    unit: str = ""
    rounds: tuple[float, ...] = ()

    @property
    def verdict(self) -> str:
        """``PASS``, ``FAIL`` or ``not measured``."""
        if self.measured is None:
            return "not measured"
        holds = self.measured >= self.bound if self.is_least else self.measured <= self.bound
        return "PASS" if holds else "FAIL"

    def to_json(self) -> dict[str, Any]:
        return {**attrs.asdict(self), "verdict": self.verdict}


@attrs.define
class TargetResults:
    """All measurements of one run of ``vbcast bench targets``."""

    rates: list[Measurement] = attrs.field(factory=list)
    copies: list[CopyComparison] = attrs.field(factory=list)
    costs: list[AbsenceCost] = attrs.field(factory=list)
    kills: list[Kill] = attrs.field(factory=list)
    floods: list[Floods] = attrs.field(factory=list)

    def to_json(self) -> dict[str, Any]:
        return {
            "rates": [measured.to_json() for measured in self.rates],
            "copies": [compared.to_json() for compared in self.copies],
            "absences": [cost.to_json() for cost in self.costs],
            "kills": [attrs.asdict(kill) for kill in self.kills],
            "floods": [floods.to_json() for floods in self.floods],
        }


@click.command(short_help="Check the performance targets.")
@several_option("--only", "groups", click.Choice(GROUPS), "GROUP", GROUPS, "Groups of measurements to run.")
@count_option(
    "--rounds",
    5,
    99,
    "Number of rounds for rates, absences and floods. The median is used, except for the master's gaps and "
    "memory (the worst round) and failures (the total). The master is always killed ten times, and a follower is "
    "absent at least ten times.",
)
@beside_option("Also measure the throughput of another txvbcast version")
@seconds_option(3.0)
@json_command
def targets(groups: tuple[str, ...], rounds: int, beside: Path | None, seconds: float, as_json: bool) -> int:
    """Measure the performance targets, and report which are met.

    The load writes to the key-value store of three durable nodes through the client port. Ratios compare results of the
    same run. etcd and NATS are each measured through their leader and through all their nodes, and the better result is
    used.

    The exit code is 1 if a target is missed.
    """
    programs = baselines.found(baselines.NAMES)
    conditions = {**with_baselines((), seconds), "rounds": rounds}
    found = TargetResults()
    if "rates" in groups:
        for each in range(1, rounds + 1):
            progress(f"rates, round {each} of {rounds}")
            found.rates += _measure_rates(programs, beside, seconds, conditions["peers"])
    _measure_others(found, groups, seconds, rounds)
    wanted = targets_of(found, groups)
    documents = {"targets": [target.to_json() for target in wanted], **found.to_json()}
    write_report(as_json, conditions, documents, lambda: _show(conditions, found, wanted))
    return ExitCode.REFUSED if any(target.verdict == "FAIL" for target in wanted) else ExitCode.DONE


# --- measuring ---------------------------------------------------------------------------


def _measure_rates(
    programs: Mapping[str, str], beside: Path | None, seconds: float, versions: dict[str, str]
) -> list[Measurement]:
    """Measure throughput once on txvbcast, on the version given with ``--beside``, and on etcd and NATS."""
    ours = [("master", "broadcast", count) for count in OUTSTANDING]
    ours += [("other", "broadcast", MOST), ("master", "2pc", MOST), ("master", "3pc", MOST)]
    points = [Point(OURS, "client", NODES, via, mode, PAYLOAD_BYTES, count) for via, mode, count in ours]
    with local_nodes() as nodes:
        found = measure_all(nodes, points, seconds, clients=1)
    if beside is not None:
        points = [Point(OTHER, "client", NODES, "master", "broadcast", PAYLOAD_BYTES, n) for n in OUTSTANDING]
        with local_nodes(program=beside.absolute()) as nodes:
            found += measure_all(nodes, points, seconds, clients=1)
    for name, program in programs.items():
        points = [Point(name, name, NODES, via, "", PAYLOAD_BYTES, n) for via in ("master", "all") for n in OUTSTANDING]
        with baselines.running(name, program, NODES) as running:
            versions[name] = running.version
            found += measure_all(Baseline(running), points, seconds, clients=1)
    return found


def _measure_others(found: TargetResults, groups: Sequence[str], seconds: float, rounds: int) -> None:
    """Run the selected benchmarks that do not compare txvbcast with etcd or NATS, each on a fresh cluster."""
    if "copy" in groups:
        with local_nodes() as nodes:
            found.copies.append(compare(nodes, SOME, LARGE_PAYLOAD_BYTES, seconds, clients=1))
    if "absence" in groups:
        plans = [AbsencePlan(how, who, FREEZE_S, PAYLOAD_BYTES, SOME, load) for load in LOADS for how, who in ABSENCES]
        times = max(rounds, FOLLOWER_ABSENCES)
        for each in range(1, times + 1):
            progress(f"absences, round {each} of {times}")
            with local_nodes() as nodes:
                found.costs += [
                    measure_absence(nodes, plan) for plan in plans if plan.who == "follower" or each <= rounds
                ]
    if "kills" in groups:
        with local_nodes() as nodes:
            for each in range(1, KILLS + 1):
                progress(f"killing the master, round {each} of {KILLS}")
                found.kills.append(measure_kill(nodes, PAYLOAD_BYTES))
    if "floods" in groups:
        for each in range(1, rounds + 1):
            progress(f"floods, round {each} of {rounds}")
            with local_nodes() as nodes:
                found.floods.append(measure_floods(nodes, PAYLOAD_BYTES, seconds, clients=1))


# --- targets -----------------------------------------------------------------------------


def targets_of(found: TargetResults, groups: Sequence[str]) -> list[PerformanceTarget]:
    """Return the performance targets of the benchmarks named in ``groups``, with their measured values."""
    made: dict[str, Callable[[TargetResults], list[PerformanceTarget]]] = {
        "rates": _rate_targets,
        "copy": _copy_targets,
        "absence": _absence_targets,
        "kills": _kill_targets,
        "floods": _flood_targets,
    }
    return [target for group in GROUPS if group in groups for target in made[group](found)]


def _rate_targets(found: TargetResults) -> list[PerformanceTarget]:
    def rates(system: str, via: str, mode: str, outstanding: int = MOST) -> list[float]:
        wanted = (system, via, mode, outstanding)
        return [each.committed_per_s for each in found.rates if _case(each.point) == wanted]

    def beside(name: str, outstanding: int) -> list[float]:
        ways = [rates(name, via, "", outstanding) for via in ("master", "all")]
        return [max(both) for both in zip(*ways, strict=False)]

    ours = {outstanding: rates(OURS, "master", "broadcast", outstanding) for outstanding in OUTSTANDING}
    two_phase = rates(OURS, "master", "2pc")
    wanted = [
        ratio_target("broadcast at 1024 outstanding, times NATS synced", ours[MOST], beside("nats", MOST), 2, 4),
        ratio_target("broadcast at 1024 outstanding, times etcd", ours[MOST], beside("etcd", MOST), 6, 12),
        ratio_target("broadcast at 64 outstanding, times NATS synced", ours[SOME], beside("nats", SOME), 1.5, 3),
        ratio_target("broadcast at 64 outstanding, times etcd", ours[SOME], beside("etcd", SOME), 3, 6),
        ratio_target("broadcast at 1 outstanding, times etcd", ours[ALONE], beside("etcd", ALONE), 0.7, 1),
        ratio_target("2pc at 1024, times broadcast", two_phase, ours[MOST], 0.5),
        ratio_target("3pc at 1024, times 2pc", rates(OURS, "master", "3pc"), two_phase, 0.8),
        ratio_target(
            "via another node at 1024, times via the master", rates(OURS, "other", "broadcast"), ours[MOST], 0.7
        ),
    ]
    for outstanding in (ALONE, SOME, MOST):
        theirs = rates(OTHER, "master", "broadcast", outstanding)
        if theirs:
            figure = f"broadcast at {outstanding} outstanding, times the {OTHER}"
            wanted.append(ratio_target(figure, ours[outstanding], theirs, OTHER_RATIO_MIN))
    return wanted


def _case(point: Point) -> tuple[str, str, str, int]:
    """Return the key that identifies a throughput measurement across rounds."""
    return point.system, point.via, point.mode, point.outstanding


def ratio_target(
    figure: str,
    ours: Sequence[float],
    theirs: Sequence[float],
    bound: float,
    aim: float | None = None,
    is_least: bool = True,
) -> PerformanceTarget:
    """Return a performance target that compares two series of results, which have one value per benchmark round.

    The measured value is the median of the ratios of ``ours`` to ``theirs``.
    """
    ratios = tuple(one / other for one, other in zip(ours, theirs, strict=False) if other)
    return PerformanceTarget(figure, statistics.median(ratios) if ratios else None, bound, aim, is_least, rounds=ratios)


def _copy_targets(found: TargetResults) -> list[PerformanceTarget]:
    figure = "64 KiB values, bytes/s, times a plain copy to three fsynced files"
    return [PerformanceTarget(figure, compared.ratio, 0.3) for compared in found.copies]


def _absence_targets(found: TargetResults) -> list[PerformanceTarget]:
    wanted = []
    rounds_of: dict[AbsencePlan, list[AbsenceCost]] = {}
    for cost in found.costs:
        rounds_of.setdefault(cost.plan, []).append(cost)
    for plan, costs in rounds_of.items():
        absence = f"{plan.how} freeze of the {plan.who} at {plan.load}"
        gap, longest_ms = f"{absence}: longest gap", max(cost.gaps.longest_ms for cost in costs)
        if plan.how == "unannounced":
            wanted.append(PerformanceTarget(gap, longest_ms / 1000, 1.0, 0.5, is_least=False, unit=" s"))
            continue
        if plan.who == "master":
            wanted.append(PerformanceTarget(gap, longest_ms, 25, 10, is_least=False, unit=" ms"))
        else:
            ratio = _median([cost.gaps.ratio for cost in costs])
            wanted.append(PerformanceTarget(f"{gap}, times the longest before", ratio, 1.5, is_least=False))
        failed = sum(cost.failed for cost in costs)
        wanted.append(PerformanceTarget(f"{absence}: failed operations", failed, 0, is_least=False))
    for plan, costs in rounds_of.items():
        if plan.how == "announced" and plan.rate_per_s is None:
            figure = f"catch-up of the {plan.who} at {plan.load}, times the commit rate that it missed"
            wanted.append(PerformanceTarget(figure, _median([cost.catch_up_ratio for cost in costs]), 3))
    return wanted


def _median(ratios: Sequence[float | None]) -> float | None:
    """Return the median of the rounds' ratios, or None if any ratio is missing."""
    known = [ratio for ratio in ratios if ratio is not None]
    return statistics.median(known) if len(known) == len(ratios) else None


def _kill_targets(found: TargetResults) -> list[PerformanceTarget]:
    if not found.kills:
        return []
    figure = "from SIGKILL of the master to the next commit on another node"
    median_ms = statistics.median(kill.next_commit_ms for kill in found.kills)
    return [PerformanceTarget(figure, median_ms, 50, is_least=False, unit=" ms")]


def _flood_targets(found: TargetResults) -> list[PerformanceTarget]:
    if not found.floods:
        return []
    figure = "p99 at twice the sustainable rate, times that at half of it"
    memory = "memory of the largest node in the second half of a flood, times the first"
    return [
        PerformanceTarget(figure, _median([floods.p99_ratio for floods in found.floods]), 4, is_least=False),
        PerformanceTarget(memory, max(floods.memory_ratio for floods in found.floods), 1.25, is_least=False),
    ]


# --- output ------------------------------------------------------------------------------


def _show(conditions: Mapping[str, Any], found: TargetResults, wanted: Sequence[PerformanceTarget]) -> None:
    show_conditions(conditions)
    if found.rates:
        show_details(found.rates)
    if found.costs:
        click.echo()
        show_costs(found.costs)
    if found.kills:
        click.echo()
        show_kills(found.kills)
    for floods in found.floods:
        click.echo()
        show_floods(floods)
    show_remarks(found.rates)
    show_targets(wanted)


def show_targets(wanted: Sequence[PerformanceTarget]) -> None:
    """Print a table of the performance targets, with each measured value and whether it meets its target."""
    click.echo()
    console().print(table(HEADINGS, [_row(target) for target in wanted]))


def _row(target: PerformanceTarget) -> list[object]:
    sign = ">=" if target.is_least else "<="
    return [
        target.figure,
        "" if target.measured is None else number(target.measured, 2) + target.unit,
        f"{min(target.rounds):.2f} to {max(target.rounds):.2f}" if target.rounds else "",
        f"{sign} {target.bound:g}{target.unit}",
        "" if target.aim is None else f"{target.aim:g}{target.unit}",
        target.verdict,
    ]
