"""The bank is upgraded from the last release node by node, under load and with outages of its databases."""

import os
import signal
from pathlib import Path

from twisted.trial import unittest

from examples.postgres_bank.sandbox.cluster import EXAMPLE, start_all, temporary_nodes, wait_current
from examples.postgres_bank.sandbox.waiting import TIMEOUT_S, wait_until
from tests.postgres_bank.programs import postgres_programs
from tests.released.trees import LAST_RELEASE, RELEASED_LEVEL, unpack_earlier
from tests.tiers import thorough
from tests.torture.audit import audit
from tests.torture.transfers import Transfers
from txvbcast.wire.messages import LEVEL


@thorough
class RollingUpgradeTests(unittest.SynchronousTestCase):
    def setUp(self):
        directory = Path(self.mktemp()).absolute()
        unpack_earlier(directory / "earlier", LAST_RELEASE)
        self.nodes = self.enterContext(temporary_nodes(postgres_programs(), directory / "cluster"))
        self.launcher = self.nodes[0].launcher
        for node in self.nodes:
            node.launcher = ["env", f"PYTHONPATH={directory / 'earlier'}{os.pathsep}{EXAMPLE}", *self.launcher]
        start_all(self.nodes)

    def upgrade(self, node, load):
        node.signal(signal.SIGTERM)
        node.process.wait(TIMEOUT_S)
        node.launcher = self.launcher
        node.start()
        wait_current(self.nodes)
        load.wait_commits(self.nodes)

    def have_outage(self, node, load):
        others = [each for each in self.nodes if each is not node]
        node.database.stop()
        wait_until("the node is absent", lambda: others[0].standings()[node.id - 1 :][:1] == ["inactive"])
        load.wait_commits(others)
        node.database.start()
        wait_current(self.nodes)

    def test_databases_end_equal_after_an_outage_on_each_version(self):
        first, second, third = self.nodes
        with Transfers(self.nodes, 100) as load:
            load.wait_commits(self.nodes)
            self.upgrade(second, load)
            self.have_outage(first, load)  # the master, which hands over to the new version
            self.have_outage(second, load)
            self.upgrade(first, load)
            self.assertEqual({node.status()["level"] for node in self.nodes}, {RELEASED_LEVEL})
            self.upgrade(third, load)
            wait_until("the level is current", lambda: all(node.status()["level"] == LEVEL for node in self.nodes))
            load.wait_commits(self.nodes)
        self.assertEqual(audit(self.nodes, load.ended), [])
