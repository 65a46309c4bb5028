"""Tests of the growth factors that ``vbcast bench growth`` computes."""

from __future__ import annotations

from twisted.trial import unittest

from tests.tiers import extended
from txvbcast.bench.growth import GrowthStage, grown_by


def stage(disk: int, memory: int, start_s: float | None) -> GrowthStage:
    """Return a stage with the given disk use, memory use and startup time."""
    usage = {"disk_bytes": disk, "memory_bytes": memory, "start_s": start_s}
    return GrowthStage(transactions=1, committed_per_s=1.0, p99_ms=1.0, longest_step_ms=1.0, **usage)


@extended
class GrownTests(unittest.SynchronousTestCase):
    def test_growth_compares_the_peak_with_the_first_settled_stage(self) -> None:
        """Startup times that only fluctuate do not count as growth."""
        stages = [stage(1, 1, None), stage(4, 8, 1.0), stage(6, 8, 2.0), stage(5, 10, 1.0), stage(4, 8, 2.0)]
        self.assertEqual(grown_by(stages), {"disk_bytes": 1.5, "memory_bytes": 1.25, "start_s": 1.0})

    def test_middle_restart_counts_in_both_halves(self) -> None:
        self.assertEqual(grown_by([stage(1, 1, start_s) for start_s in (1.0, 1.0, 2.0)])["start_s"], 1.5)
