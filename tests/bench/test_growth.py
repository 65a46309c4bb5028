"""``vbcast bench growth``: what counts as having grown."""

from __future__ import annotations

from twisted.trial import unittest

from tests.tiers import extended
from txvbcast.bench.growth import GrowthStage, grown_by


def stage(disk: int, memory: int, start_s: float | None) -> GrowthStage:
    """One in which the nodes took so much."""
    facts = {"disk_bytes": disk, "memory_bytes": memory, "start_s": start_s}
    return GrowthStage(transactions=1, committed_per_s=1.0, p99_ms=1.0, longest_step_ms=1.0, **facts)


@extended
class GrownTests(unittest.SynchronousTestCase):
    def test_from_the_first_start_on(self) -> None:
        """The most counts, not the last; starts that only go up and down have not grown."""
        stages = [stage(1, 1, None), stage(4, 8, 1.0), stage(6, 8, 2.0), stage(5, 10, 1.0), stage(4, 8, 2.0)]
        self.assertEqual(grown_by(stages), {"disk_bytes": 1.5, "memory_bytes": 1.25, "start_s": 1.0})

    def test_longer_starts(self) -> None:
        """The one in the middle counts for both halves."""
        self.assertEqual(grown_by([stage(1, 1, start_s) for start_s in (1.0, 1.0, 2.0)])["start_s"], 1.5)
