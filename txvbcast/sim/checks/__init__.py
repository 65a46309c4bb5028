"""The simulator's invariant checks, which observe the nodes from outside.

Each module covers one subject. The checks are watchers (see :mod:`txvbcast.sim.watch`) and are always enabled. They
raise :class:`Violation` with the number of the invariant.
"""

from __future__ import annotations

from txvbcast.sim.base.violations import Violation
from txvbcast.sim.checks.absences import AbsenceCheck
from txvbcast.sim.checks.agreement import Agreement
from txvbcast.sim.checks.bounds import EqualSnapshots, LimitCheck
from txvbcast.sim.checks.confirmations import Confirmations
from txvbcast.sim.checks.duties import Duties
from txvbcast.sim.checks.facts import Observations
from txvbcast.sim.checks.histories import NoFalseAlarm, SingleHistory
from txvbcast.sim.checks.outcomes import check_outcomes
from txvbcast.sim.checks.positions import Positions
from txvbcast.sim.checks.promises import Promises
from txvbcast.sim.checks.reads import ReadCheck
from txvbcast.sim.checks.retention import MergedSnapshots, RetainedForAbsent
from txvbcast.sim.checks.reverts import IntactDisks
from txvbcast.sim.checks.standings import StandingCheck
from txvbcast.sim.checks.starvation import StarvationCheck
from txvbcast.sim.checks.steps import Steps
from txvbcast.sim.checks.terms import Terms
from txvbcast.sim.checks.votes import Everywhere, Votes
from txvbcast.sim.watch import Watcher

__all__ = ["Agreement", "Violation", "all_checks", "check_outcomes"]


def all_checks(lossy: bool = False, strict: bool = False) -> tuple[Watcher, ...]:
    """Create a new set of all invariant checks for one simulated cluster.

    :param lossy: whether its disks may silently lose committed entries. The only invariant checked then is that nodes
        with diverged logs never join or serve side by side (23).
    :param strict: whether to add the checks that need every message and file to come from the simulated nodes.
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
        StarvationCheck(facts),
        *((Confirmations(facts), Duties(facts), RetainedForAbsent(facts)) if strict else ()),
    )
    watchers = (EqualSnapshots(), ReadCheck(), NoFalseAlarm(), IntactDisks())
    strict_watchers = (MergedSnapshots(), Positions()) if strict else ()
    return (Steps(facts, checks), Agreement(), *checks, *watchers, *strict_watchers)
