"""The ``twistd`` examples never answer from the old state with which a restarted node begins."""

import os
import shutil
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from tests import ROOT
from tests.cluster.load import put
from tests.cluster.running import ClusterCase
from tests.docs.pages import EXAMPLES, embedding_examples
from tests.tiers import extended, thorough
from txvbcast.deploy.local_cluster import claim_base_port

TWISTD = (
    "import os, sys; from twisted.scripts.twistd import run; "
    "os.environ.update(WEB_PORT=sys.argv.pop(), NODE_CONFIG=sys.argv.pop()); run()"
)


class RestartChecks:
    """The test of every example.

    :ivar path: the nodes' Python path.
    :ivar expected: the response to a GET after two writes.
    """

    has_other_clients = True
    path = ROOT
    expected = "2"

    def write(self) -> None:
        self.assertEqual(self.request(1, "POST", "+1")[0], 200)

    def request(self, node_id: int, method: str = "GET", body: str | None = None) -> tuple[int, str]:
        """Return the status and the body of a response. The status is 0 if the application is not listening yet."""
        with closing(HTTPConnection("127.0.0.1", self.base_port + 10 * node_id, timeout=60)) as connection:
            try:
                connection.request(method, "/", body)
            except ConnectionRefusedError:
                return 0, ""
            response = connection.getresponse()
            return response.status, response.read().decode().strip()

    def first_response(self, node_id: int, but: tuple[int, ...]) -> tuple[int, str]:
        responses = []

        def has_responded() -> bool:
            responses.append(self.request(node_id))
            return responses[-1][0] not in but

        self.wait_until(f"the application on node {node_id} responds", has_responded)
        return responses[-1]

    def test_restarted_node_responds_with_the_current_state_or_not_at_all(self) -> None:
        self.make()
        self.base_port, claim = claim_base_port(3)
        self.addCleanup(claim.close)
        twistd = "-c", TWISTD, "--nodaemon", "--pidfile=", "--python", str(self.install())
        self.run_with(lambda node: (*twistd, str(node.config), str(self.base_port + 10 * node.node_id)), self.path)
        self.run_cluster()
        self.write()
        self.cluster[3].stop()
        self.write()

        for node_id in (1, 2):
            self.cluster[node_id].freeze()
        self.restart(3)
        self.assertEqual(self.first_response(3, but=(0,))[0], 503)
        for node_id in (1, 2):
            self.cluster[node_id].thaw()
        self.assertEqual(self.first_response(3, but=(503,)), (200, self.expected))
        self.wait_home()


@extended
class WebNodeTests(RestartChecks, ClusterCase):
    def install(self) -> Path:
        return EXAMPLES / "web_node.tac"


@thorough
class CounterTests(RestartChecks, ClusterCase):
    def install(self) -> Path:
        managers = "resource_managers: [{name: kv, plugin: kv}, {name: counter, plugin: counter, options: {limit: 9}}]"
        for node in self.cluster.nodes.values():
            node.config.write_text(f"{node.config.read_text()}{managers}\n")
        package = shutil.copytree(EXAMPLES / "plugin_package", self.cluster.directory / "package")
        self.path = Path(f"{package}{os.pathsep}{ROOT}")
        return package / "counter.tac"


@thorough
class ManualTests(RestartChecks, ClusterCase):
    """``seats.tac`` of the page on embedding."""

    expected = "98"

    def install(self) -> Path:
        script, tac, _ = embedding_examples()
        directory = self.cluster.directory
        (directory / "seats.py").write_text(script)
        (directory / "seats.tac").write_text(tac)
        self.path = Path(f"{directory}{os.pathsep}{ROOT}")
        return directory / "seats.tac"

    def write(self) -> None:
        submission = put(1, "key")
        submission.rm, submission.payload, submission.mode = "seats", b"row 7", "2pc"
        self.assertIn("seats left", str(self.submit(submission).facts.get("result")))
