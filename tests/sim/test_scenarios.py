"""Tests that every scenario in tests/sim/scenarios produces its expected output.

``TXVBCAST_REWRITE_SCENARIOS=1`` replaces the expected output with the actual output.
"""

import os
from pathlib import Path

from twisted.trial import unittest

from tests.simulation.workloads.scenario import play

SCENARIOS = Path(__file__).parent / "scenarios"


class ScenarioTests(unittest.SynchronousTestCase):
    """One generated test per scenario file."""

    maxDiff = None

    def check(self, path: Path) -> None:
        """Run a scenario and compare its output with the file."""
        text = path.read_text()
        now = play(text)
        if os.environ.get("TXVBCAST_REWRITE_SCENARIOS"):
            path.write_text(now)
        self.assertEqual(text, now)

    def test_unknown_command_raises_value_error(self) -> None:
        self.assertRaises(ValueError, play, "dance\n")


for scenario in sorted(SCENARIOS.glob("*.txt")):

    def _test(self: ScenarioTests, path: Path = scenario) -> None:
        self.check(path)

    _test.__doc__ = scenario.read_text().splitlines()[0].lstrip("# ")
    setattr(ScenarioTests, f"test_{scenario.stem}", _test)
