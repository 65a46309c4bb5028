"""Membership changes, witnesses and ``force-quorum``, with real processes and disks."""

import json
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from click.testing import CliRunner
from twisted.trial import unittest

from tests.cli.invocation import vbcast
from tests.cluster import frequent_snapshots_node
from tests.cluster.forked import ForkedCluster, ForkedNode
from tests.cluster.running import WAIT_S, ProgramNode, common_master, load_on, tolerate_stalls, wait_for_lowest_master
from tests.test_tap import TWISTD
from tests.tiers import extended, sensitive, thorough
from txvbcast import __version__
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.cli.hosts.generation import begin_generation
from txvbcast.cli.main import root
from txvbcast.config import Address
from txvbcast.daemon import exit_status
from txvbcast.deploy.init_files import PORTS_PER_NODE, write_cluster
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode
from txvbcast.store.restore import restore
from txvbcast.store.sqlite import inspect

#: Small enough to cause frequent snapshots.
STATE_BYTES = 200_000


class MembersCase(unittest.TestCase):
    """Base class for tests that change a cluster's members."""

    timeout = 240

    def start(self, nodes: int = 3) -> LocalCluster:
        """Start a cluster, and wait until its lowest node is master. The cluster is stopped when the test ends."""
        cluster = ForkedCluster(Path(self.mktemp()).absolute(), nodes, tls=True)
        self.addCleanup(cluster.stop)
        tolerate_stalls(cluster)
        cluster.start()
        wait_for_lowest_master(cluster)
        return cluster

    def vbcast(self, *words: object, code: int = ExitCode.DONE) -> dict[str, Any]:
        """Run a ``vbcast --json`` command, check its exit code, and return its result."""
        result = vbcast("--json", *words, code=code)
        document: dict[str, Any] = json.loads(result.stdout or result.stderr)
        return document

    def base_port(self, cluster: LocalCluster) -> int:
        """Return the base port from which the cluster's ports are numbered."""
        port = urlsplit(min(cluster.nodes.items())[1].api.url).port
        assert port is not None
        return port - 2 - PORTS_PER_NODE * min(cluster.nodes)

    def join(self, cluster: LocalCluster, via: int) -> LocalNode:
        """Add a member in the directory that holds the cluster's CA, and start it."""
        node = self.make_member(cluster, via, cluster.directory)
        node.start()
        return node

    def make_member(self, cluster: LocalCluster, via: int, folder: Path, *options: str) -> LocalNode:
        """Add a member with ``vbcast init --join``, and write its files to ``folder``."""
        address, base = urlsplit(cluster[via].api.url).netloc, self.base_port(cluster)
        (path,) = map(Path, self.vbcast("init", folder, "--join", address, "--base-port", base, *options)["files"])
        node_id = int(path.stem.removeprefix("node"))
        api = cluster.api(Address("127.0.0.1", base + PORTS_PER_NODE * node_id + 2))
        node = ForkedNode(node_id, path, path.with_suffix(""), path.with_suffix(".log"), api)
        cluster.nodes[node_id] = node
        return node

    def remove(self, cluster: LocalCluster, via: int, node_id: int) -> LocalNode:
        """Remove a member, and wait for its process to exit."""
        self.vbcast("--node", urlsplit(cluster[via].api.url).netloc, "members", "remove", node_id)
        removed = cluster.nodes.pop(node_id)
        self.assert_exits(cluster, removed)
        return removed

    def assert_exits(self, cluster: LocalCluster, node: LocalNode) -> None:
        """Check that a removed node exits and logs the reason."""
        assert node.process is not None
        self.addCleanup(node.stop)
        process = node.process
        cluster.wait(f"the process of node {node.node_id} exits", lambda: process.poll() is not None)
        self.assertIn(f"node {node.node_id} was removed from this cluster", node.log.read_text())
        self.assertEqual(process.returncode, exit_status.REMOVED)

    def keys(self, node: LocalNode) -> dict[str, str]:
        """Return a node's keys and values."""
        return {item["key"]: item["value"] for item in node.api.get("/v1/kv").to_json()["items"]}


@extended
class ReplacementTests(MembersCase):
    @thorough
    def test_replacing_every_node_under_load_fails_no_transaction(self) -> None:
        cluster = self.start()
        cluster[1].api.send("PUT", "/v1/kv/first", body=b"1")
        for old in (1, 2, 3):
            staying = [node for node_id, node in cluster.nodes.items() if node_id != old]
            with load_on(cluster, staying, 100.0) as clients:
                clients.wait_committed(20)
                new = self.join(cluster, staying[0].node_id)
                wait_for_lowest_master(cluster)  # a node rejects a removal during the handback
                self.remove(cluster, old if old == 2 else staying[1].node_id, old)
                clients.wait_committed(20)
            self.assertEqual([str(each) for each in clients.failed()], [])
            cluster.wait_settled()
            self.assertEqual(self.keys(new)["first"], "1")
        self.assertEqual(sorted(cluster.nodes), [4, 5, 6])
        self.assertEqual(len({len(self.keys(node)) for node in cluster.nodes.values()}), 1)

    def test_node_removed_while_stopped_exits_after_its_next_start(self) -> None:
        """No peer dials the removed lowest node any more, so it must contact the others itself."""
        cluster = self.start()
        cluster[1].stop()
        removed = cluster.nodes.pop(1)
        cluster.wait("another node is master", lambda: cluster.master() in (2, 3))
        self.vbcast("--node", urlsplit(cluster[3].api.url).netloc, "members", "remove", 1)
        removed.start()
        self.assert_exits(cluster, removed)
        cluster.wait_settled()

    @thorough
    def test_twistd_reports_that_a_removed_node_was_started_again(self) -> None:
        cluster = self.start()
        removed = self.remove(cluster, 2, 1)
        cluster.wait_settled()
        patient = (
            "from txvbcast.net import dialler, self_probe;"
            "dialler.CONNECT_TIMEOUT_S = self_probe.EXCHANGE_TIMEOUT_S = self_probe.REMOVAL_CHECK_S = 30;"
        )
        command = [sys.executable, "-c", patient + TWISTD, "vbcast", "--config", str(removed.config)]
        ended = subprocess.run(command, capture_output=True, text=True, timeout=60)
        self.assertEqual(ended.returncode, 1)
        self.assertIn("node 1 was removed from this cluster", ended.stderr)


@extended
class ShortMemberListTests(MembersCase):
    """Clusters that have grown from one node, so that each file lists only the members up to its own node."""

    def grow(self) -> LocalCluster:
        cluster = self.start(1)
        cluster[1].api.send("PUT", "/v1/kv/first", body=b"1")
        for _ in range(2):
            self.join(cluster, 1)
            cluster.wait_settled()
        return cluster

    def listed(self, node: LocalNode, field: str) -> list[Any]:
        return [member[field] for member in node.api.get("/v1/members").to_json()["members"]]

    def test_cluster_returns_on_new_addresses_and_lists_them_while_members_are_down(self) -> None:
        cluster = self.grow()
        cluster.stop_nodes()
        for node in cluster.nodes.values():
            text = re.sub(r'(?m)^(  (client|http|etcd): ")127.0.0.1', r"\g<1>0.0.0.0", node.config.read_text())
            node.config.write_text(text.replace("127.0.0.1", "127.0.0.2"))
        with cluster[3].config.open("a") as config:
            config.write("advertise: {etcd: nat.example:2379}\n")
        cluster.start()
        cluster.wait_settled()
        ports = [self.base_port(cluster) + PORTS_PER_NODE * k for k in (1, 2, 3)]
        moved = [f"127.0.0.2:{port}" for port in ports]
        cluster.wait("the log has the new addresses", lambda: self.listed(cluster[1], "peer") == moved)
        cluster.wait("all nodes are linked", lambda: common_master(cluster.nodes.values()) is not None)
        cluster.wait_settled()
        self.assertEqual(self.keys(cluster[3])["first"], "1")
        self.assertEqual(self.listed(cluster[2], "version"), [__version__] * 3)
        statuses = [node.api.get("/v1/status").to_json() for node in cluster.nodes.values()]
        self.assertEqual([status["configuration_differs"] for status in statuses], [None] * 3)

        cluster.stop_nodes()
        cluster[1].start()
        cluster.wait("node 1 answers", lambda: cluster[1].status() is not None)
        self.assertEqual(self.listed(cluster[1], "http"), [f"127.0.0.2:{port + 2}" for port in ports])
        self.assertEqual(self.listed(cluster[1], "etcd")[1:], [f"127.0.0.2:{ports[1] + 3}", "nat.example:2379"])

    @thorough
    def test_first_node_rejoins_after_losing_its_disk_although_it_lists_only_itself(self) -> None:
        cluster = self.grow()
        cluster[1].kill()
        shutil.rmtree(cluster[1].data_dir)
        cluster[1].start()
        cluster.wait_settled()
        self.assertEqual(self.keys(cluster[1])["first"], "1")


@thorough
class TlsOnlyJoinTests(MembersCase):
    def test_joining_node_gets_a_certificate_next_to_the_ca_or_is_given_one_later(self) -> None:
        cluster = self.start(1)
        address = urlsplit(cluster[1].api.url).netloc
        refused = CliRunner().invoke(root, ["init", "open", "--join", address, "--insecure"])
        self.assertEqual(refused.exit_code, ExitCode.USAGE)
        self.assertIn("omit --insecure", refused.stderr)
        self.make_member(cluster, 1, cluster.directory).start()
        cluster.wait_settled()

        folder = cluster.directory / "elsewhere"
        node = self.make_member(cluster, 2, folder)
        certs = cluster.directory / "certs"
        self.vbcast("cert", "add-nodes", certs, node.config)
        (folder / "certs").mkdir()
        for name in ("ca.pem", "node3.pem", "node3-key.pem"):
            shutil.copy(certs / name, folder / "certs")
        node.start()
        cluster.wait_settled()
        self.assertEqual({each["security"]["mode"] for each in map(self.status, cluster.nodes.values())}, {"tls"})

    @thorough
    def test_join_waits_for_the_first_master(self) -> None:
        cluster = ForkedCluster(Path(self.mktemp()).absolute(), 2, tls=True)
        self.addCleanup(cluster.stop)
        tolerate_stalls(cluster)
        cluster[1].start()
        cluster.wait("node 1 answers", lambda: cluster[1].status() is not None)
        with ThreadPoolExecutor(1) as pool:
            joining = pool.submit(self.make_member, cluster, 1, cluster.directory)
            cluster[2].start()
            joining.result().start()
        cluster.wait_settled()

    def status(self, node: LocalNode) -> dict[str, Any]:
        return node.api.get("/v1/status").to_json()


@extended
class WitnessTests(MembersCase):
    def snapshot_frequently(self, cluster: LocalCluster) -> None:
        """Make the nodes take frequent snapshots."""
        for k, node in cluster.nodes.items():
            facts = {name: getattr(node, name) for name in ("node_id", "config", "data_dir", "log", "api")}
            words = (frequent_snapshots_node.__file__, node.config.name, str(STATE_BYTES))
            cluster.nodes[k] = ProgramNode(**facts, words=words)

    def test_master_and_witness_commit_when_the_other_member_is_dead(self) -> None:
        cluster = ForkedCluster(Path(self.mktemp()).absolute(), 3, tls=True)
        self.addCleanup(cluster.stop)
        witness = cluster[3].config
        witness.write_text(witness.read_text().replace("#witness: false", "witness: true"))
        tolerate_stalls(cluster)
        cluster.start()
        wait_for_lowest_master(cluster)
        cluster[2].kill()
        cluster[1].api.send("PUT", "/v1/kv/key", body=b"value")
        self.assertEqual(cluster[1].api.get("/v1/kv/key").content, b"value")
        self.assertEqual([cluster[k].status()["witness"] for k in (1, 3)], [False, True])

    @thorough
    @sensitive
    def test_witness_compacts_its_log_and_restores_all_data_as_the_only_survivor(self) -> None:
        cluster = ForkedCluster(Path(self.mktemp()).absolute(), 3, tls=True)
        self.addCleanup(cluster.stop)
        witness = cluster[3].config
        witness.write_text(witness.read_text().replace("#witness: false", "witness: true"))
        self.snapshot_frequently(cluster)
        tolerate_stalls(cluster)
        cluster.start()
        wait_for_lowest_master(cluster)
        cluster[1].api.send("PUT", "/v1/kv/first", body=b"1")
        with load_on(cluster, [cluster[1], cluster[2]], 400.0) as clients:
            cluster.wait("the witness has compacted its log", lambda: self.log_begin(cluster[3]) > 0, WAIT_S)
            cluster[2].kill()
            clients.wait_committed(50)  # by the master and the witness
        cluster[1].api.send("PUT", "/v1/kv/last", body=b"1")
        before = self.keys(cluster[1])
        for node_id in (1, 3):
            cluster[node_id].stop()
        witness.write_text(witness.read_text().replace("witness: true", "witness: false"))
        for node_id in (1, 2):
            cluster[node_id].data_dir.rename(cluster.directory / f"lost{node_id}")
        for node in cluster.nodes.values():
            node.start()
        for node_id in (1, 2):
            cluster.wait("the node is linked", lambda node_id=node_id: self.is_linked(cluster[3], node_id))
            self.vbcast("--node", urlsplit(cluster[3].api.url).netloc, "members", "replace", node_id)
        cluster.wait_settled()
        self.assertEqual([self.keys(node) == before for node in cluster.nodes.values()], [True] * 3)

    def log_begin(self, node: LocalNode) -> int:
        """Return the seq up to which a node has compacted its log."""
        status = node.status()
        return 0 if status is None else int(status["log_begin"])

    def is_linked(self, node: LocalNode, peer: int) -> bool:
        status = node.status()
        return status is not None and any(member["linked"] for member in status["members"] if member["node_id"] == peer)


@extended
class ForceQuorumTests(MembersCase):
    def test_survivor_forms_a_new_cluster_that_nodes_can_join_and_that_records_it(self) -> None:
        cluster = self.start()
        cluster[1].api.send("PUT", "/v1/kv/first", body=b"1")
        cluster.wait_settled()
        survivor = cluster[2]
        refused = self.vbcast("members", "force-quorum", survivor.config, "--yes", code=ExitCode.REFUSED)
        self.assertIn("is in use by process", refused["detail"])
        for node in cluster.nodes.values():
            node.kill()
        before = inspect(survivor.data_dir)
        refused = self.vbcast("members", "force-quorum", survivor.config, code=ExitCode.REFUSED)
        self.assertIn("nothing was changed", refused["detail"])
        self.assertEqual(inspect(survivor.data_dir), before)
        done = self.vbcast("members", "force-quorum", survivor.config, "--yes")
        self.assertNotEqual(done["cluster_id"], before["cluster_id"])
        for node in cluster.nodes.values():
            node.start()
        for node_id in (1, 3):  # these continue as the old cluster
            self.addCleanup(cluster.nodes.pop(node_id).stop)
        cluster.wait_settled()
        self.join(cluster, 2)
        cluster.wait_settled()
        self.assertEqual(self.keys(cluster[4])["first"], "1")
        status = cluster[4].status()
        assert status is not None
        self.assertEqual((status["removed"], len(status["records"])), ([1, 3], 1))
        self.assertIn("with node 2 alone", status["records"][0])


@thorough
class EarlierMembersTests(MembersCase):
    """Nodes 1 to 3 have their disks from before a witness replaced node 3. The witness and node 3 are running."""

    def setUp(self) -> None:
        self.cluster = cluster = self.start()
        self.address, earlier = urlsplit(cluster[1].api.url).netloc, list(cluster.nodes.values())
        cluster[1].api.send("PUT", "/v1/kv/first", body=b"1")
        cluster.wait_settled()
        self.vbcast("--node", self.address, "backup", cluster.directory / "backup")
        for node in earlier:
            node.freeze()
            shutil.copytree(node.data_dir, node.data_dir.with_suffix(".saved"))
            node.thaw()
        cluster.wait_settled()
        self.make_member(cluster, 1, cluster.directory, "--witness").start()
        cluster.wait_settled()
        removed = self.remove(cluster, 1, 3)
        cluster[1].api.send("PUT", "/v1/kv/later", body=b"2")
        cluster.wait_settled()
        for node in earlier:
            node.stop()
            node.data_dir.rename(node.data_dir.with_suffix(".discarded"))
            node.data_dir.with_suffix(".saved").rename(node.data_dir)
        removed.start()
        cluster.wait("the removed node is running", lambda: removed.status() is not None)
        self.second = cluster.nodes.pop(2)

    def start_first(self) -> None:
        """Start node 1, and wait until it has the witness's Hello."""
        node = self.cluster[1]
        node.start()
        self.cluster.wait("the newer log is known", lambda: bool((s := node.status()) and s["quorum"]["newer_log"]))

    def served_keys(self) -> list[str]:
        node = self.cluster[1]
        self.cluster.wait("node 1 has a quorum", lambda: bool((s := node.status()) and s["quorum"]["ok"]))
        return sorted(self.keys(node))

    def test_restored_disks_continue_with_the_log_of_the_witness(self) -> None:
        self.start_first()
        self.cluster.nodes[2] = self.second
        self.second.start()
        self.cluster.wait_settled()
        self.assertEqual(self.served_keys(), ["first", "later"])

    def test_doctor_names_the_missing_member_and_its_disk_can_be_replaced(self) -> None:
        self.start_first()
        findings = self.vbcast("--node", self.address, "doctor")["findings"]
        (finding,) = [each for each in findings if each["about"] == "master"]
        self.assertRegex(finding["detail"], "node 4 has a newer log.*: node 2 is not connected")
        self.vbcast("--node", self.address, "members", "replace", 2)
        self.assertEqual(self.served_keys(), ["first", "later"])

    def test_forced_quorum_and_restored_backup_ignore_the_earlier_generation(self) -> None:
        node = self.cluster[1]
        self.vbcast("members", "force-quorum", node.config, "--yes")
        node.start()
        self.assertEqual(self.served_keys(), ["first"])
        node.stop()
        shutil.rmtree(node.data_dir)
        node.config.write_text(re.sub(r"  - id: [23]\n.*\n.*\n", "", node.config.read_text()))
        restore([(self.cluster.directory / "backup").read_bytes()], begin_generation(node.config))
        node.start()
        self.assertEqual(self.served_keys(), ["first"])


@extended
class WitnessConfigurationTests(unittest.TestCase):
    def test_only_the_last_node_of_a_new_cluster_is_a_witness(self) -> None:
        paths = write_cluster(Path(self.mktemp()), 3, ["127.0.0.1"], 8400, "test", insecure=True, witness=True)
        self.assertEqual(["\n  witness: true" in path.read_text() for path in paths], [False, False, True])
