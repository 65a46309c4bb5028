"""Real nodes under load reinstate the master that an operator has chosen."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import contextmanager
from urllib.request import urlopen

import attrs

from tests import ROOT
from tests.cluster.load import put
from tests.cluster.running import ClusterCase, common_master
from tests.patience import WAIT_S
from tests.released.trees import tree_of
from tests.tiers import extended, thorough
from txvbcast.config.file import load as load_config

#: Version 0.9.0, which is the last that forgets the choice.
WITHOUT_CHOICE = "dad5d24e"


class ChosenMasterCase(ClusterCase):
    closed = False

    def run_cluster(self):
        """Start the nodes with a configured delay, so that a busy machine does not postpone a handback."""
        for node in self.cluster.nodes.values():
            with node.config.open("a") as config:
                config.write("master: {handback_delay: 300ms, leave_when_starved: false}\n")
        super().run_cluster()

    def master_command(self, *words, code=ROOT):
        """Run ``vbcast master`` of the version in ``code`` against node 2."""
        command = (sys.executable, "-m", "txvbcast.cli.main", "master", *words, "--node", self.cluster[2].api.url)
        environment = {**os.environ, "PYTHONPATH": str(code)}
        done = subprocess.run(
            command, cwd=code, env=environment, capture_output=True, text=True, timeout=WAIT_S, check=False
        )
        self.assertEqual(done.returncode, 0, done.stderr)
        return done

    def wait_settled_on(self, node_id):
        """Wait until a node is the master, and has no handback ahead."""

        def is_settled():
            status = self.cluster[node_id].status() or {}
            codes = {each["code"] for each in status.get("master_reasons", ())}
            return codes & {"chosen", "lowest_id"} and common_master(self.cluster.nodes.values()) == node_id

        self.wait_until(f"mastership has settled on node {node_id}", is_settled)

    @contextmanager
    def absence(self, node_id, then_master):
        """Announce an absence, and yield its ID. No request to the other nodes may fail until mastership settles."""
        others = self.cluster.nodes.keys() - {node_id}
        with self.load(*others, make=lambda k: attrs.evolve(put(k), timeout_s=WAIT_S)) as load:
            load.wait_committed(5)
            body = {"kind": "reboot", "wait_ms": round(WAIT_S * 1000)}
            answer = self.cluster[node_id].api.send("POST", "/v1/inactive", body=body, wait_s=WAIT_S)
            self.assertTrue(answer.field("confirmed", bool), answer.to_json())
            yield answer.field("change_id", int)
            self.wait_settled_on(then_master)
            load.wait_committed(5)
        self.assert_all_committed(load)

    def freeze_node_3(self, then_master, code=ROOT):
        """Freeze node 3 during an absence, and return the output of ``vbcast master show`` from that time."""
        node = self.cluster[3]
        with self.absence(3, then_master) as change_id:
            node.freeze()
            try:
                shown = self.master_command("show", code=code)
            finally:
                node.thaw()
            node.api.send("DELETE", f"/v1/inactive/{change_id}", wait_s=WAIT_S)
        self.assertRegex(shown.stdout, r"\Anode [12], epoch \d+\.[12]\n\Z")
        return shown

    def restart_as(self, node, then_master):
        with self.absence(node.node_id, then_master):
            self.cluster[node.node_id].stop()
            self.cluster.nodes[node.node_id] = node
            self.restart(node.node_id)


@extended
class ReinstatementTests(ChosenMasterCase):
    def test_chosen_master_returns_after_a_freeze_and_after_an_announced_restart(self):
        self.start()
        self.master_command("move", "--to", "3")
        self.assertIn("due to return to node 3", self.freeze_node_3(then_master=3).stderr)
        self.restart_as(self.cluster[3], then_master=3)

    def test_move_leader_of_etcd_leaves_no_choice(self):
        address = load_config(self.start()[1].config).listen.etcd
        url = f"http://{address.host}:{address.port}/v3/maintenance/transfer-leadership"
        urlopen(url, b'{"targetID": "3"}', WAIT_S).close()
        self.wait_settled_on(3)
        self.freeze_node_3(then_master=1)


@thorough
class RollingUpgradeTests(ChosenMasterCase):
    def test_mastership_settles_at_each_step_of_an_upgrade_and_a_rollback(self):
        code = tree_of(WITHOUT_CHOICE)
        old = dict(self.make(program=code).nodes)
        new = {node_id: attrs.evolve(node, program=None) for node_id, node in old.items()}
        self.run_cluster()
        self.master_command("move", "--to", "3")
        self.restart_as(new[3], then_master=1)
        self.master_command("move", "--to", "3")
        self.assertNotIn("due to return", self.freeze_node_3(then_master=1).stderr)
        self.restart_as(new[1], then_master=1)
        self.master_command("move", "--to", "3", code=code)
        self.restart_as(new[2], then_master=3)
        self.assertIn("due to return to node 3", self.freeze_node_3(then_master=3, code=code).stderr)
        self.restart_as(old[3], then_master=1)
