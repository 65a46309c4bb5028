"""The example plugin package is installed with pip outside the checkout, and runs on real nodes."""

import os
import shutil
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from tempfile import TemporaryDirectory

from tests import ROOT, child_timeouts
from tests.cluster.running import ClusterCase
from tests.docs.pages import EXAMPLES
from tests.tiers import thorough
from txvbcast.deploy.local_cluster import LocalNode, claim_base_port

PACKAGE = EXAMPLES / "plugin_package"
TWISTD = (
    "import os, sys; from twisted.scripts.twistd import run; "
    "os.environ.update(WEB_PORT=sys.argv.pop(), NODE_CONFIG=sys.argv.pop()); run()"
)


@thorough
class PluginPackageTests(ClusterCase):
    has_other_clients = True

    def python(self, *words: str, status: int = 0) -> str:
        environment = {**os.environ, "PYTHONPATH": self.path}
        done = child_timeouts.run([sys.executable, *words], 300, cwd=self.outside, env=environment, text=True)
        self.assertEqual(done.returncode, status, done.stdout + done.stderr)
        return done.stdout + done.stderr

    def install(self) -> None:
        self.outside = Path(self.enterContext(TemporaryDirectory()))
        self.path = os.pathsep.join(map(str, (self.outside / "site", ROOT)))
        source = shutil.copytree(PACKAGE, self.outside / "source")
        offline = "--no-index", "--no-deps", "--no-build-isolation"
        self.python("-m", "pip", "install", *offline, "--target=site", str(source))
        shutil.move(source / "counter.tac", self.outside)
        shutil.rmtree(source)

    def configure(self) -> None:
        """Create a cluster with the settings in the package's README."""
        settings = (PACKAGE / "README.md").read_text().split("END\n")[1].replace("$PWD/cluster", str(self.outside))
        for node_id, node in self.make().nodes.items():
            (self.outside / f"markers{node_id}").mkdir()
            node.config.write_text(node.config.read_text() + settings.replace("$k", str(node_id)))
        self.base_port, claim = claim_base_port(3)
        self.addCleanup(claim.close)

    def twistd(self, node: LocalNode, config: Path | None = None) -> tuple[str, ...]:
        options = "--nodaemon", "--pidfile=", "--python", str(self.outside / "counter.tac")
        return "-c", TWISTD, *options, str(config or node.config), str(self.base_port + 10 * node.node_id)

    def request(self, node_id: int, body: str | None = None) -> tuple[int, str]:
        with closing(HTTPConnection("127.0.0.1", self.base_port + 10 * node_id, timeout=60)) as connection:
            connection.request("GET" if body is None else "POST", "/", body)
            response = connection.getresponse()
            return response.status, response.read().decode().strip()

    def test_installed_package_passes_its_tests_and_commits_during_a_pause(self) -> None:
        self.install()
        self.assertIn("successes=7", self.python("-m", "twisted.trial", "bounded_counter"))
        self.configure()
        invalid = self.cluster.directory / "invalid.yaml"
        invalid.write_text(self.cluster[1].config.read_text().replace("limit: 10", "limit: ten"))
        (error,) = self.python(*self.twistd(self.cluster[1], invalid), status=1).splitlines()
        self.assertIn("plugin 'counter': limit: expected", error)

        self.run_with(self.twistd, Path(self.path))
        self.run_cluster()
        marker, go = (self.outside / "markers1" / name for name in ("backup.maintenance", "backup.go"))
        marker.touch()
        self.wait_until("the absence is confirmed", lambda: go.exists() and go.read_text() == "confirmed\n")
        self.cluster[1].freeze()
        self.assertEqual(self.request(2, "+7"), (200, "7"))
        self.assertEqual(self.request(3, "+7")[0], 409)
        self.cluster[1].thaw()
        marker.unlink()
        self.wait_home()
        self.assertEqual([self.request(node_id) for node_id in (1, 2, 3)], [(200, "7")] * 3)
        absence = self.cluster[1].api.get("/v1/inactive").objects("changes")[-1]
        self.assertEqual((absence["adapter"], absence["outcome"]), ("markers", "done"))
        self.assertGreater(absence["expected_ms"], absence["announced_ms"])
