"""What must hold in every run, whatever happens: checked from outside the nodes.

Each module looks at one subject.  The checks are watchers of a world (:mod:`txvbcast.sim.watch`),
and always on; they raise :class:`Violation`, which names the invariant.
"""

from __future__ import annotations

from txvbcast.sim.checks.absences import AbsenceCheck
from txvbcast.sim.checks.agreement import Agreement
from txvbcast.sim.checks.bounds import EqualSnapshots, LimitCheck
from txvbcast.sim.checks.facts import Observations
from txvbcast.sim.checks.histories import NoFalseAlarm, SingleHistory
from txvbcast.sim.checks.outcomes import check_outcomes
from txvbcast.sim.checks.promises import Promises
from txvbcast.sim.checks.reads import ReadCheck
from txvbcast.sim.checks.standings import StandingCheck
from txvbcast.sim.checks.steps import Steps
from txvbcast.sim.checks.terms import Terms
from txvbcast.sim.checks.votes import Everywhere, Votes
from txvbcast.sim.violations import Violation
from txvbcast.sim.watch import Watcher

__all__ = ["Agreement", "Violation", "all_checks", "check_outcomes"]


def all_checks(lossy: bool = False) -> tuple[Watcher, ...]:
    """Every check that a world is watched by, for one world.

    :param lossy: whether its disks may silently lose committed entries; only invariant 23 holds then.
    """
    if lossy:
        return (SingleHistory(),)
    facts = Observations()
    checks = (
        Promises(facts),
        Terms(facts),
        StandingCheck(facts),
        AbsenceCheck(facts),
        Votes(facts),
        Everywhere(facts),
        LimitCheck(facts),
    )
    return (Steps(facts, checks), Agreement(), *checks, EqualSnapshots(), ReadCheck(), NoFalseAlarm())
