"""The commands of ``examples/rollout/README.md``, with three real nginx servers."""

import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from tests.cluster.running import LONG_TIMEOUT_S
from tests.docs.pages import EXAMPLES
from tests.node.test_hooks import is_gone
from tests.tiers import thorough
from txvbcast.deploy.local_cluster import TIMEOUT_S, claim_base_port

PATH = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"], "/usr/sbin"])


@thorough
class RolloutTests(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        if not all(shutil.which(program, path=PATH) for program in ("nginx", "curl")):
            raise unittest.SkipTest("nginx or curl is not installed")
        self.base, claim = claim_base_port(3)
        self.addCleanup(claim.close)
        self.folder = Path(shutil.copytree(EXAMPLES / "rollout", self.mktemp())).absolute()
        with (self.folder / "actions.yaml").open("a") as config:
            config.write(f"heartbeat: {{interval: 50ms, timeout: {LONG_TIMEOUT_S}s}}\n")

    def shell(self, text: str) -> subprocess.CompletedProcess[str]:
        """Run commands from the README unchanged, except that they use free ports."""
        text = text.replace("8080", str(self.base)).replace(":8432", f":{self.base + 32}")
        text = text.replace("--nodes 3", f"--nodes 3 --base-port {self.base}")
        environment = {"PATH": PATH, "PYTHONPATH": str(ROOT), "VBCAST_NODE": f"127.0.0.1:{self.base + 12}"}
        command = ["bash", "-ec", f"exec 2>&1\n{text}"]
        return subprocess.run(command, cwd=self.folder, env=environment, stdout=subprocess.PIPE, text=True, timeout=90)

    def wait_until(self, what: str, condition: Callable[[], bool]) -> None:
        until_s = time.monotonic() + TIMEOUT_S
        while not condition():
            self.assertLess(time.monotonic(), until_s, f"timed out waiting until {what}")
            time.sleep(0.2)

    def stop(self, commands: str) -> None:
        pids = [int(path.read_text()) for path in self.folder.glob("*/*.pid")]
        self.shell(commands)
        self.wait_until("all servers have exited", lambda: all(map(is_gone, pids)))

    def test_vetoed_change_reaches_no_server_and_a_frozen_host_catches_up(self) -> None:
        fenced = re.findall(r"^```(\w*)\n(.*?)^```$", (self.folder / "README.md").read_text(), re.DOTALL | re.MULTILINE)
        start, veto, _, fetch, frozen, frozen_output, inspect, stop = (text for _, text in fenced)
        self.addCleanup(self.stop, stop)
        started = self.shell(start)
        self.assertEqual(started.returncode, 0, started.stdout)
        members = re.compile(r"node\d +normal")
        self.wait_until("all nodes are normal", lambda: len(members.findall(self.shell("vbcast status").stdout)) == 3)

        vetoed = self.shell(veto)
        self.assertEqual(vetoed.returncode, 1, vetoed.stdout)
        self.assertRegex(vetoed.stdout, r"node3  REFUSED: exited with code 1\n    .*web3/headers.conf\" failed")
        self.assertEqual(self.shell(fetch).stdout, "version 1\n" * 3)

        rolled_out = self.shell(frozen)
        self.assertEqual(rolled_out.returncode, 0, rolled_out.stdout)
        self.assertLessEqual(set(frozen_output.splitlines()), set(rolled_out.stdout.splitlines()))
        self.wait_until("all servers serve version 3", lambda: self.shell(fetch).stdout == "version 3\n" * 3)
        everywhere = "node1 applied, node2 applied, node3 applied"
        self.wait_until("the history shows it", lambda: everywhere in self.shell(inspect).stdout)
