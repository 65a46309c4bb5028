"""Track which coverage probes the simulation runs have hit. A coverage probe is a marker in a rare code path.

Simulation proves nothing about a branch that it never takes. Each run yields the set of probes that it hit, and the
final report lists the probes that no run hit. The idea comes from FoundationDB's code probes.
"""

from collections import Counter
from collections.abc import Iterable, Set
from enum import Enum

import attrs

from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver

#: Number of least frequently hit probes that a report lists.
RAREST = 10


class CoverageObserver(SimObserver):
    """An observer that collects the coverage probes hit in one run, across all incarnations of all nodes."""

    def __init__(self) -> None:
        self._probe_sets: list[Set[CoverageProbe]] = []

    def on_life(self, node: SimNode) -> None:
        """Start collecting the coverage probes that a newly started node hits."""
        self._probe_sets.append(node.driver.replica.context.reached)

    @property
    def reached(self) -> frozenset[CoverageProbe]:
        """The coverage probes that the run has hit so far."""
        return frozenset().union(*self._probe_sets)


@attrs.define
class CoverageReport:
    """A report of how many simulation runs hit each coverage probe.

    :ivar kinds: the enums that define the probes, in reporting order.
    :ivar runs: the total number of runs.
    :ivar counts: the number of runs that hit each probe.
    """

    kinds: tuple[type[Enum], ...]
    runs: int = 0
    counts: Counter[Enum] = attrs.field(factory=Counter)

    def add(self, marks: Iterable[Enum]) -> None:
        """Record the coverage probes that one run hit. Duplicates count once."""
        self.runs += 1
        self.counts.update(set(marks))

    @property
    def marks(self) -> tuple[Enum, ...]:
        """All coverage probes that the runs are expected to hit."""
        return tuple(probe for kind in self.kinds for probe in kind)

    @property
    def missing(self) -> tuple[Enum, ...]:
        """The coverage probes that no run has hit."""
        return tuple(probe for probe in self.marks if not self.counts[probe])

    def report(self) -> list[str]:
        """Return report lines: the number of coverage probes hit, the rarest probes, and the probes never hit."""
        marks, missing = self.marks, self.missing
        reached = sorted((probe for probe in marks if self.counts[probe]), key=lambda probe: self.counts[probe])
        lines = [f"{len(reached)} of {len(marks)} coverage probes were hit in {self.runs} runs"]
        if reached:
            rarest = ", ".join(f"{probe.name} ({self.counts[probe]})" for probe in reached[:RAREST])
            lines.append(f"hit by the fewest runs: {rarest}")
        lines += [f"never hit: {probe.name}: {probe.value}" for probe in missing]
        return lines
