"""Random simulation runs. ``test_mutants`` and ``test_checks`` show that their checks can fail.

``scripts/test --thorough`` runs all seeds and regenerates ``reaching.txt``, the list of seeds that together hit every
coverage probe. The extended tier runs those seeds.
"""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import attrs
from twisted.trial import unittest

from tests.sim import test_streams
from tests.sim.mutants import PROFILES, QUIET
from tests.sim.test_regressions import LOSSES
from tests.tiers import FIRST_SEED, THOROUGH, cpu_bound, extended, thorough
from txvbcast.core.coverage import CoverageProbe
from txvbcast.errors import NoQuorum
from txvbcast.sim.campaign import CampaignResult, Result, run
from txvbcast.sim.coverage import CoverageReport, CoverageWatcher
from txvbcast.sim.faults import FAULTS
from txvbcast.sim.options import MEMBER_FAULTS, Options
from txvbcast.sim.swarm import Swarm
from txvbcast.sim.world import World
from txvbcast.wire.messages import ChangeMember, MemberChange

#: Numbers of seeds and soak runs in the thorough tier.
SEEDS, SOAKS = 1100, 30
#: Number of seeds, starting at ``FIRST_SEED``, that the campaign runs even without ``--thorough``.
FEW_SEEDS = 70
#: The seeds of the default tier.
FIXED_SEEDS = range(2)
#: Seeds that together hit every coverage probe, one per line.
REACHING = Path(__file__).with_name("reaching.txt")
#: Number of extra seeds to try at a time if a protocol change means that those no longer hit every probe.
MORE_SEEDS = 100
#: Masters are frozen while an operator moves mastership.
MOVES = attrs.evolve(QUIET, nodes=5, seconds=10.0, faults=("frozen", "moved"), fault_every_s=0.15)
#: Lagging nodes compete in elections while they fetch the log one entry at a time.
CONTESTS = attrs.evolve(
    QUIET,
    nodes=5,
    seconds=12.0,
    faults=("isolated", "contested", "crashed"),
    rate=100.0,
    window=1,
    fault_every_s=0.12,
)
#: Probes that random options hit too rarely, each with a fault profile and the seed that last hit it.
RARE = {
    CoverageProbe.MASTER_GRANTS_CLAIM: (MOVES, 126),
    CoverageProbe.GRANTER_MOVED_ON: (CONTESTS, 23),
    CoverageProbe.SNAPSHOT_NOT_NEEDED: (PROFILES["frequent snapshots"], 6),
    CoverageProbe.ASKED_ABOUT_FLIGHT_OF_LOST_DISK: (LOSSES, 30),
}
#: Maximum number of seeds to try for each of those probes. About one run in a few dozen hits it.
RARE_MAX = 400
#: Minimum total simulated time of the campaign, in hours.
HOURS = 20 if THOROUGH else 0.75


@cpu_bound
class SwarmTests(unittest.SynchronousTestCase):
    """Safety and liveness under random faults."""

    timeout = 3600  # trial's default of two minutes would make the result depend on the machine's speed

    @thorough
    def test_campaign(self) -> None:
        """The campaign violates no invariant and hits every coverage probe."""
        soaks = self.campaign(range(SOAKS) if THOROUGH else [FIRST_SEED % SOAKS], soak=True)
        results = list(soaks.results)
        reached = CoverageReport((CoverageProbe,))
        scripted = (self.membership_timeout(), test_streams.StreamCase().stall_source())
        for marks in (*(result.marks for result in results), *self.rare(), *scripted):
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
        say(f"{hours:.1f} virtual hours, {hours * 60 * 60 / cores:.0f} times real time on one core")
        for line in reached.report():
            say(line)
        self.assertEqual([describe(result) for result in results if result.violation], [])
        self.assertGreaterEqual(hours, HOURS)
        self.assertEqual([mark.name for mark in reached.missing], [])
        if THOROUGH:
            REACHING.write_text("".join(f"{seed}\n" for seed in cover(results)))

    def seeds(self) -> Iterator[Sequence[int]]:
        """Yield batches of seeds, to be run until every probe has been hit."""
        few = range(FIRST_SEED, FIRST_SEED + FEW_SEEDS)
        if THOROUGH:
            yield sorted({*range(SEEDS), *few})
            return
        reaching = reaching_seeds()
        say(f"seeds {few[0]} to {few[-1]}, and {len(reaching)} that hit every probe")
        yield sorted({*few, *reaching})
        others = [seed for seed in range(SEEDS) if seed not in reaching and seed not in few]
        for begin in range(0, len(others), MORE_SEEDS):
            yield others[begin : begin + MORE_SEEDS]

    def campaign(self, seeds: Sequence[int], soak: bool) -> CampaignResult:
        """Run seeds on all cores, and print the progress."""
        count = 0

        def on_result(result: Result) -> None:
            nonlocal count
            count += 1
            if count % 100 == 0 or result.violation:
                say(f"{count} of {len(seeds)} {'soaks' if soak else 'seeds'}")

        return run(seeds, soak=soak, on_result=on_result)

    def rare(self) -> Iterator[frozenset[CoverageProbe]]:
        """Run the fault profile of each rare probe until it is hit, yielding the probes of each run."""
        for mark, (options, known) in RARE.items():
            for seed in sorted(range(RARE_MAX), key=lambda seed, known=known: seed != known):
                watcher = CoverageWatcher()
                Swarm(seed, options, (watcher,)).run()
                yield watcher.reached
                if mark in watcher.reached:
                    break

    def membership_timeout(self) -> set[CoverageProbe]:
        """Let a membership change time out, and return the probes that its node hit. Random outages are too short."""
        world = World(1, 3)
        world.run_until(world.quiet, 30.0, "everything is settled")
        world.freeze(1)
        world.freeze(3)
        change = world.change_member(2, ChangeMember(MemberChange.REMOVE, 3))
        world.run_until(lambda: change.called, 30.0, "an answer")
        self.assertIn("may still take effect", str(self.failureResultOf(change, NoQuorum).value))
        return world.nodes[2].driver.replica.context.reached

    def test_membership_change_without_a_quorum_times_out(self) -> None:
        self.assertIn(CoverageProbe.MEMBER_CHANGE_NOT_DONE_IN_TIME, self.membership_timeout())

    def test_fixed_seeds_violate_no_invariant(self) -> None:
        self.assert_no_violation(FIXED_SEEDS)

    @extended
    def test_seeds_that_reach_the_most_probes_violate_no_invariant(self) -> None:
        self.assert_no_violation(reaching_seeds())

    def assert_no_violation(self, seeds: Sequence[int]) -> None:
        results = run(seeds).results
        self.assertEqual([describe(result) for result in results if result.violation], [])
        self.assertEqual(len(results), len(seeds))

    def test_seeds_cover_every_fault_and_cluster_size(self) -> None:
        options = [Options.draw(seed) for seed in range(FEW_SEEDS)]
        self.assertEqual({kind for option in options for kind in option.faults}, FAULTS.keys() - MEMBER_FAULTS)
        self.assertEqual({option.comings for option in options}, {False, True})
        self.assertEqual({option.nodes for option in options}, {2, 3, 4, 5, 6, 7, 8, 9})


def reaching_seeds() -> list[int]:
    return [int(line) for line in REACHING.read_text().split()]


def cover(results: Iterable[Result]) -> list[int]:
    """Greedily select a few seeds that together hit all probes that these runs hit."""
    marks = {result.seed: result.marks for result in results if not result.soak}
    left = frozenset[CoverageProbe]().union(*marks.values())
    seeds: list[int] = []
    while left:
        seeds.append(max(marks, key=lambda seed: len(marks[seed] & left)))
        left -= marks[seeds[-1]]
    return sorted(seeds)


def say(text: str) -> None:
    """Print a progress line, since these tests take minutes."""
    sys.stdout.write(f"\n{text}")
    sys.stdout.flush()


def describe(result: Result) -> str:
    """Return a failing run's command line and violation."""
    return f"python -m txvbcast.sim --seed {result.seed}{' --soak' if result.soak else ''}: {result.violation}"
