"""Real nodes under load reinstate the master that an operator has chosen."""

from contextlib import contextmanager
from urllib.request import urlopen

import attrs

from tests import ROOT
from tests.cluster.load import put
from tests.cluster.running import ClusterCase, common_master
from tests.patience import WAIT_S
from tests.released.trees import run_vbcast
from tests.tiers import extended
from txvbcast.config.file import load as load_config


class ChosenMasterCase(ClusterCase):
    closed = False

    def run_cluster(self):
        """Start the nodes with a configured delay, so that a busy machine does not postpone a handback."""
        for node in self.cluster.nodes.values():
            with node.config.open("a") as config:
                config.write("master: {handback_delay: 300ms, leave_when_starved: false}\n")
        super().run_cluster()

    def master_command(self, *words):
        """Run ``vbcast master`` against node 2."""
        done = run_vbcast(ROOT, "master", *words, "--node", self.cluster[2].api.url)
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

    def freeze_node_3(self, then_master):
        """Freeze node 3 during an absence, and return the output of ``vbcast master show`` from that time."""
        node = self.cluster[3]
        with self.absence(3, then_master) as change_id:
            node.freeze()
            try:
                shown = self.master_command("show")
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
