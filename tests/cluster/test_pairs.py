"""The manual's procedures on two real nodes without a witness."""

import os
import shutil
import subprocess
import sys

import attrs

from tests import ROOT
from tests.cluster.load import put
from tests.cluster.running import ClusterCase
from tests.patience import WAIT_S
from tests.released.trees import LAST_RELEASE, tree_of
from tests.tiers import extended, thorough
from txvbcast.deploy.local_cluster import LocalNode
from txvbcast.wire.messages import LEVEL

FLOOR = "\nquorum: {planned_floor: 1}\n"
#: A command that used up this wait would exceed its own time limit.
ANNOUNCE = "inactive begin --kind reboot --expect 2m --wait 10m"


class PairCase(ClusterCase):
    closed = False

    def vbcast(self, node_id: int, words: str, code: int = 0) -> str:
        """Run the command of the node's own version against it, and return all output."""
        node = self.cluster[node_id]
        done = subprocess.run(
            [sys.executable, "-m", "txvbcast.cli.main", "--node", node.api.url, *words.split()],
            cwd=node.config.parent,
            env={**os.environ, "PYTHONPATH": str(node.program or ROOT)},
            capture_output=True,
            text=True,
            timeout=WAIT_S,
        )
        self.assertEqual(done.returncode, code, done.stdout + done.stderr)
        return done.stdout + done.stderr

    def set_floor(self, is_set: bool) -> None:
        """Add or remove the floor, node by node."""
        for node_id, node in self.cluster.nodes.items():
            node.config.write_text(node.config.read_text().replace(FLOOR, "") + FLOOR * is_set)
            self.vbcast(node_id, "reload")

    def replace(self, node: LocalNode) -> None:
        """Stop the node that has the same ID, start ``node``, and check that the pair commits again."""
        self.cluster[node.node_id].stop()
        self.cluster.nodes[node.node_id] = node
        self.restart(node.node_id)
        self.wait_home()
        self.assertEqual(self.submit(put(node.node_id)).kind, "committed")

    def voters(self, node_id: int) -> list[int]:
        return self.cluster[node_id].api.get("/v1/status").to_json()["quorum"]["voters"]


@extended
class ProcedureTests(PairCase):
    def test_hook_and_forced_restart_wait_for_no_turn_and_take_no_vote(self) -> None:
        cluster = self.start(2)
        self.assertRegex(self.vbcast(1, ANNOUNCE, code=1), "add a witness.*planned_floor: 1.*--force")
        for node_id in (1, 2):
            self.assertIn("announced, but not confirmed", self.vbcast(node_id, "hook freeze --wait 10m"))
        self.assertEqual((self.submit(put(2)).kind, self.voters(2)), ("committed", [1, 2]))
        for node_id in (1, 2):
            self.vbcast(node_id, "hook thaw")
        self.wait_home()
        self.vbcast(1, f"{ANNOUNCE} --force")
        self.assertEqual(self.voters(2), [1, 2])
        self.replace(cluster[1])

    def test_data_directory_is_emptied_under_a_temporary_floor(self) -> None:
        cluster = self.start(2)
        with self.load(2) as load:
            self.set_floor(True)
            self.vbcast(1, ANNOUNCE)
            cluster[1].stop()
            shutil.rmtree(cluster[1].data_dir)
            load.wait_committed(20)
            self.restart(1)
            self.vbcast(1, "wait --all --timeout 1h")
            self.set_floor(False)
        self.assert_all_committed(load)
        self.assertEqual(self.voters(2), [1, 2])
        self.vbcast(1, ANNOUNCE, code=1)


@extended
class UpgradeTests(PairCase):
    def upgraded(self) -> list[LocalNode]:
        """Start a pair of the last release, and return its nodes as they are after the upgrade."""
        self.make(2, program=tree_of(LAST_RELEASE))
        self.run_cluster()
        return [attrs.evolve(node, program=None) for node in self.cluster.nodes.values()]

    def wait_for_level(self) -> None:
        self.wait_until("the level is current", lambda: (self.cluster[1].status() or {}).get("level") == LEVEL)

    def test_pair_that_sets_the_floor_first_upgrades_without_a_failed_write(self) -> None:
        nodes = self.upgraded()
        with self.load(1, 2) as load:
            self.set_floor(True)
        self.assert_all_committed(load)
        for node in nodes:
            with self.load(3 - node.node_id) as load:
                self.vbcast(node.node_id, ANNOUNCE)
                self.cluster[node.node_id].stop()
                load.wait_committed(20)
                self.replace(node)
                load.wait_committed(20)
            self.assert_all_committed(load)
        self.wait_for_level()

    @thorough
    def test_pair_without_the_floor_upgrades_with_forced_absences(self) -> None:
        for node in self.upgraded():
            with self.load(1, 2) as load:
                load.wait_committed(20)
                self.vbcast(node.node_id, "inactive begin --kind reboot --expect 2m --force")
                self.replace(node)
        self.wait_for_level()
