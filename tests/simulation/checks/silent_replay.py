"""Invariant 32: replay a run's faults without its announcements, and compare the service.

On slow or loaded machines, the allowed margin often exceeds the round, so the comparison of gaps then shows nothing.
"""

from collections.abc import Callable, Sequence
from itertools import pairwise

import attrs

from tests.simulation.checks.verdict import Verdict
from tests.simulation.machines.allowances import Allowances
from tests.simulation.machines.impairments import Machines
from tests.simulation.machines.scarcity import Resources
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.observer import SimObserver

#: The number of consecutive commits that show that a cluster without announcements makes progress.
CONTROL_COMMITS = 10
#: The margin for the handovers of a round: heartbeat timeouts, plus a multiple of the injected slowness.
HANDOVER_TIMEOUTS = 2
HANDOVER_FACTOR = 30
#: The two clusters can have different masters, so a fault may cost only one of them an election. Each change of the
#: faults adds this many timeouts. So does each member in a partial partition, where the master tries them in turn.
ELECTION_TIMEOUTS = 3


@attrs.frozen
class Round:
    """A period in which the longest gap between commits may exceed the silent cluster's by ``margin_s``."""

    began_s: float
    ended_s: float
    margin_s: float
    faults: str

    def longest_gap_s(self, commits_s: Sequence[float]) -> float:
        """Return the longest part of this round without one of these commits."""
        within = (at_s for at_s in commits_s if self.began_s < at_s < self.ended_s)
        return max(later - earlier for earlier, later in pairwise((self.began_s, *within, self.ended_s)))


class SilentReplay:
    """Records the changes of a cluster's machines, and repeats them on a cluster whose nodes announce nothing.

    :param make_control: creates an identical cluster with the given observers.
    """

    def __init__(
        self, world: Cluster, machines: Machines, make_control: Callable[[Sequence[SimObserver]], Cluster]
    ) -> None:
        self._world = world
        self._machines = machines
        self._make_control = make_control
        self._rounds: list[Round] = []

    def margin_s(self, began_s: float, allowances: Allowances) -> float:
        """Return the margin of the round whose faults have been injected since ``began_s``."""
        world, machines = self._world, self._machines
        elections = len({at_s for at_s, _ in machines.history if at_s >= began_s})
        elections += len(world.nodes) if machines.cut_nodes() else 0
        timeouts_s = (HANDOVER_TIMEOUTS + ELECTION_TIMEOUTS * elections) * world.config.heartbeat.timeout_s
        slowness_s = allowances.slowness_s(world.nodes) + world.mean_sync_s
        faultless = [k for k, faults in machines.faults.items() if not faults.active()]
        backlogs_s = sorted(allowances.backlog_s([k]) for k in set(faultless) - machines.cut_nodes())
        majority_s = min(backlogs_s[len(world.nodes) // 2 :], default=allowances.backlog_s(world.nodes))
        return timeouts_s + HANDOVER_FACTOR * slowness_s + majority_s

    def add_round(self, began_s: float, margin_s: float) -> None:
        """Record a round that ends now, for :meth:`compare_gaps`."""
        self._rounds.append(Round(began_s, self._world.clock.seconds(), margin_s, self._machines.describe()))

    def compare_gaps(self, announced: Resources) -> None:
        """Require that the announcements have lengthened no round's longest gap by more than its margin."""
        if not self._rounds:
            return
        silent = Resources(announced.scarcity)
        self._replay(self._rounds[-1].ended_s, [silent])
        for each in self._rounds:
            gap_s, silent_s = each.longest_gap_s(announced.commits_s), each.longest_gap_s(silent.commits_s)
            if gap_s > silent_s + each.margin_s:
                raise Violation(
                    f"invariant 32: between {each.began_s:.1f} s and {each.ended_s:.1f} s, nothing committed for "
                    f"{gap_s:.1f} s, but without the announcements for only {silent_s:.1f} s (the margin is "
                    f"{each.margin_s:.1f} s); {each.faults}"
                )

    def compare_standstill(self, verdict: Verdict) -> None:
        """Require a commit beyond the product's limits, if the same faults without announcements stop no write."""
        began_s = self._world.clock.seconds()
        if verdict.commits():
            return
        control = Verdict(*self._replay(began_s, ()))
        if not all(control.commits() for _ in range(CONTROL_COMMITS)):
            return
        while not verdict.commits():
            if self._world.clock.seconds() > began_s + verdict.recovery_s:
                raise verdict.violation("invariant 32: nothing commits, but without the announcements everything does")

    def _replay(self, until_s: float, observers: Sequence[SimObserver]) -> tuple[Cluster, Machines]:
        self._world.note("replayed without announcements")
        control = self._make_control(observers)
        machines = Machines(control, self._machines.pauses_lose_packets)
        for at_s, change in self._machines.history:
            if at_s < until_s:
                control.clock.run(at_s)
                change(machines)
        control.clock.run(until_s)
        return control, machines
