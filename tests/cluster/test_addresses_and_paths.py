"""Clusters with IPv6 addresses, host names, paths with spaces, and automatically chosen ports."""

from pathlib import Path

import attrs

from tests.cluster.running import ClusterCase
from tests.net.samples import no_ipv6
from tests.tiers import extended, thorough
from txvbcast.deploy.local_cluster import LocalCluster


@extended
class AddressTests(ClusterCase):
    def check_rejoin(self, host: str) -> None:
        """Check that a cluster works at ``host``, and that links and datagrams reach a restarted node."""
        cluster = self.start(host=host)
        self.assertIn(host, cluster[1].config.read_text())
        with self.load(1, 2) as load:
            load.wait_committed(50)
            cluster[3].kill()
            self.wait_until("node 3 has failed", lambda: len(self.events(1, "node_failed")) == 1)
            self.restart(3)
            self.wait_home()
            load.wait_committed(50)
        self.assert_all_committed(load)
        for node in cluster.nodes.values():
            # Datagram errors would be logged, and heartbeats travel only as datagrams.
            self.assertNotIn("datagram", node.log.read_text())

    def test_restarted_node_rejoins_over_ipv6(self) -> None:
        self.check_rejoin("::1")

    test_restarted_node_rejoins_over_ipv6.skip = no_ipv6()  # type: ignore[attr-defined]

    def test_restarted_node_rejoins_by_host_name(self) -> None:
        self.check_rejoin("localhost")


@thorough
class PathTests(ClusterCase):
    def test_cluster_runs_and_restarts_with_spaces_in_its_paths(self) -> None:
        cluster = self.make(folder="a cluster")
        for node in cluster.nodes.values():
            moved = node.data_dir.with_name(f"my data {node.node_id}")
            text = node.config.read_text()
            node.config.write_text(text.replace(f"data_dir: {node.data_dir.name}", f"data_dir: {moved.name}"))
            node.data_dir = moved
        self.run_cluster()
        with self.load(1, 2, 3) as load:
            load.wait_committed(50)
        self.assert_all_committed(load)
        for node in cluster.nodes.values():
            node.stop()
        self.run_cluster()


@thorough
class PortAllocationTests(ClusterCase):
    def test_two_clusters_get_different_ports_and_ignore_foreign_nodes(self) -> None:
        cluster = self.make(nodes=1)
        other = LocalCluster(Path(self.mktemp()), nodes=1)
        self.addCleanup(other.stop)
        self.assertNotEqual(other[1].api.url, cluster[1].api.url)
        self.run_cluster()
        self.assertIsNotNone(cluster[1].status())
        self.assertIsNone(attrs.evolve(cluster[1], process=None).status())
