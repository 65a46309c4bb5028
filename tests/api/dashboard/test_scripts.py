"""Run the tests of the dashboard's scripts that need no browser."""

import shutil
import subprocess
from pathlib import Path

from twisted.trial import unittest

from tests.patience import WAIT_S
from tests.tiers import extended


@extended
class ScriptTests(unittest.SynchronousTestCase):
    def run_in_node(self, name: str) -> None:
        if shutil.which("node") is None:
            raise unittest.SkipTest("node is missing")
        command = "node", str(Path(__file__).with_name(name))
        done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    def test_failover(self) -> None:
        self.run_in_node("failover.test.mjs")

    def test_model(self) -> None:
        self.run_in_node("model.test.mjs")
