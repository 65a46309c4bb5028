"""Tests of the dashboard in a browser while a majority of real nodes is frozen, killed or partitioned."""

import os
import subprocess
import sys
from collections.abc import Callable
from itertools import combinations
from pathlib import Path

from twisted.trial import unittest

from tests import ROOT
from tests.blackbox import machine
from tests.cli.invocation import vbcast
from tests.cluster.dashboard_outage import OutagePage
from tests.cluster.running import common_master
from tests.cluster.test_dashboard import PASSWORD, DashboardCase
from tests.patience import WAIT_S
from tests.released.trees import LAST_RELEASE, tree_of
from tests.tiers import extended, thorough
from txvbcast.admin_client import http_client
from txvbcast.deploy.local_cluster import LocalNode

PAIRS = tuple(combinations((1, 2, 3), 2))


def freeze(node: LocalNode) -> Callable[[], None]:
    node.freeze()
    return node.thaw


def kill(node: LocalNode) -> Callable[[], None]:
    node.kill()
    return node.start


#: Takes a node down, and returns the function that brings it back.
Fault = Callable[[LocalNode], Callable[[], None]]


def survivor_of(down: tuple[int, int]) -> int:
    (survivor,) = {1, 2, 3}.difference(down)
    return survivor


class OutageCase(OutagePage, DashboardCase):
    """Three nodes, and the dashboard that node 1 serves. A test uses one cluster and one browser for all its cases."""

    timeout = 3 * WAIT_S

    def begin(self) -> None:
        self.run_cluster()
        if self.closed:
            self.vbcast(1, "user", "add", "eve", "--role", "read", "--password")
        self.open("about:blank")
        self.record_streams()

    def vbcast(self, node_id: int, *words: str) -> None:
        self.patch(http_client, "GRACE_S", WAIT_S)  # hashing a password takes seconds on a busy machine
        vbcast("--node", self.cluster[node_id].api.url.removeprefix("https://"), *words, input=f"{PASSWORD}\n")

    def visit(self, master: int) -> None:
        """Wait until all nodes are normal, move the master, and load the dashboard."""
        nodes = self.cluster.nodes.values()
        self.wait_until("all nodes are normal", lambda: common_master(nodes) is not None)
        self.cluster[1].api.send("POST", "/v1/master", body={"to": master}, wait_s=WAIT_S)
        self.wait_until("the master has moved", lambda: common_master(nodes) == master)
        self.browser.get(f"{self.cluster[1].api.url}/")
        self.wait(lambda: self.text("#login") or self.text("#headline"))
        if self.text("#login"):
            self.type(user="eve", password=f"{PASSWORD}\n")
        self.wait_for("#headline", f"node{master} is master", "All 3 members are normal")

    def check_outage(self, fault: Fault, down: tuple[int, int], master: int) -> None:
        self.visit(master)
        survivor = survivor_of(down)
        self.record("#headline")
        recoveries = [fault(self.cluster[node_id]) for node_id in down]
        self.wait_for_outage(survivor, down, "node{} and node{}".format(*down))
        self.assertNotIn("The master is changing. All 3 members are normal.", self.recorded())
        self.check_stays_on(survivor, down)
        self.paste("prefix", "k" * 20_000)
        self.wait_for("#keys", "This prefix is too long: it has 20,000 characters.")
        self.picture(f"{fault.__name__}-{down[0]}-{down[1]}-master-{master}")
        for recover in recoveries:
            recover()
        self.wait_for("#headline", "is master", "All 3 members are normal")

    def check_ended_session(self, fault: Fault, down: tuple[int, int], *shown: str) -> None:
        """Set the password while one node is down. The page can reconnect only once the second one is down too."""
        survivor = survivor_of(down)
        self.visit(survivor)
        recoveries = [fault(self.cluster[down[0]])]
        self.wait_for("#lines", f"node{down[0]} has failed")
        self.browser.execute_cdp_cmd("Network.enable", {})
        self.browser.execute_cdp_cmd("Network.setBlockedURLs", {"urls": ["*/page/*"]})
        self.vbcast(survivor, "user", "password", "eve")
        recoveries.append(fault(self.cluster[down[1]]))
        self.browser.execute_cdp_cmd("Network.setBlockedURLs", {"urls": []})
        self.wait_for(*shown)
        self.picture(f"session-{fault.__name__}-{down[0]}-{down[1]}")
        for recover in recoveries:
            recover()


@extended
class FrozenMajorityTests(OutageCase):
    closed = False

    def test_page_moves_to_the_survivor_names_the_others_and_stays(self) -> None:
        self.make()
        self.begin()
        self.check_outage(freeze, (1, 2), master=3)


@thorough
class EveryPairTests(OutageCase):
    def check_every_pair(self, fault: Fault) -> None:
        self.make()
        self.begin()
        for down in PAIRS:
            self.check_outage(fault, down, master=down[1])
            self.check_outage(fault, down, master=survivor_of(down))
            self.check_ended_session(fault, down, "#login", "Your session has ended.")

    def test_frozen(self) -> None:
        self.check_every_pair(freeze)

    def test_killed(self) -> None:
        self.check_every_pair(kill)


@thorough
class RollingUpgradeTests(OutageCase):
    def test_page_of_an_upgraded_node_among_nodes_of_the_last_release(self) -> None:
        self.make(program=tree_of(LAST_RELEASE))
        self.cluster[1].program = None
        self.begin()
        self.check_outage(freeze, (2, 3), master=1)
        self.survivor_of_the_last_release_shows_no_other_member_as_normal()
        self.check_ended_session(freeze, (1, 2), "#old", "node3 refuses: your session may have ended")

    def survivor_of_the_last_release_shows_no_other_member_as_normal(self) -> None:
        self.visit(3)
        recoveries = [freeze(self.cluster[node_id]) for node_id in (1, 2)]
        self.wait_for("#seen-by", "live from node3")
        self.wait_for("#summary", "No master", "Cannot commit", "node1 ", "node2 ")
        self.check_stays_on(3, (1, 2))
        self.assertEqual(self.text("#members").count("normal"), 1)
        self.picture("last-release")
        for recover in recoveries:
            recover()


@thorough
class PartitionTests(unittest.SynchronousTestCase):
    def test_page_in_a_partition_of_five_nodes(self) -> None:
        if why := machine.lack("namespaces") or machine.lack("packet filter"):
            raise unittest.SkipTest(why)
        directory = Path(self.mktemp()).absolute()
        command = machine.isolated(sys.executable, "-m", "tests.cluster.dashboard_partition", str(directory))
        environment = {**os.environ, "PYTHONPATH": str(ROOT)}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=3 * WAIT_S, check=False)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)
