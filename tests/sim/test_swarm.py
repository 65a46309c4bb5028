"""Random simulation runs. ``test_mutants`` and ``test_checks`` show that their checks can fail.

The extended tier repeats the runs in ``reaching.txt``, which must hit every coverage probe. ``scripts/test --thorough``
runs many more seeds, and regenerates that file.
"""

import math
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path

import msgspec
from twisted.trial import unittest

from tests.sim import reaching
from tests.simulation.campaign import CampaignResult, Result, run
from tests.simulation.faults.injection import FAULTS
from tests.simulation.options import MEMBER_FAULTS, Options
from tests.simulation.reports.coverage import CoverageReport
from tests.simulation.world import World
from tests.tiers import FIRST_SEED, THOROUGH, cpu_bound, extended, thorough
from txvbcast.core.base import epochs
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.base.effects import Send
from txvbcast.core.base.inputs import PeerUp, Received
from txvbcast.errors import OutcomeUnknown
from txvbcast.wire.messages import ChangeMember, Claim, ClaimWhy, FetchRefused, MemberChange, Refuse

#: Numbers of seeds and soak runs in the thorough tier.
SEEDS, SOAKS = 1100, 30
#: Number of seeds, starting at ``FIRST_SEED``, that the campaign runs even without ``--thorough``.
FEW_SEEDS = 90
#: The seeds of the default tier.
FIXED_SEEDS = range(2)
#: Maximum number of further runs in which the campaign searches for the probes that its seeds have missed.
SEARCHED_MAX = 1600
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
        seeds = sorted({*range(SEEDS if THOROUGH else 0), *range(FIRST_SEED, FIRST_SEED + FEW_SEEDS)})
        runs = {reaching.Run(result.seed): result for result in self.campaign(seeds, soak=False).results}
        runs |= reaching.simulate(set(reaching.load().values()) - runs.keys())
        path = reaching.FILE if THOROUGH else Path(shutil.copy(reaching.FILE, self.mktemp()))
        reaching.search(runs, iter(range(SEEDS, SEEDS + SEARCHED_MAX)), math.inf, path)
        results = [*soaks.results, *runs.values()]
        reached = CoverageReport((CoverageProbe,))
        for marks in (reaching.SCRIPTED, *(result.marks for result in results)):
            reached.add(marks)
        hours = sum(result.virtual_s for result in results) / 3600
        cores = sum(result.cpu_s for result in results)
        say(f"{hours:.1f} virtual hours, {hours * 60 * 60 / cores:.0f} times real time on one core")
        for line in reached.report():
            say(line)
        self.assertEqual([*map(describe, soaks.failing), *reaching.violations(runs)], [])
        self.assertGreaterEqual(hours, HOURS)
        self.assertEqual(reaching.missing(runs), [])

    def campaign(self, seeds: Sequence[int], soak: bool) -> CampaignResult:
        """Run seeds on all cores, and print the progress."""
        count = 0

        def on_result(result: Result) -> None:
            nonlocal count
            count += 1
            if count % 100 == 0 or result.violation:
                say(f"{count} of {len(seeds)} {'soaks' if soak else 'seeds'}")

        return run(seeds, soak=soak, on_result=on_result)

    def membership_timeout(self) -> set[CoverageProbe]:
        """Let a membership change time out, and return the probes that its node hit. Random outages are too short."""
        world = World(1, 3)
        world.run_until(world.quiet, 30.0, "everything is settled")
        world.freeze(1)
        world.freeze(3)
        change = world.change_member(2, ChangeMember(MemberChange.REMOVE, 3))
        world.run_until(lambda: change.called, 30.0, "an answer")
        self.assertIn("may still take effect", str(self.failureResultOf(change, OutcomeUnknown).value))
        return world.nodes[2].driver.replica.context.reached

    def test_membership_change_without_a_quorum_times_out(self) -> None:
        self.assertIn(CoverageProbe.MEMBER_CHANGE_NOT_DONE_IN_TIME, self.membership_timeout())

    def test_claim_that_a_restarted_candidate_repeats_is_refused(self) -> None:
        world = World(1, 3)
        world.run_until(world.quiet, 30.0, "everything is settled")
        replica = world.nodes[3].driver.replica
        epoch = replica.journal.promised
        claim = Received(2, Claim(epochs.pair(epochs.number_of(epoch) + 1, 2), ClaimWhy.HANDOVER, epoch))
        now_s = replica.context.now_s

        def is_refused() -> bool:
            return any(type(each) is Send and type(each.message) is Refuse for each in replica.step(now_s, claim))

        self.assertEqual([is_refused(), is_refused()], [False, False])
        identity = world.nodes[2].driver.replica.identity
        restarted = msgspec.structs.replace(identity, start=identity.start + 1, incarnation=identity.incarnation + 1)
        replica.step(now_s, PeerUp(2, restarted))
        self.assertTrue(is_refused())
        self.assertIn(CoverageProbe.CLAIMED_AGAIN_FROM_ANOTHER_START, replica.context.reached)

    def test_candidate_whose_fetch_is_rejected_claims_again(self) -> None:
        world = World(1, 3)
        world.run_until(world.quiet, 30.0, "everything is settled")
        world.crash(2)
        world.submit(1, b"k=missed")
        world.run(1)
        world.crash(1)
        world.restart(2)
        candidate = world.nodes[2].driver
        core = candidate.replica.mastership.core
        world.run_until(lambda: bool(core.candidacy and core.candidacy.transfer), 5.0, "node 2 fetches", 0.0001)
        transfer = core.candidacy.transfer
        candidate.peers.received(3, FetchRefused(transfer.epoch, transfer.log_epoch, "it has promised a later epoch"))
        world.run_until(lambda: world.master() == 2 and candidate.view.has_quorum, 5.0, "node 2 is master")
        self.assertGreater(candidate.view.promised, transfer.epoch)
        self.assertIn(CoverageProbe.GRANTER_MOVED_ON, candidate.replica.context.reached)

    def test_fixed_seeds_violate_no_invariant(self) -> None:
        results = run(FIXED_SEEDS).results
        self.assertEqual([describe(result) for result in results if result.violation], [])
        self.assertEqual(len(results), len(FIXED_SEEDS))

    @extended
    def test_recorded_seeds_reach_every_probe_and_violate_no_invariant(self) -> None:
        if problems := reaching.problems(reaching.simulate(reaching.load().values())):
            self.fail(problems)

    def test_seeds_cover_every_fault_and_cluster_size(self) -> None:
        options = [Options.draw(seed) for seed in range(FEW_SEEDS)]
        self.assertEqual({kind for option in options for kind in option.faults}, FAULTS.keys() - MEMBER_FAULTS)
        self.assertEqual({option.comings for option in options}, {False, True})
        self.assertEqual({option.nodes for option in options}, {2, 3, 4, 5, 6, 7, 8, 9})

    def test_seeds_cover_pairs_and_reverts_with_and_without_taken_votes(self) -> None:
        options = [Options.draw(seed) for seed in range(400)]
        for subset in ([each for each in options if each.nodes == 2], [each for each in options if each.reverts]):
            self.assertEqual({each.config().quorum.has_planned_floor for each in subset}, {False, True})


def say(text: str) -> None:
    """Print a progress line, since these tests take minutes."""
    sys.stdout.write(f"\n{text}")
    sys.stdout.flush()


def describe(result: Result) -> str:
    """Return a failing run's command line and violation."""
    return f"python -m tests.simulation --seed {result.seed}{' --soak' if result.soak else ''}: {result.violation}"
