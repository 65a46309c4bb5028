"""Tests that random runs find the protocol's mutants, and that each invariant check is triggered by one.

Each search starts with the mutant's ``seed``, so most need only one run.
"""

from __future__ import annotations

import multiprocessing
from collections.abc import Iterable
from functools import cache

import attrs
from twisted.logger import globalLogBeginner
from twisted.trial import unittest

from tests.sim.mutants import MUTANTS, PROFILES
from tests.tiers import cpu_bound, thorough
from txvbcast.sim.checks import Violation
from txvbcast.sim.swarm import Swarm

#: Each mutant must be found within this many seeds of its fault profile.
SEEDS_TO_FIND = 150
#: The numbers of the invariants in docs/design/replication.md, each of which has a check. ``test_compactions`` has
#: the mutants of invariant 36.
INVARIANTS = frozenset(range(1, 55)) - {36}
#: Number of mutants to search for in parallel.
WORKERS = 2


@attrs.frozen
class Find:
    """The result of searching for one mutant.

    :ivar seed: the seed that found the mutant, or None if none did.
    :ivar invariant: the violated invariant, or 0 if a node's core raised an exception.
    """

    name: str
    seed: int | None = None
    invariant: int = 0
    text: str = ""


def hunt(name: str) -> Find:
    """Run seeds with the named mutant until one causes a violation."""
    mutation = MUTANTS[name]
    options = PROFILES[mutation.profile]
    for seed in sorted(range(SEEDS_TO_FIND), key=lambda seed: seed != mutation.seed):
        try:
            with mutation.patch():
                Swarm(seed, options).run()
        except Violation as violation:
            return Find(name, seed, violation.invariant, str(violation))
    return Find(name)


def baseline_violation(profile: str, seed: int) -> str:
    """Run a seed without any mutant. Return its violation, or an empty string."""
    try:
        Swarm(seed, PROFILES[profile]).run()
    except Violation as violation:
        return str(violation)
    return ""


def _be_quiet() -> None:
    """Discard a worker's log, which would report every node that a mutant stops."""
    globalLogBeginner.beginLoggingTo([], discardBuffer=True, redirectStandardIO=False)


@cache
def hunt_all() -> dict[str, Find]:
    """Search for every mutant that has a fault profile. The results are cached for all tests."""
    names = [name for name, mutation in MUTANTS.items() if mutation.profile]
    with multiprocessing.get_context("spawn").Pool(WORKERS, _be_quiet) as pool:
        return {find.name: find for find in pool.imap(hunt, names)}


def baseline_violations(finds: Iterable[Find]) -> dict[tuple[str, int], str]:
    """Repeat each detecting run without its mutant, and return the violations by (profile, seed)."""
    runs = sorted({(MUTANTS[find.name].profile, find.seed) for find in finds if find.seed is not None})
    with multiprocessing.get_context("spawn").Pool(WORKERS, _be_quiet) as pool:
        return {
            run: violation
            for run, violation in zip(runs, pool.starmap(baseline_violation, runs, 1), strict=True)
            if violation
        }


@thorough
@cpu_bound
class MutantTests(unittest.SynchronousTestCase):
    timeout = 900

    def setUp(self) -> None:
        self.finds = hunt_all()

    def test_every_mutant_is_found(self) -> None:
        self.assertEqual([find.name for find in self.finds.values() if find.seed is None], [])

    def test_each_mutant_violates_its_expected_invariant(self) -> None:
        for find in self.finds.values():
            self.assertIn(find.invariant, MUTANTS[find.name].trips, f"{find.name}, seed {find.seed}: {find.text}")

    def test_detecting_seeds_pass_without_the_mutant(self) -> None:
        self.assertEqual(baseline_violations(self.finds.values()), {})

    def test_every_invariant_is_violated_by_some_mutant(self) -> None:
        self.assertEqual(INVARIANTS - {find.invariant for find in self.finds.values()}, set())


class CatalogTests(unittest.SynchronousTestCase):
    def test_every_mutant_applies_to_the_current_code(self) -> None:
        for name, mutation in MUTANTS.items():
            try:
                with mutation.patch():
                    pass
            except Exception as error:
                raise AssertionError(f"mutant {name} no longer applies") from error

    def test_at_least_thirty_mutants_have_a_profile_or_scope(self) -> None:
        self.assertGreaterEqual(len(MUTANTS), 30)
        for name, mutation in MUTANTS.items():
            self.assertTrue(mutation.profile or mutation.scope, name)
            self.assertTrue(mutation.what.endswith("."), name)
