"""Record a simulation run for each coverage probe in ``reaching.txt``. CI repeats those runs.

A change to the core gives every seed another trace. This command keeps the runs that still reach probes, and searches
only for the missing probes. It saves its progress, so it can be repeated.
"""

import argparse
import itertools
import os
import random
import sys
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path

import attrs

from tests.sim import mutants
from tests.sim.test_regressions import LOSSES
from tests.simulation import campaign
from tests.simulation.campaign import Result
from tests.simulation.options import Options
from txvbcast.core.base.coverage import CoverageProbe

COMMAND = "python -m tests.sim.reaching"
FILE = Path(__file__).with_name("reaching.txt")
HEADER = f"""\
# Each line has a coverage probe, a seed that reaches it, and the run's options unless that seed draws them: a profile's
# name, or another seed. To update this file, run: {COMMAND}
"""

PROFILES = {
    # Masters are frozen while an operator moves mastership.
    "moves": attrs.evolve(mutants.QUIET, nodes=5, seconds=10.0, faults=("frozen", "moved"), fault_every_s=0.15),
    # Lagging nodes compete in elections while they fetch the log one entry at a time.
    "contests": attrs.evolve(
        mutants.QUIET,
        nodes=5,
        seconds=12.0,
        faults=("isolated", "contested", "crashed"),
        rate=100.0,
        window=1,
        fault_every_s=0.12,
    ),
    "snapshots": mutants.PROFILES["frequent snapshots"],
    "proxies": mutants.PROFILES["lost proxy announcements"],
    "votes": mutants.PROFILES["absences and elections (4 nodes)"],
    "losses": LOSSES,
    # A crashed node misses very many epochs.
    "epochs": attrs.evolve(mutants.QUIET, seconds=15.0, rate=3.0, disk_s=(0.0002, 0.002), faults=("restless",)),
    # Absences end while slow disks delay their handovers.
    "haste": attrs.evolve(
        mutants.QUIET, seconds=12.0, rate=3.0, disk_s=(0.01, 0.1), faults=("hasty", "overlapping", "cancelled")
    ),
}
#: Probes that random options hit too rarely, each with a profile that hits it about once in a few dozen runs.
RARE = {
    CoverageProbe.MASTER_GRANTS_CLAIM: "moves",
    CoverageProbe.ASKED_ABOUT_FLIGHT_OF_LOST_DISK: "losses",
    CoverageProbe.EARLIER_RUNS_LACKING: "epochs",
    CoverageProbe.HANDOVER_CANCELLED_TOO_LATE: "haste",
}
#: Probes that need no seed, because a scripted test in ``test_swarm``, ``test_streams``, ``test_standing``,
#: ``test_snapshot_sources``, ``test_flight_machines``, ``test_group_commit``, ``test_own_results``,
#: ``test_participant`` or ``test_backlogs`` reaches them.
SCRIPTED = (
    CoverageProbe.CHANGE_OVER_BEFORE_ANNOUNCED,
    CoverageProbe.APPLIED_WHILE_PREPARING,  # from feature level 15 on, a flight waits for every member that votes
    CoverageProbe.MEMBER_CHANGE_NOT_DONE_IN_TIME,
    CoverageProbe.SNAPSHOT_CHUNK_IGNORED,
    CoverageProbe.CLAIMED_AGAIN_FROM_ANOTHER_START,
    CoverageProbe.GRANTER_MOVED_ON,
    CoverageProbe.SNAPSHOT_NOT_NEEDED,
    CoverageProbe.RIVAL_WITHDRAWN,
    CoverageProbe.RIVAL_EXPIRED_AFTER_DECISION,
    CoverageProbe.RIVAL_YIELDS,
    CoverageProbe.RIVAL_WAITS_FOR_RESERVATION,
    CoverageProbe.KEY_PRIORITIES_FULL,
    CoverageProbe.RIVAL_RETURNED,
    CoverageProbe.RIVAL_MEETS_MASTERS_FAULT,
    CoverageProbe.ATTEMPT_RETURNED_DURING_VOTE,
    CoverageProbe.RIVAL_FORWARD_TIMED_OUT,
    CoverageProbe.RIVAL_QUEUE_DISSOLVED,
    CoverageProbe.RIVAL_FORWARD_RECALLED,
    CoverageProbe.FORWARD_LACKS_OWN_RESULT,
    CoverageProbe.WITHDRAWN_BEYOND_OWN_LOG,
)
#: Number of runs after which a search saves its progress and checks which probes are still missing.
BATCH = 12 * (os.cpu_count() or 1)


@attrs.frozen(order=True)
class Run:
    """A repeatable simulation.

    :ivar profile: a name in ``PROFILES``, or the seed that draws the options. It is empty if ``seed`` draws them.
    """

    seed: int
    profile: str = ""

    def __str__(self) -> str:
        return f"{self.seed} {self.profile}".rstrip()

    @classmethod
    def parse(cls, text: str) -> Run:
        seed, _, profile = text.partition(" ")
        if not seed.isdecimal() or not (profile in ("", *PROFILES) or profile.isdecimal()):
            raise ValueError(f"expected a seed, and optionally another seed or one of {list(PROFILES)}, got {text!r}")
        return cls(int(seed), profile)

    @property
    def options(self) -> Options:
        return PROFILES.get(self.profile) or Options.draw(int(self.profile or self.seed))

    @property
    def command(self) -> str:
        return f"{COMMAND} --replay '{self}'" if self.profile else f"python -m tests.simulation --seed {self.seed}"


def load(path: Path = FILE) -> dict[str, Run]:
    """Return the recorded runs by probe name."""
    recorded = {}
    for number, line in enumerate(path.read_text().splitlines(), 1):
        if words := line.partition("#")[0].split():
            try:
                recorded[words[0]] = Run.parse(" ".join(words[1:]))
            except ValueError as error:
                raise ValueError(f"{path}, line {number}: {error}; delete the line, and run: {COMMAND}") from None
    return recorded


def save(results: Mapping[Run, Result], path: Path = FILE) -> None:
    """Record a cheap selection of these runs. A missing probe keeps its line, which guides the next search."""
    recorded = load(path) | {probe.name: run for run in cover(results) for probe in results[run].marks}
    names = sorted(recorded.keys() & {probe.name for probe in CoverageProbe if probe not in SCRIPTED})
    path.write_text(HEADER + "".join(f"{name} {recorded[name]}\n" for name in names))


def cover(results: Mapping[Run, Result]) -> list[Run]:
    """Greedily select runs that hit all the probes that these hit, in little CPU time."""
    marks = {run: result.marks.difference(SCRIPTED) for run, result in results.items() if not result.violation}
    left = set().union(*marks.values())
    runs: list[Run] = []
    while left:
        runs.append(max(marks, key=lambda run: len(marks[run] & left) / results[run].cpu_s))
        left -= marks[runs[-1]]
    for run in sorted(runs, key=lambda run: -results[run].cpu_s):
        if marks[run] <= set().union(*(marks[other] for other in runs if other != run)):
            runs.remove(run)
    return runs


def simulate(runs: Iterable[Run]) -> dict[Run, Result]:
    """Simulate each distinct run, on all cores."""
    distinct = sorted(set(runs))
    done = campaign.run(range(len(distinct)), task=partial(_simulate_one, distinct))
    if done.interrupted:
        raise KeyboardInterrupt
    return dict(zip(distinct, done.results, strict=True))


def _simulate_one(runs: Sequence[Run], index: int, soak: bool) -> Result:
    """Simulate one of ``runs``. Several may share a seed, so the campaign knows them by their index."""
    return attrs.evolve(campaign.run_seed(runs[index].seed, options=runs[index].options), seed=index)


def missing(results: Mapping[Run, Result]) -> list[CoverageProbe]:
    reached = set(SCRIPTED).union(*(result.marks for result in results.values()))
    return [probe for probe in CoverageProbe if probe not in reached]


def violations(results: Mapping[Run, Result]) -> list[str]:
    return [f"{run.command}: {result.violation}" for run, result in results.items() if result.violation]


def problems(results: Mapping[Run, Result]) -> str:
    """Describe the violations of these runs, or else the probes that they miss. The text is empty if all is well."""
    if violations(results) or not missing(results):
        return "\n".join(violations(results))
    return (
        f"The seeds in tests/sim/{FILE.name} do not reach these coverage probes:\n"
        + "".join(f"  {probe.name}: {probe.value}\n" for probe in missing(results))
        + f"To search for new seeds, run this command, and commit the file: {COMMAND}\n"
        "If it finds none, check that the branch can still be taken, and add it to RARE in tests/sim/reaching.py."
    )


def candidates(probes: Sequence[CoverageProbe], recorded: Mapping[str, Run], seeds: Iterator[int]) -> list[Run]:
    """Return a batch of new runs. Most reuse the options that last reached one of ``probes``, as they favour it."""
    profiles = [""]
    for probe in probes:
        last = recorded.get(probe.name)
        profiles += 3 * [RARE.get(probe) or (last.profile or str(last.seed) if last else "")]
    return [Run(seed, random.Random(seed).choice(profiles)) for seed in itertools.islice(seeds, BATCH)]


def search(results: dict[Run, Result], seeds: Iterator[int], limit_s: float, path: Path = FILE) -> None:
    """Add runs to ``results`` and record them, until no probe is missing, a run fails, or seeds or time run out."""
    deadline_s = time.monotonic() + limit_s
    save(results, path)
    while (probes := missing(results)) and not violations(results) and time.monotonic() < deadline_s:
        if not (runs := candidates(probes, load(path), seeds)):
            return
        names = ", ".join(probe.name for probe in probes[:5])
        print(f"{len(probes)} probes are missing after {len(results)} runs, including {names}", flush=True)
        results |= simulate(runs)
        save(results, path)


def main() -> int:
    parser = argparse.ArgumentParser(prog=COMMAND, description=__doc__)
    parser.add_argument("--minutes", type=float, default=20, help="start no batch after this time (default: 20)")
    parser.add_argument("--replay", metavar="RUN", help="only simulate one run, such as '7 moves'")
    arguments = parser.parse_args()
    try:
        runs = [Run.parse(arguments.replay)] if arguments.replay else load().values()
    except ValueError as error:
        parser.error(str(error))
    results = simulate(runs)
    if arguments.replay:
        print("\n".join(violations(results)) or "The run violated no invariant.")
        return int(bool(violations(results)))
    search(results, itertools.count(random.randrange(1 << 24)), 60 * arguments.minutes)
    chosen = cover(results)
    print(f"Recorded {len(chosen)} runs, which take {sum(results[run].cpu_s for run in chosen):.0f} s of CPU time.")
    print(problems(results) or "Every coverage probe is reached.")
    return int(bool(problems(results)))


if __name__ == "__main__":
    sys.exit(main())
