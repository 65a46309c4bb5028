"""Clusters whose log is not kept for ever, killed again and again: with real processes and real disks."""

from __future__ import annotations

import shutil
import time
from random import Random

from tests.cluster.load import Load
from tests.cluster.running import ProgramNode, load_on
from tests.cluster.test_backups import BackupsCase
from tests.tiers import extended
from txvbcast.cli.local_cluster import LocalCluster, LocalNode
from txvbcast.store.sqlite import inspect

SEED = 1812
#: A node's own state takes a moment to be sent: kills meet it on its way.
VALUE = bytes(200_000)


class StatesCase(BackupsCase):
    """States are made all the time, and next to nothing is kept for who is away."""

    def started(self) -> LocalCluster:
        """Three nodes at work."""
        cluster = self.cluster(3, state_bytes=60_000)
        for node in cluster.nodes.values():
            node.config.write_text(node.config.read_text() + "\nqueue: {max_bytes: 10KiB}\n")
        cluster.start()
        return cluster

    def begin(self, node: LocalNode) -> int:
        """Up to where it has dropped its log."""
        return int(inspect(node.data_dir)["begin"])

    def wait_dropped(self, cluster: LocalCluster, absent: int) -> None:
        """Wait until the others do not have what a node lacks."""
        last = int(inspect(cluster[absent].data_dir)["last_seq"])
        others = [node for node in cluster.nodes.values() if node.node_id != absent]
        cluster.wait("the others have dropped it", lambda: min(map(self.begin, others)) > last)

    def check(self, cluster: LocalCluster, load: Load) -> None:
        """All nodes have the same keys, and each key that was heard as committed has that version."""
        cluster.wait_settled()
        found = [self.keys(cluster, node_id) for node_id in cluster.nodes]
        self.assertEqual(found[1:], found[:1] * 2)
        heard = {each.request_id: each.place[0] for each in load.committed() if each.place is not None}
        self.assertGreater(len(heard), 100)
        self.assertEqual({key: found[0][key][1] for key in heard}, heard)
        for node in cluster.nodes.values():
            self.assertNotIn("#critical", node.log.read_text(errors="replace"))


@extended
class Killed(StatesCase):
    def test_any_node_at_any_time(self) -> None:
        """Making a state, dropping the log, sending a state, taking it: each can be cut off anywhere."""
        chance = Random(SEED)
        cluster = self.started()
        with load_on(cluster, cluster.nodes.values(), 300.0) as load:
            for _ in range(8):
                node = cluster[chance.randint(1, 3)]
                time.sleep(chance.uniform(0.0, 0.5))  # at any time, not when something is so
                node.kill()
                load.wait_committed(chance.choice([1, 100]))
                node.start()
                cluster.wait("it answers", lambda node=node: node.status() is not None)
        self.check(cluster, load)
        self.assertGreater(min(map(self.begin, cluster.nodes.values())), 10)


class Sent(StatesCase):
    @extended
    def test_cut_off(self) -> None:
        """Who is sent a state has the old one or the new one, whenever it is killed."""
        chance = Random(SEED)
        cluster = self.started()
        for number in range(30):  # each is in the history, too
            cluster[1].api.send("PUT", f"/v1/kv/large{number}", body=VALUE)
        absent = cluster[3]
        absent.kill()
        with load_on(cluster, [cluster[1], cluster[2]]) as load:
            for _ in range(6):
                self.wait_dropped(cluster, 3)
                absent.start()
                time.sleep(chance.uniform(0.3, 1.5))
                absent.kill()
            self.wait_dropped(cluster, 3)
            absent.start()
            cluster.wait("it is normal", lambda: (absent.status() or {}).get("standing") == "normal")
        self.check(cluster, load)
        self.assertIn("it gets the state of the others", absent.log.read_text())

    def test_lost_disk(self) -> None:
        """A node whose disk was lost comes back, though nobody has the beginning of the log."""
        cluster = self.started()
        with load_on(cluster, [cluster[1], cluster[2]]) as load:
            load.wait_committed(200)
            cluster[3].kill()
            shutil.rmtree(cluster[3].data_dir)
            cluster.wait("the others have dropped the beginning", lambda: self.begin(cluster[1]) > 0)
            cluster[3].start()
            cluster.wait("it is normal", lambda: (cluster[3].status() or {}).get("standing") == "normal")
        self.check(cluster, load)


@extended
class Differing(StatesCase):
    def test_defective_node(self) -> None:
        """A node that has made something else of the log than the others stops, and does not start again with that."""
        cluster = self.cluster(3, state_bytes=60_000)
        defective = cluster[3]
        self.assertIsInstance(defective, ProgramNode)
        right, defective.words = defective.words, (*defective.words, "spoilt")
        cluster.start()
        cluster.wait_settled()
        for number in range(60):
            cluster[1].api.send("PUT", f"/v1/kv/{number}", body=b"right")
        self.assertIsNotNone(defective.status())
        cluster[1].api.send("PUT", "/v1/kv/spoilt", body=b"right")
        for number in range(60):
            cluster[1].api.send("PUT", f"/v1/kv/{number}", body=b"right")
        self.assertEqual(self.end(defective), 1)
        self.assertIn("is not that of the others", defective.log.read_text())
        defective.words = right
        defective.start()
        self.assertEqual(self.end(defective), 1)
        self.assertIn("must not be used any more", defective.log.read_text())

        shutil.rmtree(defective.data_dir)
        defective.start()
        cluster.wait_settled()
        self.assertEqual(self.keys(cluster, 3), self.keys(cluster, 1))

    def end(self, node: LocalNode) -> int:
        """Wait until a node ends by itself; its status."""
        process = node.process
        assert process is not None
        return process.wait(60)
