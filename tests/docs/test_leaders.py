"""The examples of leader election that need no real node."""

import os
import sys
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT, child_timeouts
from tests.docs.pages import DOCS, EXAMPLES, blocks
from txvbcast.testing import KeyValueCluster


def run_example(page, marker):
    """Run the example that contains ``marker``, and return its names."""
    (source,) = (block for block in blocks(page.read_text(), "python") if marker in block)
    exec(source, names := {})
    return names


class ExampleTests(SynchronousTestCase):
    def test_schedulers_own_tests_pass(self):
        folder = Path(self.mktemp())
        folder.mkdir()
        environment = {**os.environ, "PYTHONPATH": f"{ROOT}:{EXAMPLES / 'scheduler'}"}
        command = [sys.executable, "-m", "twisted.trial", "test_scheduler"]
        done = child_timeouts.run(command, 300, cwd=folder, env=environment, text=True)
        self.assertIn("PASSED (successes=3)", done.stdout, done.stderr)

    def test_example_of_a_test_loses_its_lock(self):
        self.assertTrue(run_example(DOCS / "development/leaders.md", "KeyValueCluster")["lock"].lost)

    def test_leader_and_fenced_write_change_the_store(self):
        for page, name, key in (
            (ROOT / "README.md", "schedule", "scheduler/"),
            (DOCS / "development/python-client.md", "back_up", "running"),
        ):
            cluster = KeyValueCluster()
            client = cluster.client()
            cluster.wait(run_example(page, f"def {name}")[name](client))
            self.assertTrue(cluster.wait(anext(client.watch(key, since=0))).keys[0].lease)

    def test_work_beside_an_embedded_node_outlasts_a_failed_write(self):
        """Its error would end the process, and so the node, just when the cluster lacks a quorum."""
        _, tac, _ = blocks((DOCS / "development/leaders.md").read_text(), "python")
        exec(tac.partition("\napplication =")[0], names := {})
        cluster = KeyValueCluster()
        client = cluster.client(1)
        lock = cluster.wait(client.lock("scheduler").__aenter__())
        cluster.partition(1)
        cluster.wait(names["work"](client, lock))
        self.assertTrue(lock.lost)
