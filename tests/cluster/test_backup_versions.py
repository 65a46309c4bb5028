"""Backups across versions: from nodes of earlier versions, from upgraded clusters, and read by earlier versions."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from twisted.internet.threads import deferToThread

from tests.cluster import frequent_snapshots_node
from tests.cluster.embedded import stop
from tests.cluster.running import ProgramNode, tolerate_stalls
from tests.cluster.test_backups import BackupsCase
from tests.cluster.test_round_trip import RoundTripCase
from tests.patience import WAIT_S
from tests.released.trees import WITH_MEMBERS, unpack_earlier
from tests.tiers import extended, thorough
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalCluster, LocalNode
from txvbcast.store.verify import verify
from txvbcast.wire.messages import LEVEL

#: The last commit with feature level 7.  Its nodes do not check backups against a quorum.
LEVEL_7 = "af7ca40"
#: The last commit with feature level 10.
LEVEL_10 = "c62ac7f"
#: The last commit with feature level 11.
LEVEL_11 = "fa85c8e"
#: The last release with feature level 12.
LEVEL_12 = "0e9a45a"
#: The last release with feature level 13.
LEVEL_13 = "7ed7ac2"
#: The last release with feature level 14.
LEVEL_14 = "b08e205a"
#: The last release with feature level 15.
LEVEL_15 = "15053c41"


def run_earlier(code: Path, *words: object) -> subprocess.CompletedProcess[str]:
    """Run the ``vbcast`` command of the version in the directory ``code``."""
    command = (sys.executable, "-m", "txvbcast.cli.main", *map(str, words))
    environment = {**os.environ, "PYTHONPATH": str(code)}
    return subprocess.run(
        command, cwd=code, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )


@extended
class ReleasedCommandTests(RoundTripCase):
    """The released commands take and verify complete backups of this version, but cannot restore them."""

    timeout = 600  # each release runs four commands

    async def check(self, with_snapshot: bool) -> None:
        nodes = await self.run_workload(2, with_snapshot)
        for commit in (LEVEL_7, LEVEL_10, LEVEL_11, LEVEL_12, LEVEL_13, LEVEL_14, LEVEL_15):
            code, backup, new = (self.folder / f"{name}-{commit}" for name in ("code", "backup", "new"))
            unpack_earlier(code, commit)
            for words in (("backup", backup), ("verify", backup), ("init", new, "--nodes", 1, "--insecure")):
                result = await deferToThread(run_earlier, code, "--node", nodes[1].address, *words)
                self.assertEqual(result.returncode, 0, (commit, result.stderr))
            result = await deferToThread(run_earlier, code, "restore", backup, new)
            self.assertEqual((result.returncode, list(new.rglob("log.sqlite"))), (1, []))
            self.assertIn("OverflowError" if commit in (LEVEL_7, LEVEL_10) else "use a newer release", result.stderr)
            paths = self.configure(commit, 2)
            await self.vbcast("restore", backup, paths[0].parent)
            (restored,) = await self.start(paths[0])
            self.assertEqual((self.data_of(restored), self.history_of(restored)), (self.data, self.history))
            await stop([restored])

    @thorough
    async def test_backup_without_a_snapshot(self) -> None:
        await self.check(with_snapshot=False)

    async def test_backup_with_a_snapshot(self) -> None:
        await self.check(with_snapshot=True)


@extended
class EarlierVersionTests(BackupsCase):
    def setUp(self) -> None:
        self.code = Path(self.mktemp()).absolute()
        self.backup = Path(self.mktemp()).absolute()

    def earlier_cluster(self, size: int) -> LocalCluster:
        """Configure a cluster that runs the version in ``self.code``."""
        cluster = LocalCluster(Path(self.mktemp()).absolute(), size, program=self.code)
        self.addCleanup(cluster.stop)
        tolerate_stalls(cluster)
        return cluster

    def upgrade(self, cluster: LocalCluster) -> None:
        """Restart a cluster of one node with this version, and wait for the feature level to rise."""
        cluster.stop_nodes()
        node = cluster[1]
        cluster.nodes[1] = LocalNode(node.node_id, node.config, node.data_dir, node.log, node.api)
        cluster.start()
        cluster.wait("the feature level has risen", lambda: (cluster[1].status() or {}).get("level") == LEVEL)

    @thorough
    def test_quorum_is_checked_for_level_7_nodes(self) -> None:
        unpack_earlier(self.code, LEVEL_7)
        cut_off, healthy = self.earlier_cluster(2), self.earlier_cluster(1)
        for cluster in (cut_off, healthy):
            cluster.start()
        cut_off[2].kill()
        made = self.vbcast("--node", f"{cut_off[1].api.url},{healthy[1].api.url}", "backup", self.backup)
        self.assertEqual(made["cluster_id"], verify(healthy[1].data_dir).cluster_id)
        self.assertNotIn("without_quorum", made)
        self.assertIs(self.vbcast("--node", cut_off[1].api.url, "backup", self.backup)["without_quorum"], True)
        self.assertIs(self.vbcast("verify", self.backup)["without_quorum"], True)
        self.assertEqual(run_earlier(self.code, "verify", self.backup).returncode, 0)

    def test_level_7_version_backs_up_an_upgraded_cluster(self) -> None:
        unpack_earlier(self.code, LEVEL_7)
        cluster = self.earlier_cluster(1)
        cluster.start()
        self.upgrade(cluster)
        result = run_earlier(self.code, "--node", cluster[1].api.url, "backup", self.backup)
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertEqual(self.vbcast("verify", self.backup)["cluster_id"], verify(cluster[1].data_dir).cluster_id)

    @thorough
    def test_users_added_after_a_level_4_snapshot_are_restored(self) -> None:
        unpack_earlier(self.code, WITH_MEMBERS)
        old = self.earlier_cluster(1)
        facts = {name: getattr(old[1], name) for name in ("node_id", "config", "data_dir", "log", "api")}
        words = (frequent_snapshots_node.__file__, old[1].config.name, "200000")
        old.nodes[1] = ProgramNode(**facts, words=words, code=self.code)
        old.start()
        old[1].api.send("PUT", "/v1/kv/large", body=b"x" * 210_000)
        old.wait("there is a snapshot", lambda: (old[1].status() or {})["state_on_disk"]["seq"] > 0)
        snapshot = (old[1].status() or {})["state_on_disk"]["seq"]
        self.upgrade(old)
        user = {"name": "eve", "roles": ["read"], "password": "a password"}
        old[1].api.send("POST", "/v1/users", body=user, wait_s=WAIT_S)  # hashing a password is slow
        old[1].api.send("POST", "/v1/tokens", body={"user": "eve"})
        self.vbcast("--node", old[1].api.url, "backup", self.backup)
        new = self.cluster(1)
        self.vbcast("restore", self.backup, new.directory)
        self.assertEqual(verify(new[1].data_dir).state_seq, snapshot)
        new.start()
        for path, field in (("/v1/users", "users"), ("/v1/kv", "items")):
            self.assertEqual(new[1].api.get(path).to_json()[field], old[1].api.get(path).to_json()[field])
