"""Real clusters whose disks stall or fill up, or whose data directories disappear."""

import contextlib
import resource
import shutil

from tests.cluster.load import COMMITTED, Submission, put
from tests.cluster.running import ClusterCase, set_heartbeat
from tests.cluster.stalled_disk import stalled_disk
from tests.tiers import thorough
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode


@thorough
class StorageTests(ClusterCase):
    def start_impatient(self, nodes: int) -> LocalCluster:
        """Start a cluster whose nodes announce a stalled disk after 3 s, which is three heartbeat timeouts."""
        set_heartbeat((node.config for node in self.make(nodes).nodes.values()), "interval: 50ms, timeout: 1s")
        if nodes == 2:  # by default, a pair waits for a stalled disk
            for node in self.cluster.nodes.values():
                node.config.write_text(node.config.read_text() + "\nquorum: {planned_floor: 1}\n")
        self.run_cluster()
        return self.cluster

    def announced_ms(self, node_id: int) -> int:
        """Return the shortest storage absence that the other nodes show for a node, or 0 if any shows none."""
        found = []
        for node in (node for k, node in self.cluster.nodes.items() if k != node_id):
            members = {each["node_id"]: each for each in (node.status() or {"members": ()})["members"]}
            member = members.get(node_id, {"kind": None})
            found.append(member["expected_ms"] if member["kind"] == "storage" else 0)
        return min(found)

    def check_master_stall(self, nodes: int) -> None:
        """Stall the master's disk, and check that another node takes over and that none of its clients fails."""
        cluster = self.start_impatient(nodes)
        with self.load(2) as load:
            load.wait_committed(20)
            with stalled_disk(cluster[1]):
                self.wait_until("node 1 is inactive for its storage", lambda: self.announced_ms(1) > 0)
                load.wait_committed(20)
                self.wait_until("another node is master", lambda: self.cluster[2].status()["master"] not in (None, 1))
                first_ms = self.announced_ms(1)
                self.wait_until("the absence is extended", lambda: self.announced_ms(1) > first_ms)
            self.wait_home()
            load.wait_committed(20)
        self.assertEqual(load.failed(), [])
        stalled = "has stalled: a write has taken longer"
        self.wait_until("the stall is logged", lambda: stalled in cluster[1].log.read_text())

    def test_master_of_three_hands_over_when_its_disk_stalls(self) -> None:
        self.check_master_stall(3)

    @thorough
    def test_master_of_two_hands_over_when_its_disk_stalls(self) -> None:
        """Until the master is inactive, no entry can be committed without its disk."""
        self.check_master_stall(2)

    def test_3pc_commits_once_a_follower_with_a_stalled_disk_is_inactive(self) -> None:
        cluster = self.start_impatient(3)
        with stalled_disk(cluster[3]):
            submission = put(1)
            submission = Submission(submission.request_id, 1, "kv", submission.payload, "3pc")
            self.assertEqual(self.submit(submission).kind, COMMITTED)
            self.assertEqual(cluster[3].status()["state"], "inactive")
            self.assertEqual(cluster[1].status()["members"][2]["fault"], "disk")
        self.wait_home()

    def assert_exits(self, node_id: int, *words: str) -> None:
        """Check that a node exits with status 1 and logs one critical line that contains ``words``."""
        node = self.cluster[node_id]
        process = node.process
        assert process is not None
        self.assertEqual(process.wait(30), 1)
        node.process = None
        (line,) = [line for line in node.log.read_text().splitlines() if "#critical" in line]
        for word in (str(node.data_dir), *words):
            self.assertIn(word, line)
        node.log.write_text("")  # the final check must not see this expected critical line

    def test_idle_node_exits_when_its_data_directory_is_deleted_and_rejoins_empty(self) -> None:
        cluster = self.start()
        shutil.rmtree(cluster[3].data_dir)
        self.assert_exits(3, "was deleted or moved while the node was running", "start the node")
        self.restart(3)
        self.wait_home()

    @thorough
    def test_node_exits_when_its_data_directory_is_replaced_and_resumes_with_the_original(self) -> None:
        cluster = self.start()
        right, data_dir = cluster[3].data_dir.with_name("right"), cluster[3].data_dir
        copy = shutil.copytree(data_dir, data_dir.with_name("copy"))
        disk_id = cluster[3].status()["disk_id"]
        data_dir.rename(right)
        copy.rename(data_dir)
        self.assert_exits(3, "while the node was running", "restore the whole data directory")
        shutil.rmtree(data_dir)
        right.rename(data_dir)
        self.restart(3)
        self.wait_home()
        self.assertEqual(cluster[3].status()["disk_id"], disk_id)

    def test_nodes_exit_when_no_file_can_grow_and_recover_afterwards(self) -> None:
        cluster = self.start()
        with self.load(1, 2, 3) as load:
            load.wait_committed(50)
            for node in cluster.nodes.values():
                used = (path.stat().st_blocks * 512 for path in node.data_dir.rglob("*"))  # segments are sparse
                self.limit_file_size(node, max(used))
            running = {node_id: node.process for node_id, node in cluster.nodes.items()}
            cluster.wait("two nodes have exited", lambda: sum(each.poll() is None for each in running.values()) < 2)
        left = [node_id for node_id, process in running.items() if process.poll() is None]
        for node_id in left:  # this node has written nothing since, or is about to exit
            with contextlib.suppress(RuntimeError, ProcessLookupError):
                self.limit_file_size(cluster[node_id], resource.RLIM_INFINITY)
        for node_id in sorted(running.keys() - set(left)) + left:
            if node_id in left:
                cluster.wait("it recovers or exits", lambda: running[left[0]].poll() is not None or self._is_home(1))
            if running[node_id].poll() is not None:
                self.assert_exits(node_id, "check that disk", "then restart")
                self.restart(node_id)
        self.wait_home()

    def limit_file_size(self, node: LocalNode, size_bytes: int) -> None:
        """Limit the size of every file that a node writes."""
        resource.prlimit(node.pid, resource.RLIMIT_FSIZE, (size_bytes, resource.RLIM_INFINITY))
