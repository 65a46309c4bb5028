"""Diverged logs in real clusters: rolled-back disks, a disk that was given up, and a wiped bootstrap member."""

import shutil
import subprocess
import sys

from tests.cluster.load import put
from tests.cluster.test_disks import DisksCase, overwrite
from tests.tiers import extended, thorough
from txvbcast.deploy.local_cluster import TIMEOUT_S
from txvbcast.store.sqlite import dump


class DivergenceCase(DisksCase):
    def vbcast(self, node_id, *words):
        command = [sys.executable, "-m", "txvbcast.cli.main", "--node", self.cluster[node_id].api.url, *words]
        return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S).stdout

    def write(self, node_id, count):
        """Commit some transactions."""
        self.wait_until(f"node {node_id} has a quorum", lambda: self.has_quorum(node_id))
        for _ in range(count):
            self.assertEqual(self.submit(put(node_id)).kind, "committed")

    def has_quorum(self, node_id):
        status = self.cluster[node_id].status()
        return status is not None and status["quorum"]["ok"] and status["standing"] == "normal"

    def assert_stops_for_good(self, node_id, reason):
        """Check that the node stops at its first contact, keeps its log, and does not start again."""
        node = self.cluster[node_id]
        log = list(dump(node.data_dir))
        for expected in (f"stopping node {node_id}: ", "is quarantined: "):
            node.start()
            self.assertEqual(node.process.wait(TIMEOUT_S), 1)
            node.reap()
            self.assertRegex(node.log.read_text(), f"{expected}.*{reason}")
        node.log.rename(node.log.with_suffix(".stopped"))  # the final check allows no error in a node's log
        self.assertEqual(list(dump(node.data_dir))[: len(log)], log)
        self.assertFalse((node.data_dir / "damaged").exists())

    def rejoin_empty(self, node_id):
        shutil.rmtree(self.cluster[node_id].data_dir)
        self.restart(node_id)
        self.wait_all_voters()


@thorough
class RollbackTests(DivergenceCase):
    def test_node_with_the_lost_history_stops_and_the_others_report_it(self):
        cluster = self.start()
        for node in cluster.nodes.values():
            node.stop()
            shutil.copytree(node.data_dir, cluster.directory / f"copy{node.node_id}")
        self.run_cluster()
        self.write(3, 5)
        self.submissions.clear()  # these are about to be lost
        for node in cluster.nodes.values():
            node.kill()
        for node_id in (1, 2):
            overwrite(cluster.directory / f"copy{node_id}", cluster[node_id].data_dir)
            self.restart(node_id)
        self.write(1, 20)
        self.assert_stops_for_good(3, "have diverged")
        (reporter, *_) = (node_id for node_id in (1, 2) if self.events(node_id, "log_diverged"))
        self.assertIn("have diverged", self.vbcast(reporter, "status"))
        self.assertIn("docs/operations/recovery.md", self.vbcast(reporter, "doctor"))
        self.rejoin_empty(3)
        self.wait_until("the report is gone", lambda: not cluster[reporter].status()["diverged"])


@extended
class GivenUpDiskTests(DivergenceCase):
    def test_returning_disk_stops_and_the_revision_has_jumped(self):
        cluster = self.start(2)
        self.write(1, 3)
        cluster[1].kill()
        self.wait_until("node 2 waits for node 1", lambda: self.blocked_reason(2) != "")
        self.vbcast(2, "members", "replace", "1")
        self.write(2, 3)
        token = self.vbcast(2, "kv", "lock", "job", "--", "sh", "-c", "echo $VBCAST_LOCK_TOKEN")
        self.assertTrue(10**9 < int(token) < 10**14, token)
        self.has_other_clients = True
        self.assert_stops_for_good(1, "the disk of node 1 was given up")
        self.rejoin_empty(1)


@extended
class PermitTests(DivergenceCase):
    def test_wiped_node_bootstraps_again_only_with_a_new_permit(self):
        node = self.start(1)[1]
        permit = node.data_dir / "bootstrap-permit"
        self.wait_until("the permit is deleted", lambda: not permit.exists())
        node.stop()
        shutil.rmtree(node.data_dir)
        self.restart(1)
        self.check_waiting({1: "no permit to bootstrap"})
        permit.touch()
        self.write(1, 1)
        self.wait_until("the permit is deleted", lambda: not permit.exists())
