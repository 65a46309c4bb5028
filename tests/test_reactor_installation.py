"""An application chooses its reactor after its imports, so no import from txvbcast may install one."""

import os
import subprocess
import sys
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port

#: Imports each argument and its exported names, which may be lazy. The traceback shows who asked for the reactor.
IMPORTS = """\
import importlib, sys

class Guard:
    def find_spec(self, name, path, target=None):
        assert name != "twisted.internet.reactor", "this import installs a reactor"

sys.meta_path.insert(0, Guard())
for name in sys.argv[1:]:
    try:
        module = importlib.import_module(name)
        for exported in getattr(module, "__all__", ()):
            getattr(module, exported)
    except ModuleNotFoundError as error:
        if error.name != "libvirt":  # the only optional library that the tests' environment may lack
            raise
assert "twisted.internet.reactor" not in sys.modules
"""

#: Runs a node on a reactor that it has chosen, and prints the libraries that were imported after its creation.
NODE = """\
import sys
from txvbcast import Service
from twisted.internet import selectreactor, task

async def main(reactor):
    assert isinstance(reactor, selectreactor.SelectReactor)
    node = Service.from_config(sys.argv[1], reactor=reactor)
    before = set(sys.modules)
    node.startService()
    await node.listening
    await node.stopService()
    print(*(name for name in sys.modules.keys() - before if name.partition(".")[0] not in sys.stdlib_module_names))

selectreactor.install()
task.react(main)
"""


def modules() -> list[str]:
    """Return the name of every module that is distributed, including the twistd plugin."""
    paths = sorted((*ROOT.glob("txvbcast/**/*.py"), *ROOT.glob("twisted/plugins/*.py")))
    return [".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__") for path in paths]


class ReactorInstallationTests(unittest.SynchronousTestCase):
    def run_python(self, program: str, *arguments: str) -> str:
        """Run a program in a new interpreter, assert that it succeeds, and return its output."""
        command, environment = [sys.executable, "-c", program, *arguments], {**os.environ, "PYTHONPATH": str(ROOT)}
        ran = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=WAIT_S)
        self.assertEqual(ran.returncode, 0, ran.stderr)
        return ran.stdout

    def test_importing_every_module_installs_no_reactor(self) -> None:
        self.assertIn("txvbcast.service", modules())
        self.run_python(IMPORTS, *modules())

    def test_import_that_installs_a_reactor_is_detected(self) -> None:
        error = self.assertRaises(self.failureException, self.run_python, IMPORTS, "twisted.internet.reactor")
        self.assertIn("this import installs a reactor", str(error))

    @extended
    def test_node_starts_on_the_chosen_reactor_without_loading_a_library(self) -> None:
        """An import at that point would block a running node, and might fail once twistd has dropped privileges."""
        base_port, claim = claim_base_port(1)
        self.addCleanup(claim.close)
        (config,) = write_cluster(Path(self.mktemp()).absolute(), 1, ["127.0.0.1"], base_port, "solo", insecure=False)
        self.assertEqual(self.run_python(NODE, str(config)).split(), [])
