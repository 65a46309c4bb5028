"""The examples of the last release pass the tests of today's examples, on today's library."""

import os
import sys

from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT, child_timeouts
from tests.adapters import test_command_adapter, test_example_adapter
from tests.client import test_example_client
from tests.cluster import test_votes
from tests.conformance import test_minimal_follower
from tests.docs import test_development
from tests.released.trees import LAST_RELEASE, tree_of
from tests.tiers import extended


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


class MinimalFollowerTests(Released, test_minimal_follower.ThirdMemberCase):
    """``minimal_follower.py``."""

    def start_nodes(self):
        self.follower.words = (str(self.examples / "minimal_follower.py"), *self.follower.words[1:])
        super().start_nodes()

    def test_follower_stores_the_transactions_of_every_mode(self):
        for mode in test_minimal_follower.MODES:
            self.put(1, mode)
        self.assert_follower_has_log_of(1)
