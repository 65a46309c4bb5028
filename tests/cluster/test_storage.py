"""Disks that stand still or are full, and data directories that vanish, under clusters of real processes."""

from __future__ import annotations

import contextlib
import resource
import shutil

from tests.cluster.load import COMMITTED, Submission, put
from tests.cluster.running import ClusterCase
from tests.cluster.stalled_disk import standing_disk
from tests.tiers import extended
from txvbcast.cli.local_cluster import LocalNode


@extended
class StorageTests(ClusterCase):
    """What operators see, and what clients notice."""

    def announced_ms(self, node_id: int) -> int:
        """For how long the others take a node for absent because of its storage; 0 if one of them does not."""
        found = []
        for node in (node for k, node in self.cluster.nodes.items() if k != node_id):
            members = {each["node_id"]: each for each in (node.status() or {"members": ()})["members"]}
            member = members.get(node_id, {"kind": None})
            found.append(member["expected_ms"] if member["kind"] == "storage" else 0)
        return min(found)

    def check_stands(self, nodes: int) -> None:
        """The disk of the master stands still: another becomes master, and clients of the others wait only for that."""
        cluster = self.start(nodes)
        with self.load(2) as load:
            load.wait_committed(20)
            with standing_disk(cluster[1]):
                self.wait_until("node 1 is inactive for its storage", lambda: self.announced_ms(1) > 0)
                load.wait_committed(20)
                self.wait_until("another node is master", lambda: self.cluster[2].status()["master"] not in (None, 1))
                first_ms = self.announced_ms(1)
                self.wait_until("that takes longer than was announced", lambda: self.announced_ms(1) > first_ms)
            self.wait_home()
            load.wait_committed(20)
        self.assertEqual(load.failed(), [])
        self.assertIn("stands still: a write has taken longer", cluster[1].log.read_text())

    def test_master_stands(self) -> None:
        """Of three."""
        self.check_stands(3)

    def test_master_of_two_stands(self) -> None:
        """Nothing can be committed without its disk before it has left."""
        self.check_stands(2)

    def test_follower_stands(self) -> None:
        """Who waits for every member's disk waits for that one no longer than until it is absent."""
        cluster = self.start()
        with standing_disk(cluster[3]):
            asked = put(1)
            asked = Submission(asked.request_id, 1, "kv", asked.payload, "3pc")
            self.assertEqual(self.submit(asked).kind, COMMITTED)
            self.assertEqual(cluster[3].status()["state"], "inactive")
        self.wait_home()

    def ends(self, node_id: int, *words: str) -> None:
        """Wait until a node has ended by itself, with status 1 and a line that says these words."""
        node = self.cluster[node_id]
        process = node.process
        assert process is not None
        self.assertEqual(process.wait(30), 1)
        node.process = None
        (line,) = [line for line in node.log.read_text().splitlines() if "#critical" in line]
        for word in (str(node.data_dir), *words):
            self.assertIn(word, line)
        node.log.write_text("")  # what was critical here was meant to be

    def test_directory_deleted(self) -> None:
        """The node notices though it writes nothing, and comes back with an empty one."""
        cluster = self.start()
        shutil.rmtree(cluster[3].data_dir)
        self.ends(3, "was deleted or moved while the node was running", "start the node")
        self.restart(3)
        self.wait_home()

    def test_directory_replaced(self) -> None:
        """Somebody puts a copy in its place; with the right one the node is as it was."""
        cluster = self.start()
        right, data_dir = cluster[3].data_dir.with_name("right"), cluster[3].data_dir
        copy = shutil.copytree(data_dir, data_dir.with_name("copy"))
        disk_id = cluster[3].status()["disk_id"]
        data_dir.rename(right)
        copy.rename(data_dir)
        self.ends(3, "while the node was running", "put the whole data directory back")
        shutil.rmtree(data_dir)
        right.rename(data_dir)
        self.restart(3)
        self.wait_home()
        self.assertEqual(cluster[3].status()["disk_id"], disk_id)

    def test_all_full(self) -> None:
        """No disk takes more: nodes end and say so until there is no quorum; with room again all is as it was."""
        cluster = self.start()
        with self.load(1, 2, 3) as load:
            load.wait_committed(50)
            for node in cluster.nodes.values():
                used = (path.stat().st_blocks * 512 for path in node.data_dir.rglob("*"))  # segments are sparse
                self.give_room(node, max(used))
            running = {node_id: node.process for node_id, node in cluster.nodes.items()}
            cluster.wait("two have ended", lambda: sum(each.poll() is None for each in running.values()) < 2)
        left = [node_id for node_id, process in running.items() if process.poll() is None]
        for node_id in left:  # it has had nothing to write since, or is about to end, too
            with contextlib.suppress(RuntimeError, ProcessLookupError):
                self.give_room(cluster[node_id], resource.RLIM_INFINITY)
        for node_id in sorted(running.keys() - set(left)) + left:
            if node_id in left:
                cluster.wait("it goes on or ends", lambda: running[left[0]].poll() is not None or self._is_home(1))
            if running[node_id].poll() is not None:
                self.ends(node_id, "look after that disk", "start again")
                self.restart(node_id)
        self.wait_home()

    def give_room(self, node: LocalNode, size_bytes: int) -> None:
        """Let no file that a node writes become larger."""
        resource.prlimit(node.pid, resource.RLIMIT_FSIZE, (size_bytes, resource.RLIM_INFINITY))
