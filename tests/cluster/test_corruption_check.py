"""Corruption checks with real processes. No snapshot is taken, so only the check can find the difference."""

import json

from click.testing import CliRunner, Result

from tests.cluster.running import load_on
from tests.cluster.test_backups import BackupsCase
from tests.tiers import extended, thorough
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.cli.main import root
from txvbcast.config import STATE_BYTES
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode


@extended
class CorruptionCheckTests(BackupsCase):
    def started(self, nodes: int, defective: int, interval: str = "off") -> LocalCluster:
        """Start a cluster in which one node stores a wrong value for the key ``bad``."""
        cluster = self.cluster(nodes, STATE_BYTES)
        cluster[defective].words += ("bad",)
        for node in cluster.nodes.values():
            node.config.write_text(f"{node.config.read_text()}\ncorruption_check_interval: {interval}\n")
        cluster.start()
        cluster.wait_settled()
        return cluster

    def command(self, node: LocalNode, *words: str) -> Result:
        return CliRunner().invoke(root, ["--node", node.api.url, *words], standalone_mode=False)

    def assert_quarantined(self, node: LocalNode) -> None:
        self.assertEqual(node.process.wait(60), 1)
        node.start()
        self.assertEqual(node.process.wait(60), 1)
        self.assertIn("is quarantined", node.log.read_text())

    @thorough
    def test_outvoted_master_answers_the_command_and_stops(self) -> None:
        cluster = self.started(3, defective=1)
        with load_on(cluster, cluster.nodes.values()) as load:
            load.wait_committed(100)
            healthy = self.command(cluster[2], "check-corruption", "--json")
        self.assertEqual((healthy.return_value, json.loads(healthy.stdout)["result"]), (ExitCode.DONE, "ok"))
        cluster[1].api.send("PUT", "/v1/kv/bad", body=b"right")
        found = self.command(cluster[1], "check-corruption")
        self.assertEqual(found.return_value, ExitCode.REFUSED, found.output)
        self.assertRegex(found.stdout, "node 1 +[0-9]+  differs from the majority")
        self.assert_quarantined(cluster[1])
        cluster.wait("another node is master", lambda: cluster[2].status()["master"] in (2, 3))
        self.assertEqual(self.command(cluster[2], "check-corruption").return_value, ExitCode.UNKNOWN)

    def test_periodic_check_stops_an_outvoted_follower(self) -> None:
        cluster = self.started(3, defective=3, interval="500ms")
        cluster[1].api.send("PUT", "/v1/kv/bad", body=b"right")
        self.assert_quarantined(cluster[3])

    def test_two_nodes_continue_and_report_the_difference(self) -> None:
        cluster = self.started(2, defective=2, interval="500ms")
        cluster[1].api.send("PUT", "/v1/kv/bad", body=b"right")
        for node in cluster.nodes.values():
            cluster.wait("the difference is logged", lambda node=node: "there is no majority" in node.log.read_text())
            self.assertIn("there is no majority", self.command(node, "status").stdout)
            self.assertRegex(self.command(node, "doctor").stdout, "problem  data: .* there is no majority")
            self.assertIn("txvbcast_corruption_detected 1.0", node.api.get("/metrics").content.decode())
            node.api.send("PUT", "/v1/kv/more", body=b"1")
