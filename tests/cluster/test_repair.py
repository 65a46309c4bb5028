"""Corrupt files on one node of a cluster of real processes, with TLS."""

import os
import shutil
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path
from unittest import mock

from click.testing import CliRunner
from twisted.trial import unittest

from tests import ROOT
from tests.cluster.forked import ForkedCluster
from tests.cluster.running import tolerate_stalls, wait_for_lowest_master
from tests.test_repair import flip_payload, lose_database
from tests.test_tap import TWISTD
from tests.tiers import extended, thorough
from txvbcast.cli.main import root
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalCluster, LocalNode
from txvbcast.store.corrupt_files import list_set_aside
from txvbcast.store.sqlite import inspect
from txvbcast.store.verify import verify

#: A plugin whose resource manager provides no snapshot.
NO_SNAPSHOTS = """
from twisted.plugin import IPlugin
from zope.interface import implementer, provider
from txvbcast.interfaces import IResourceManager, IResourceManagerFactory

@provider(IPlugin, IResourceManagerFactory)
@implementer(IResourceManager)
class Plain:
    name = plugin = "plain"
    applied_seq = 0

    @classmethod
    def make(cls, name, options):
        return cls()

    def snapshot(self, *arguments):
        return b""

    prepare = commit = abort = restore = snapshot
"""


class RepairCase(unittest.TestCase):
    timeout = 240

    def start(self, nodes: int = 3, settings: str = "") -> LocalCluster:
        cluster = self.cluster = ForkedCluster(Path(self.mktemp()).absolute(), nodes, tls=True)
        self.addCleanup(cluster.stop)
        for node in cluster.nodes.values():
            node.config.write_text(f"{node.config.read_text()}\n{settings}\n")
        tolerate_stalls(cluster)
        cluster.start()
        wait_for_lowest_master(cluster)
        return cluster

    def put(self, key: str, value: bytes) -> None:
        self.cluster[1].api.send("PUT", f"/v1/kv/{key}", body=value)

    def assert_same_keys(self, count: int) -> None:
        self.cluster.wait_settled()
        query = {"prefix": "", "consistency": "local"}
        first, *others = (node.api.get("/v1/kv", query).to_json()["items"] for node in self.cluster.nodes.values())
        self.assertEqual(len(first), count)
        self.assertTrue(all(other == first for other in others))

    def vbcast(self, node: LocalNode, *words: str) -> str:
        return " ".join(CliRunner().invoke(root, ["--node", node.api.url, *words]).output.split())


@extended
class DaemonTests(RepairCase):
    def daemon(self, node: LocalNode, **environment: str) -> subprocess.CompletedProcess[str]:
        """Start a node as a daemon, and wait until twistd returns."""
        command = [sys.executable, "-c", TWISTD, "vbcast", "--config", str(node.config)]
        environment = {**os.environ, "PYTHONPATH": str(ROOT), **environment}
        return subprocess.run(command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)

    def stop_daemon(self, node: LocalNode) -> None:
        pid_file = node.config.with_suffix(".pid")
        os.kill(int(pid_file.read_text()), signal.SIGTERM)
        self.cluster.wait("the daemon has exited", lambda: not pid_file.exists())

    def test_daemon_repairs_itself_and_then_reports_ready(self) -> None:
        node = self.start()[2]
        self.put("key", b"value")
        node.kill()
        lose_database(node.data_dir)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            systemd.bind(f"\0txvbcast-repair-{os.getpid()}")
            systemd.settimeout(TIMEOUT_S)
            started = self.daemon(node, NOTIFY_SOCKET=f"@txvbcast-repair-{os.getpid()}")
            self.assertEqual(started.returncode, 0, started.stderr)
            self.addCleanup(self.stop_daemon, node)
            self.assertEqual(systemd.recv(100), b"READY=1")
        (folder,) = list_set_aside(node.data_dir)
        self.assertIn(f"moved the corrupt files to {folder.path}", started.stderr)
        self.cluster.wait("it is normal", lambda: node.api.get("/v1/status").to_json()["state"] == "normal")
        (item,) = node.api.get("/v1/kv", {"consistency": "local"}).to_json()["items"]
        self.assertEqual(item["value"], "value")
        for command in ("status", "doctor"):
            self.assertIn("of corrupt files aside", self.vbcast(node, command))
        self.assertIn(folder.path.name, self.vbcast(node, "--json", "doctor"))

    @thorough
    def test_daemon_without_a_master_exits_with_status_1(self) -> None:
        node = self.start(1)[1]
        node.kill()
        lose_database(node.data_dir)
        started = self.daemon(node)
        self.assertEqual(started.returncode, 1)
        self.assertIn("automatic repair is not possible: no master with a quorum", started.stderr)
        self.assertNotIn("Traceback", started.stderr)
        self.assertEqual((list_set_aside(node.data_dir), node.config.with_suffix(".pid").exists()), ((), False))


@extended
class RunTimeTests(RepairCase):
    def fetch_corrupt_entry(self, settings: str = "") -> LocalCluster:
        """Start a cluster in which a returning member needs an entry that is corrupt on the master's disk."""
        cluster = self.start(5, settings)
        cluster[5].kill()
        for number in range(10):
            self.put(str(number), b"value %d " % number * 1000)
        flip_payload(cluster[1].data_dir, b"value 3 ")
        cluster[5].start()
        return cluster

    def test_master_that_cannot_take_snapshots_repairs_itself_without_exiting(self) -> None:
        plugins = Path(self.mktemp()).absolute()
        (plugins / "twisted/plugins").mkdir(parents=True)
        (plugins / "twisted/plugins/no_snapshots.py").write_text(NO_SNAPSHOTS)
        self.enterContext(mock.patch.dict(os.environ, PYTHONPATH=f"{plugins}:{ROOT}"))
        cluster = self.fetch_corrupt_entry("resource_managers: [{name: kv, plugin: kv}, {name: plain, plugin: plain}]")
        cluster.wait("node 1 has set its files aside", lambda: bool(list_set_aside(cluster[1].data_dir)))
        self.assert_same_keys(10)

    def test_master_that_reads_a_corrupt_entry_replaces_it_without_a_repair(self) -> None:
        cluster = self.fetch_corrupt_entry()
        self.assert_same_keys(10)
        cluster.wait("node 1 has a snapshot", lambda: cluster[1].status()["state_on_disk"]["seq"] > 10)
        self.assertEqual(list_set_aside(cluster[1].data_dir), ())


@extended
class SnapshotTests(RepairCase):
    """Nodes replace a corrupt snapshot, or drop entries that it covers, without a repair."""

    def fill(self, count: int) -> None:
        for number in range(count):
            self.put(str(number), b"value %d " % number * 1000)

    def corrupt_snapshot(self, node: LocalNode) -> str:
        """Overwrite a few bytes of a snapshot file, and return its name."""
        path = node.data_dir / "states" / str(inspect(node.data_dir)["state"]).split()[0]
        with path.open("r+b") as file:
            file.seek(path.stat().st_size // 2)
            file.write(b"corrupt")
        return path.name

    def assert_recovered_in_place(self, node: LocalNode) -> None:
        """Check that the node has reported corruption, and that its next start needs no repair."""
        node.stop()
        self.assertIn("disk_corrupt", node.log.read_text())
        verify(node.data_dir)
        self.assertEqual(list_set_aside(node.data_dir), ())

    def wait_snapshots(self) -> None:
        def are_done() -> bool:
            before = [inspect(node.data_dir) for node in self.cluster.nodes.values()]
            time.sleep(0.5)  # a merge may follow a snapshot
            after = [inspect(node.data_dir) for node in self.cluster.nodes.values()]
            return before == after and all(meta["begin"] for meta in after)

        self.cluster.wait("every node has compacted its log", are_done)

    @thorough
    def test_wiped_node_catches_up_although_the_masters_snapshot_is_corrupt(self) -> None:
        cluster = self.start(3, "snapshot_every: 64KiB")
        self.fill(30)
        self.wait_snapshots()
        cluster[3].kill()
        shutil.rmtree(cluster[3].data_dir)
        corrupt = self.corrupt_snapshot(cluster[1])
        cluster[3].start()
        self.assert_same_keys(30)
        cluster.wait("the snapshot is replaced", lambda: corrupt not in str(inspect(cluster[1].data_dir)["state"]))
        self.assert_recovered_in_place(cluster[1])

    @thorough
    def test_backup_succeeds_after_one_has_found_the_snapshot_corrupt(self) -> None:
        node = self.start(1, "snapshot_every: 64KiB")[1]
        self.fill(30)
        self.wait_snapshots()
        self.corrupt_snapshot(node)
        backup = ["--node", node.api.url, "backup", str(self.cluster.directory / "backup")]
        self.assertNotEqual(CliRunner().invoke(root, backup).exit_code, 0)
        self.cluster.wait("a backup succeeds", lambda: CliRunner().invoke(root, backup).exit_code == 0)
        self.assert_recovered_in_place(node)

    @thorough
    def test_lagging_node_gets_the_snapshot_in_place_of_corrupt_entries(self) -> None:
        cluster = self.start(3, "snapshot_every: 64KiB")
        cluster[3].kill()
        self.fill(30)
        cluster.wait("there is a snapshot", lambda: cluster[1].status()["state_on_disk"]["seq"] > 20)
        flip_payload(cluster[1].data_dir, b"value 3 ")
        cluster[3].start()
        self.assert_same_keys(30)
        self.assert_recovered_in_place(cluster[1])
