"""The bank stays consistent under faults: each basic one once, or ten minutes of them under ``--thorough``."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from tests.blackbox import machine
from tests.postgres_bank.programs import postgres_programs
from tests.tiers import FIRST_SEED, THOROUGH, extended, sensitive


@extended
@sensitive
class TortureTests(unittest.SynchronousTestCase):
    def test_databases_match_each_other_and_the_clients_after_each_fault(self) -> None:
        postgres_programs()
        if why := "switching users needs root" if os.geteuid() else machine.lack("packet filter"):
            raise unittest.SkipTest(why)
        directory = Path(self.mktemp()).absolute()
        arguments = str(directory), str(FIRST_SEED), "600" if THOROUGH else "0"
        command = machine.isolated(sys.executable, "-m", "tests.postgres_bank.torture", *arguments)
        log = directory.with_name("torture.log")
        with log.open("w") as output:
            done = subprocess.run(command, cwd=ROOT, stdout=output, stderr=output, timeout=1500)
        self.assertEqual(done.returncode, 0, f"{shlex.join(command)}\n{log.read_text()}")
