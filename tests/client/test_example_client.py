"""Run the example clients as processes against a cluster of processes."""

import subprocess
import sys

from tests.cluster.running import ROOT, ClusterCase
from tests.patience import WAIT_S
from tests.tiers import extended
from txvbcast.config.file import load


@extended
class ExampleTests(ClusterCase):
    """The examples behave as docs/development/python-client.md describes."""

    examples = ROOT / "examples"
    library = ROOT

    def check_cluster(self) -> None:
        """Skip the cluster checks, because only the examples' output matters here."""

    def run_example(self, name: str) -> list[str]:
        """Run an example, and return its output lines."""
        arguments = [str(self.cluster.directory / "certs" / "admin.pem")]
        for node in self.cluster.nodes.values():
            address = load(node.config).listen.client
            arguments.append(f"tcp:{address.host}:{address.port}")
        ran = subprocess.run(
            [sys.executable, self.examples / name, *arguments],
            env={"PYTHONPATH": str(self.library), "PATH": "/usr/bin:/bin"},
            capture_output=True,
            text=True,
            timeout=WAIT_S,
        )
        self.assertEqual(ran.returncode, 0, ran.stderr)
        return ran.stdout.splitlines()

    def test_blocking_and_twisted_examples_print_the_expected_output(self) -> None:
        cluster = self.start()
        output = self.run_example("client.py")
        # The first endpoint has only a short head start, so any node can be the first to respond.
        self.assertRegex(output[0], f"^node [123] of cluster {load(cluster[1].config).cluster_id}$")
        stocked = "stocked: ['stock/apples', 'stock/pears', 'stock/plums']"
        self.assertEqual(output[1:3], ["apples: 5", stocked])
        self.assertIn("failed: unknown resource manager 'no such manager'", output[3])
        self.assertEqual(self.run_example("client.py")[1], "apples: 10")
        cluster[1].stop()
        self.wait_until("no vote waits for node 1", lambda: cluster[2].status()["members"][0]["standing"] == "failed")
        output = self.run_example("client_twisted.py")
        results = [line for line in output if not line.startswith("event:")]
        self.assertRegex(results[0], "^committed at [0-9]+$")
        self.assertEqual(results[1], "1000 of 1000 committed; none failed")
        self.assertIn("keys: 1000 greeting: KeyValue(value=b'hello'", results[2])
        self.assertRegex(results[3], "^master: [23]$")
