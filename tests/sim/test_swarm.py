"""Random runs in simulation; that their checks can fail is in test_planted and test_sim_checks.

``scripts/test --thorough`` goes through all seeds and writes ``reaching.txt`` anew: the seeds that reach every rare
situation.  Without it these run, and some that no commit before has tried.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import attrs
from twisted.trial import unittest

from tests import ROOT
from tests.sim.mutants import GROUNDS, QUIET
from tests.tiers import THOROUGH, cpu_bound, extended
from txvbcast.core.coverage import CoverageProbe
from txvbcast.sim.campaign import CampaignResult, Result, run
from txvbcast.sim.coverage import CoverageReport, CoverageWatcher
from txvbcast.sim.faults import FAULTS
from txvbcast.sim.options import MEMBER_FAULTS, Options
from txvbcast.sim.swarm import Swarm

#: Seeds and long runs of a thorough test.
SEEDS, SOAKS = 1100, 30
#: How many every test goes through, besides one long run.  They follow from the commit, so that each change is tried on
#: others.
FEW_SEEDS = 70
#: The seeds of the default tier.
FIXED_SEEDS = range(6)
#: Seeds that together have reached every rare situation, one a line.
REACHING = Path(__file__).with_name("reaching.txt")
#: So many seeds more are tried at a time if those do not reach everything any more: the protocol has changed.
MORE_SEEDS = 100
#: Masters are frozen while an operator moves mastership.
MOVES = attrs.evolve(QUIET, nodes=5, seconds=10.0, faults=("frozen", "moved"), fault_every_s=0.15)
#: Who has missed much claims mastership, and others do so, too, while it fetches the log entry by entry.
CONTESTS = attrs.evolve(
    QUIET,
    nodes=5,
    seconds=12.0,
    faults=("isolated", "contested", "crashed"),
    rate=100.0,
    window=1,
    fault_every_s=0.12,
)
#: What the drawn options bring about too seldom: where it is looked for, and the seed that had it the last time.
RARE = {
    CoverageProbe.MASTER_GRANTS_CLAIM: (MOVES, 27),
    CoverageProbe.GRANTER_MOVED_ON: (CONTESTS, 32),
    CoverageProbe.SNAPSHOT_NOT_NEEDED: (GROUNDS["states one after the other"], 34),
}
#: One run of these in some dozens has it.
RARE_MAX = 400
#: How much time must pass in these runs together, in virtual hours.
HOURS = 20 if THOROUGH else 0.75


@cpu_bound
class SwarmTests(unittest.SynchronousTestCase):
    """Whatever the faults: what clients heard is what happened, and afterwards all goes on."""

    timeout = 3600  # trial's own is two minutes; how fast this machine is decides nothing

    @extended
    def test_campaign(self) -> None:
        """Nothing is violated, and every rare situation is met by some run."""
        soaks = self.campaign(range(SOAKS) if THOROUGH else [seeds_of_commit()[0] % SOAKS], soak=True)
        results = list(soaks.results)
        reached = CoverageReport((CoverageProbe,))
        for marks in (*(result.marks for result in results), *self.rare()):
            reached.add(marks)
        for seeds in self.seeds():
            found = self.campaign(seeds, soak=False).results
            results += found
            for result in found:
                reached.add(result.marks)
            if not reached.missing or any(result.violation for result in results):
                break
        hours = sum(result.virtual_s for result in results) / 3600
        cores = sum(result.cpu_s for result in results)
        say(f"{hours:.1f} virtual hours, {hours * 60 * 60 / cores:.0f} times as fast as life on one core")
        for line in reached.report():
            say(line)
        self.assertEqual([describe(result) for result in results if result.violation], [])
        self.assertGreaterEqual(hours, HOURS)
        self.assertEqual([mark.name for mark in reached.missing], [])
        if THOROUGH:
            REACHING.write_text("".join(f"{seed}\n" for seed in cover(results)))

    def seeds(self) -> Iterator[Sequence[int]]:
        """What to run, one portion after the other, until every situation was met."""
        if THOROUGH:
            yield range(SEEDS)
            return
        reaching = [int(line) for line in REACHING.read_text().split()]
        few = seeds_of_commit()
        say(f"seeds {few[0]} to {few[-1]}, by the commit, and {len(reaching)} that reach every situation")
        yield [*few, *reaching]
        others = [seed for seed in range(SEEDS) if seed not in reaching]
        for begin in range(0, len(others), MORE_SEEDS):
            yield others[begin : begin + MORE_SEEDS]

    def campaign(self, seeds: Sequence[int], soak: bool) -> CampaignResult:
        """Run these seeds on all cores, and say how far it is."""
        count = 0

        def on_result(result: Result) -> None:
            nonlocal count
            count += 1
            if count % 100 == 0 or result.violation:
                say(f"{count} of {len(seeds)} {'soaks' if soak else 'seeds'}")

        return run(seeds, soak=soak, on_result=on_result)

    def rare(self) -> Iterator[frozenset[CoverageProbe]]:
        """What runs reach in which the rarest situations are looked for, until each was found."""
        for mark, (options, known) in RARE.items():
            for seed in sorted(range(RARE_MAX), key=lambda seed, known=known: seed != known):
                watcher = CoverageWatcher()
                Swarm(seed, options, (watcher,)).run()
                yield watcher.reached
                if mark in watcher.reached:
                    break

    def test_fixed_seeds_violate_no_invariant(self) -> None:
        results = run(FIXED_SEEDS).results
        self.assertEqual([describe(result) for result in results if result.violation], [])
        self.assertEqual(len(results), len(FIXED_SEEDS))

    def test_every_fault_is_drawn(self) -> None:
        """So many seeds have among them every kind of fault and every number of nodes."""
        options = [Options.draw(seed) for seed in range(FEW_SEEDS)]
        self.assertEqual({kind for option in options for kind in option.faults}, FAULTS.keys() - MEMBER_FAULTS)
        self.assertEqual({option.comings for option in options}, {False, True})
        self.assertEqual({option.nodes for option in options}, {2, 3, 4, 5, 6, 7, 8, 9})


def seeds_of_commit() -> range:
    """Seeds that the present commit names; the first ones where there is none."""
    words = ("git", "rev-parse", "HEAD")
    commit = subprocess.run(words, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    begin = SEEDS + int(commit[:6], 16) if commit else 0
    return range(begin, begin + FEW_SEEDS)


def cover(results: Iterable[Result]) -> list[int]:
    """Few seeds that reach all that these runs have reached: each time the one that adds the most."""
    marks = {result.seed: result.marks for result in results if not result.soak}
    left = frozenset[CoverageProbe]().union(*marks.values())
    seeds: list[int] = []
    while left:
        seeds.append(max(marks, key=lambda seed: len(marks[seed] & left)))
        left -= marks[seeds[-1]]
    return sorted(seeds)


def say(text: str) -> None:
    """Tell whoever watches the tests how far this is: it takes minutes."""
    sys.stdout.write(f"\n{text}")
    sys.stdout.flush()


def describe(result: Result) -> str:
    """What failed, and what repeats it."""
    return f"python -m txvbcast.sim --seed {result.seed}{' --soak' if result.soak else ''}: {result.violation}"
