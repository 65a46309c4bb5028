"""The conformance suite passes a node that uses a freedom which the specification leaves it."""

import sys

from twisted.trial import unittest

from tests.conformance.wrong import WrongNode
from tests.tiers import thorough
from txvbcast.conformance.catalog import select
from txvbcast.conformance.report import to_text
from txvbcast.conformance.results import Outcome
from txvbcast.conformance.runner import run_cases
from txvbcast.conformance.target import DEFAULT_COMMAND, PLACEHOLDER, Target

#: Connects to the lower members, gives these attempts up after a moment, and then becomes the real node.
_GIVES_UP = """
import json, os, socket, sys, time
with open(sys.argv[1]) as file:
    config = json.load(file)
peers = [each["peer"].split(":") for each in config["members"] if each["id"] < config["node"]["id"]]
attempts = [socket.create_connection((host, int(port))) for host, port in peers]
time.sleep(0.1)
os.execvp(sys.argv[2], sys.argv[2:])
"""


@thorough
class RedialTests(unittest.SynchronousTestCase):
    def test_node_that_gives_up_its_first_connection_passes(self) -> None:
        command = (sys.executable, "-c", _GIVES_UP, PLACEHOLDER, *DEFAULT_COMMAND)
        run = run_cases(Target(command, timeout_s=120), select(["LINK-3"]))
        self.assertEqual([result.outcome for result in run.results], [Outcome.PASSED], to_text(run))


@thorough
class NonceTests(unittest.SynchronousTestCase):
    def test_node_that_reuses_the_nonce_of_an_answered_read_passes(self) -> None:
        node = WrongNode(
            name="reuses_nonces",
            case="test_follower_serves_a_linearizable_read_once_it_has_applied_the_seq_from_the_master",
            module="txvbcast.core.terms.reads",
            old="self.nonce += 1\n        self.batches[",
            new="self.nonce = max(self.batches, default=0) + 1\n        self.batches[",
        )
        run = run_cases(Target(node.command, timeout_s=120), select([node.case]))
        self.assertEqual([result.outcome for result in run.results], [Outcome.PASSED], to_text(run))
