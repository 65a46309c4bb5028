"""Support for tests that run trials with the real guest."""

from pathlib import Path
from typing import Any, Final

from twisted.trial import unittest

from tests.guest.launch import lack, run_lab

#: How much longer than in silence a failover or a freeze hook may take.
TOLERANCE_S: Final = 2


class LabCase(unittest.SynchronousTestCase):
    """A base class for tests with a lab of their own.

    :ivar directory: the directory of the lab's logs.
    """

    def setUp(self) -> None:
        if why := lack():
            raise unittest.SkipTest(why)
        self.directory = Path(self.mktemp()).absolute()
        self.directory.mkdir()

    def run_trials(self, *trials: str) -> list[dict[str, Any]]:
        """Run each ``MODE:OPERATION`` in a new lab, and return their results."""
        with (self.directory / "lab.log").open("w") as output:
            status, results = run_lab(self.directory, trials, output)
        self.assertEqual(status, 0, (self.directory / "lab.log").read_text())
        self.assertEqual([f"{each['mode']}:{each['operation']}" for each in results], list(trials))
        return results
