"""The examples of the last release pass the tests of today's examples, on today's library."""

from __future__ import annotations

import os
import sys

from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT, child_timeouts
from tests.adapters import test_command_adapter, test_example_adapter
from tests.client import test_example_client
from tests.cluster import test_votes
from tests.cluster.running import ClusterCase, ProgramNode
from tests.docs import test_development
from tests.released.trees import LAST_RELEASE, tree_of
from tests.tiers import extended
from txvbcast.wire.messages import LEVEL_MIN


@extended
class Released:
    """Makes a test of today's examples use those of the last release."""

    @property
    def examples(self):
        return tree_of(LAST_RELEASE) / "examples"


class ClientTests(Released, test_example_client.ExampleTests):
    """``client.py`` and ``client_twisted.py``."""


class OwnLibraryTests(ClientTests):
    """The same programs, with the client library of their own release."""

    @property
    def library(self):
        return tree_of(LAST_RELEASE)


class CounterTests(Released, test_votes.CounterExampleTests):
    """``counter.py``."""


class UnitTestTests(Released, SynchronousTestCase):
    def test_unit_tests_of_the_counter_pass(self):
        command = [sys.executable, "-m", "unittest", "test_counter"]
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        done = child_timeouts.run(command, 300, cwd=self.examples, env=environment, text=True)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertIn("Ran 3 tests", done.stderr)


class AdapterTests(Released, test_example_adapter.ExampleTests):
    """``adapter.py``."""


class BalloonTests(Released, test_command_adapter.ExampleTests):
    """``watch_balloon.py``."""


class WebNodeTests(Released, test_development.WebNodeTests):
    """``web_node.tac``."""


class MinimalFollowerTests(Released, ClusterCase):
    """``minimal_follower.py``, which states feature level 2."""

    closed = False

    def test_follower_is_refused_with_advice_and_a_current_node_is_accepted(self):
        node = self.make()[3]
        words = (str(self.examples / "minimal_follower.py"), "--config", str(node.config))
        self.cluster.nodes[3] = ProgramNode(3, node.config, node.data_dir, node.log, node.api, words=words)
        for each in self.cluster.nodes.values():
            each.start()

        def objections(node_id):
            return (self.cluster[node_id].status() or {}).get("objections", [])

        self.wait_until("both nodes refuse the follower", lambda: objections(1) and objections(2))
        for node_id in 1, 2:
            (objection,) = objections(node_id)
            advice = f"node 3 supports only feature level 2, but node {node_id} needs at least {LEVEL_MIN}: upgrade"
            self.assertEqual(objection["node_id"], 3)
            self.assertIn(advice, objection["reason"])
            self.assertFalse(self.cluster[node_id].status()["members"][2]["linked"])
            self.wait_until("the follower logs the advice", lambda advice=advice: advice in node.log.read_text())
        self.cluster[3].stop()
        self.cluster.nodes[3] = node
        node.start()
        self.wait_home()
