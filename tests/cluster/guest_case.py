"""The base of the tests that run the Debian package in a real QEMU guest."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

from twisted.trial import unittest

from tests import ROOT, debian_package
from tests.blackbox import machine
from tests.cluster import debian_guest


class GuestCase(unittest.TestCase):
    timeout = 1800

    def observe(self, module: str) -> Any:
        """Build a guest, run ``module`` with it in private namespaces, and return the JSON that it prints."""
        if os.geteuid() != 0 or not all(map(shutil.which, debian_guest.PROGRAMS)):
            raise unittest.SkipTest(f"needs root and {', '.join(debian_guest.PROGRAMS)}")
        folder = Path(self.mktemp()).absolute()
        debian_guest.build_image(folder, debian_package.build(folder))
        command = machine.isolated(sys.executable, "-m", module, str(folder))
        with (folder / "steps.log").open("w") as log:
            done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=log, text=True)
        self.assertEqual(done.returncode, 0, (folder / "steps.log").read_text())
        (folder / "observed.json").write_text(done.stdout)
        return json.loads(done.stdout)
