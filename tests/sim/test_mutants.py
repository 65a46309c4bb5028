"""Wrong versions of the protocol are found by random runs, and each check has one that trips it.

Each hunt begins with the seed that ``docs/contributing/mutants.md`` has as the one that found it, so that most need
no other.
``TXVBCAST_REWRITE_DOCS=1`` begins with the first, and writes anew what the page tells of random runs.
"""

from __future__ import annotations

import multiprocessing
import os
import re
from collections.abc import Iterable
from functools import cache

import attrs
from twisted.logger import globalLogBeginner
from twisted.trial import unittest

from tests.sim.mutants import GROUNDS, PLANTED, listed, relist
from tests.tiers import cpu_bound, extended
from txvbcast.sim.checks import Violation
from txvbcast.sim.swarm import Swarm

#: Each wrong version is found within so many seeds of its ground.
SEEDS_TO_FIND = 150
#: Every number has a check: 1 to 18 of section 9 of the protocol, and those that the simulator adds.
INVARIANTS = frozenset(range(1, 24))
#: How many hunts go on at a time.
WORKERS = 2


@attrs.frozen
class Find:
    """What became of a hunt.

    :ivar seed: the one that found it, None if none did; invariant: 0 for a core that stopped by itself.
    """

    name: str
    seed: int | None = None
    invariant: int = 0
    text: str = ""


def hunt(name: str) -> Find:
    """Run seeds until one finds a wrong version."""
    wrong = PLANTED[name]
    options = GROUNDS[wrong.ground]
    for seed in _seeds(name):
        try:
            with wrong.version():
                Swarm(seed, options).run()
        except Violation as violation:
            return Find(name, seed, violation.invariant, str(violation))
    return Find(name)


def _seeds(name: str) -> list[int]:
    """All that a hunt may try, in this order."""
    known = next((re.search(r"after (\d+) seed", line.runs) for line in listed() if line.name == name), None)
    if known is None or os.environ.get("TXVBCAST_REWRITE_DOCS") == "1":
        return [*range(SEEDS_TO_FIND)]
    return sorted(range(SEEDS_TO_FIND), key=lambda seed: (seed != int(known[1]) - 1, seed))


def complaint(ground: str, seed: int) -> str:
    """What a run says of the protocol as it is; empty if all is well."""
    try:
        Swarm(seed, GROUNDS[ground]).run()
    except Violation as violation:
        return str(violation)
    return ""


def _be_quiet() -> None:
    """A worker's nodes stop by the dozen, and would say so each time."""
    globalLogBeginner.beginLoggingTo([], discardBuffer=True, redirectStandardIO=False)


@cache
def hunt_all() -> dict[str, Find]:
    """All hunts of random runs, by name: once for all tests."""
    names = [name for name, wrong in PLANTED.items() if wrong.ground]
    with multiprocessing.get_context("spawn").Pool(WORKERS, _be_quiet) as pool:
        return {find.name: find for find in pool.imap(hunt, names)}


def complaints(finds: Iterable[Find]) -> dict[tuple[str, int], str]:
    """Of the runs that found something, each once, those that find fault with the protocol as it is."""
    runs = sorted({(PLANTED[find.name].ground, find.seed) for find in finds if find.seed is not None})
    with multiprocessing.get_context("spawn").Pool(WORKERS, _be_quiet) as pool:
        return {run: said for run, said in zip(runs, pool.starmap(complaint, runs, 1), strict=True) if said}


def _told(find: Find) -> str:
    seeds = 0 if find.seed is None else find.seed + 1
    by = f"invariant {find.invariant}" if find.invariant else "the core stops"
    return f"{PLANTED[find.name].ground}: {by} after {seeds} seed{'s' if seeds != 1 else ''}"


@cpu_bound
@extended
class PlantedTests(unittest.SynchronousTestCase):
    """Of each wrong version."""

    timeout = 900

    def setUp(self) -> None:
        """Hunt."""
        self.finds = hunt_all()
        relist("runs", {find.name: _told(find) for find in self.finds.values()})

    def test_all_are_found(self) -> None:
        """None survives the seeds of its ground."""
        self.assertEqual([find.name for find in self.finds.values() if find.seed is None], [])

    def test_found_by_the_check_meant_for_it(self) -> None:
        """A wrong version trips the check of what it breaks, not just anything."""
        for find in self.finds.values():
            self.assertIn(find.invariant, PLANTED[find.name].trips, f"{find.name}, seed {find.seed}: {find.text}")

    def test_nothing_is_found_without_it(self) -> None:
        """The seeds that found something are clean in the protocol as it is."""
        self.assertEqual(complaints(self.finds.values()), {})

    def test_each_check_can_fail(self) -> None:
        """Every invariant has a wrong version that trips its check."""
        self.assertEqual(INVARIANTS - {find.invariant for find in self.finds.values()}, set())

    def test_page(self) -> None:
        """The page has every wrong version, with what is wrong, in this order, and where it is found."""
        again = "TXVBCAST_REWRITE_DOCS=1 with tests.sim.test_explore and tests.sim.test_mutants"
        lines = listed()
        self.assertEqual(
            [(line.name, line.what) for line in lines], [(name, wrong.what) for name, wrong in PLANTED.items()], again
        )
        for line, wrong in zip(lines, PLANTED.values(), strict=True):
            self.assertEqual(line.runs.partition(":")[0], wrong.ground, f"{line.name}: {again}")
            self.assertEqual(line.search.partition(":")[0].strip("`"), wrong.scope, f"{line.name}: {again}")

    def test_enough(self) -> None:
        """At least thirty, and each is to be found somewhere."""
        self.assertGreaterEqual(len(PLANTED), 30)
        for name, wrong in PLANTED.items():
            self.assertTrue(wrong.ground or wrong.scope, name)
            self.assertTrue(wrong.what.endswith("."), name)
