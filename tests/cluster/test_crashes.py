"""Real nodes that crash in the middle of a commit, and clusters in which all nodes stop."""

import signal
import time
from concurrent.futures import ThreadPoolExecutor

from tests.cluster.load import COMMITTED, UNKNOWN, Submission, put
from tests.cluster.running import ClusterCase, Place, live_transactions, set_heartbeat
from tests.cluster.stalled_disk import stalled_disk
from tests.tiers import extended, thorough
from txvbcast.config import HEARTBEAT_PRESETS
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode
from txvbcast.store.sqlite import dump, inspect

#: ``twistd`` as its console script starts it.
TWISTD = "from twisted.scripts.twistd import run; run()"


def last_seq(node: LocalNode) -> int:
    """Return the last seq on a node's disk."""
    return int(inspect(node.data_dir)["last_seq"])


@thorough
class UncommittedEntryTests(ClusterCase):
    """The master dies after ORDER and before COMMITTED."""

    def start_idle(self) -> LocalCluster:
        """Start a cluster, and wait until every node has the entry with the master's quota."""
        cluster = self.start()
        self.wait_until("the quota is in the log", lambda: cluster[1].status()["kv_stores"][0]["quota_bytes"])
        self._wait_everywhere()
        return cluster

    def wait_applied(self) -> None:
        """Wait until all nodes have applied the same entries."""
        self.wait_until("every node has applied everything", self.cluster.settled)

    def committed(self, node_id: int) -> int:
        """Return a node's committed seq."""
        return self.cluster[node_id].api.get("/v1/status").field("committed", int)

    def kill_master(self, submission: Submission, before: int) -> None:
        """Kill node 1 once ``submission`` is in its log, while the committed seq is still ``before``."""
        master = self.cluster[1]
        self.wait_until("the master has ordered it", lambda: self.position_on_disk(submission) is not None)
        self.assertEqual(self.committed(1), before)
        master.kill()
        place = self.position_on_disk(submission)
        assert place is not None
        self.assertGreater(place[0], before)

    def position_on_disk(self, submission: Submission) -> Place | None:
        """Return the position of a transaction in node 1's log, or None."""
        for logged in live_transactions(list(dump(self.cluster[1].data_dir))):
            if logged.request_id == submission.request_id:
                return logged.place
        return None

    def outcomes(self, submission: Submission) -> list[Place | None]:
        """Restart node 1, and return the log position that each node reports for a transaction."""
        self.restart(1)
        self.wait_home()
        self.wait_applied()
        return [self.outcome(node_id, submission.request_id) for node_id in self.cluster.nodes]

    def test_entry_that_reached_a_follower_is_committed_by_the_next_master(self) -> None:
        cluster = self.start_idle()
        before = self.committed(1)
        submission = put(2)
        with ThreadPoolExecutor(1) as pool:
            cluster[3].freeze()
            with stalled_disk(cluster[2]):
                client = pool.submit(self.submit, submission)
                self.kill_master(submission, before)
                self.assertEqual(last_seq(cluster[2]), before)
            cluster[3].thaw()
            self.assertEqual(client.result().kind, COMMITTED, str(submission))
        self.assertEqual(self.outcomes(submission), [submission.place] * 3)
        again = self.submit(Submission(submission.request_id, 3, "kv", submission.payload, "broadcast"))
        self.assertEqual((again.kind, again.place), (COMMITTED, submission.place))

    def test_entry_that_only_the_master_had_is_lost_and_can_be_retried(self) -> None:
        cluster = self.start_idle()
        before = self.committed(1)
        submission = put(1)
        with ThreadPoolExecutor(1) as pool:
            cluster[2].kill()  # a frozen node would later read the entry from its socket
            cluster[3].kill()
            client = pool.submit(self.submit, submission)
            self.kill_master(submission, before)
            self.assertEqual(client.result().kind, UNKNOWN, str(submission))
        self.restart(2)
        self.restart(3)
        self.wait_until("another node is master", lambda: (cluster[2].status() or {}).get("master") in (2, 3))
        self.assertEqual(self.outcomes(submission), [None] * 3)
        again = self.submit(Submission(submission.request_id, 2, "kv", submission.payload, "broadcast"))
        self.assertEqual(again.kind, COMMITTED, str(again))
        self.wait_applied()
        self.assertEqual([self.outcome(node_id, again.request_id) for node_id in cluster.nodes], [again.place] * 3)


@extended
class ConnectProbeTests(ClusterCase):
    """The master is killed, and its machine refuses connections."""

    def test_commits_resume_before_the_heartbeat_timeout(self) -> None:
        heartbeat = HEARTBEAT_PRESETS["wan"]  # longer than a busy machine takes for all of this
        cluster = self.make()
        set_heartbeat((node.config for node in cluster.nodes.values()), "preset: wan")
        self.run_cluster()
        killed_s = time.monotonic()
        cluster[1].kill()
        # The last heartbeat arrived up to one interval earlier, or up to two on a busy machine.
        earliest_timeout_s = killed_s + heartbeat.timeout_s - 2 * heartbeat.interval_s
        for node_id in (2, 3):
            submission = self.submit(put(node_id))
            self.assertEqual(submission.kind, COMMITTED, str(submission))
            self.assertLess(submission.answered_s, earliest_timeout_s, str(submission))
        self.restart(1)
        self.wait_home()


@extended
class WholeClusterTests(ClusterCase):
    @thorough
    def test_committed_writes_survive_killing_all_nodes_twice(self) -> None:
        cluster = self.start()
        for _ in range(2):
            with self.load(1, 2, 3) as load:
                load.wait_committed(200)
                for node in cluster.nodes.values():
                    node.signal(signal.SIGKILL)
                for node in cluster.nodes.values():
                    node.reap()
                self.wait_until("a transaction has failed", lambda load=load: bool(load.failed()))
            self.assertGreaterEqual(len(load.committed()), 200)
            self.assertGreater(len(load.failed()), 0)
            self.run_cluster()
        with self.load(1, 2, 3) as load:
            load.wait_committed(100)
        self.assert_all_committed(load)

    def test_master_hands_over_on_sigterm_and_data_survives_a_full_restart(self) -> None:
        self.make(folder="a cluster")
        self.run_with(lambda node: ("-c", TWISTD, "-n", "vbcast", "--config", node.config.name))
        self.run_cluster()
        cluster = self.cluster
        with self.load(2, 3) as load:
            load.wait_committed(100)
            self.shut_down(1)
            load.wait_committed(100)
        self.assert_all_committed(load)
        successor = self.events(2, "master_changed")[0]["master"]  # on a busy machine, node 3 may be the healthier one
        self.assertIn(f"giving up mastership: handing over to node {successor}: stopping", cluster[1].log.read_text())
        for node_id in (2, 3):
            changes = self.events(node_id, "master_changed", "node_failed", "quorum_lost")
            self.assertEqual((changes[0]["kind"], changes[0]["master"]), ("master_changed", successor))
            later = [event["kind"] for event in changes[1:] if (successor, event.get("master")) != (3, 2)]  # a handback
            self.assertEqual(later, ["node_failed"][: len(later)])
        self.shut_down(2, 3)
        self.run_cluster()
        self.assertEqual(sorted(path.name for path in cluster.directory.glob("twistd*")), [])

    def shut_down(self, *node_ids: int) -> None:
        """Send SIGTERM to these nodes at the same time, and check that they shut down cleanly."""
        processes = [self.cluster[node_id].process for node_id in node_ids]
        for node_id in node_ids:
            self.cluster[node_id].request_stop()
        for node_id, process in zip(node_ids, processes, strict=True):
            self.cluster[node_id].reap()
            assert process is not None
            self.assertEqual(process.returncode, 0)
            self.assertIn(f"node {node_id} has stopped", self.cluster[node_id].log.read_text())
