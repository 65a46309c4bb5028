"""Measure how many of the scored mutants ordinary seeds find within a CPU budget.

Each seed runs with all mutants that are not found yet. A mutant counts only if that seed also fails with it alone, and
passes without it. The budget includes those runs.
"""

from __future__ import annotations

import argparse
import random
import sys
import time
from collections.abc import Callable, Collection, Iterable
from contextlib import ExitStack

from tests.sim.mutants import MUTANTS, SCORED
from txvbcast.sim import campaign
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.campaign import Result

#: The number of mutants that ten CPU minutes should find.
GOAL = 12


def simulate(seed: int, names: Collection[str]) -> Result:
    """Simulate an ordinary seed with these mutants."""
    with ExitStack() as stack:
        for name in names:
            stack.enter_context(MUTANTS[name].patch())
        return campaign.run_seed(seed)


class Score:
    """The state of one measurement.

    :ivar left: the mutants that are not found yet.
    :ivar passed: the result of each seed that has passed with those that were left.
    :ivar failing: the seeds that fail without any mutant.
    """

    def __init__(self, names: Iterable[str], simulate: Callable[[int, Collection[str]], Result] = simulate) -> None:
        self.left = list(names)
        self.passed: list[Result] = []
        self.failing: list[int] = []
        self._simulate = simulate

    def try_seed(self, seed: int) -> None:
        """Run a seed until it passes or no single mutant explains its violation, which may have hidden another."""
        is_confirmed = False
        while (result := self._simulate(seed, self.left)).violation:
            if not is_confirmed and (plain := self._simulate(seed, ()) if self.left else result).violation:
                self.failing.append(seed)
                _report(f"seed {seed} fails without a mutant", plain)
                return
            is_confirmed = True
            invariant = Violation(result.violation).invariant
            for name in (each for each in self.left if invariant in MUTANTS[each].trips):
                if (alone := self._simulate(seed, (name,))).violation:
                    self.left.remove(name)
                    _report(f"seed {seed} finds {name}", alone)
                    break
            else:
                _report(f"seed {seed} fails, but with no single mutant of that invariant", result)
                return
        self.passed.append(result)


def _report(text: str, result: Result) -> None:
    print(f"{time.process_time():4.0f} s  {text}: {result.violation.splitlines()[0][:200]}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.mutant_score", description=__doc__)
    parser.add_argument("--first", type=int, default=random.randrange(1 << 24), help="the first seed (default: random)")
    parser.add_argument("--minutes", type=float, default=10, help="the CPU budget (default: 10)")
    arguments = parser.parse_args()
    campaign.prepare_process()
    score, seed, found = Score(SCORED), arguments.first, 0
    while time.process_time() < 60 * arguments.minutes:
        found = len(SCORED) - len(score.left)  # the seed that exceeds the budget does not count
        score.try_seed(seed)
        seed += 1
    print(f"Seeds {arguments.first} to {seed - 1} found {found} of {len(SCORED)} mutants.")
    print(f"Missed: {', '.join(score.left) or 'none'}")
    print(f"Passed: {len(score.passed)} seeds. Failed without a mutant: {score.failing or 'none'}")
    print(f"Skipped checks: {campaign.skipped_checks(score.passed)}")
    return int(found < GOAL or bool(score.failing))


if __name__ == "__main__":
    sys.exit(main())
