"""Disks that are wiped, set back, copied and moved, under clusters of real processes."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from tests.cluster.load import UNREACHABLE, put
from tests.cluster.running import ClusterCase
from tests.tiers import extended
from txvbcast.cli.exit_codes import CommandError
from txvbcast.cli.http_client import Api
from txvbcast.cli.init_files import CERTS
from txvbcast.cli.local_cluster import TIMEOUT_S, LocalNode
from txvbcast.config import Address
from txvbcast.config.file import load

NEW = "another disk"
COPY = "a disk that is a copy or was set back"


def overwrite(source: Path, target: Path) -> None:
    """Give the files in ``target`` the contents of those in ``source``; each stays the file that it is."""
    for path in filter(Path.is_file, target.rglob("*")):
        path.write_bytes(b"")
    shutil.copytree(source, target, dirs_exist_ok=True)


def clone_of(node: LocalNode, directory: Path, host: str) -> LocalNode:
    """A node in ``directory`` that has what a snapshot of the running ``node`` has, and listens at ``host``."""
    listen = load(node.config).listen
    text = node.config.read_text()
    assert listen.etcd is not None
    for own in (listen.peer, listen.client, listen.http, listen.etcd):
        there = Address(host, own.port)
        text = text.replace(json.dumps(str(own)), json.dumps(str(there)), 1)  # the list of members comes later
    data_dir, config = directory / node.data_dir.name, directory / node.config.name
    node.freeze()
    shutil.copytree(node.data_dir, data_dir)
    node.thaw()
    config.write_text(text)
    (directory / CERTS).symlink_to(node.config.with_name(CERTS))
    api = Api(f"https://{Address(host, listen.http.port)}")
    return LocalNode(node.node_id, config, data_dir, directory / node.log.name, api)


class DisksCase(ClusterCase):
    """A cluster whose data directories are tampered with."""

    def wait_whole(self) -> None:
        """Wait until everybody is normal, with its vote."""
        self.wait_home()
        self.wait_until("every node has its vote", self._all_vote)

    def _all_vote(self) -> bool:
        documents = [node.status() for node in self.cluster.nodes.values()]
        return all(
            document is not None and all(member["voter"] for member in document["members"]) for document in documents
        )

    def hindrance(self, node_id: int) -> str:
        """Why there can be no master, as a node says."""
        document = self.cluster[node_id].status()
        return "" if document is None else str(document["quorum"]["hindrance"])

    def check_waiting(self, reasons: Mapping[int, str]) -> None:
        """These nodes say why they wait; nothing at them looks as if they served, and they take no write."""
        for node_id, reason in reasons.items():
            self.wait_until(f"node {node_id} says: {reason}", partial(self._says, node_id, reason))
        for node_id in reasons:
            api = self.cluster[node_id].api
            self.assertRaises(CommandError, api.get, "/readyz")
            command = [sys.executable, "-m", "txvbcast.cli.main", "--node", api.url, "status"]
            shown = subprocess.run(command, capture_output=True, text=True, check=True).stdout
            self.assertIn("NO QUORUM", shown)
            self.assertEqual(self.submit(put(node_id)).kind, "no-quorum")

    def _says(self, node_id: int, reason: str) -> bool:
        return reason in self.hindrance(node_id)

    def check_taken_in(self, node_id: int, what: str) -> None:
        """Every node tells that a member was taken in anew since :meth:`mark_events`, and why."""
        for observer in self.cluster.nodes:
            reasons = [each["reason"] for each in self.events(observer, "node_catching_up")]
            self.assertIn(f"node {node_id} has {what}: it gets what it lacks, then its vote", reasons)


@extended
class Wiped(DisksCase):
    """Data directories that are lost."""

    def test_while_another_is_off(self) -> None:
        """Of three disks one is new and one lacks the last writes: nothing goes on before the third is there."""
        cluster = self.start()
        cluster[3].kill()
        with self.load(1, 2) as load:
            load.wait_committed(100)
        cluster[1].kill()
        cluster[2].kill()
        shutil.rmtree(cluster[2].data_dir)
        self.restart(2)
        self.restart(3)
        why = "node 1 is not there; node 2 has another disk"
        self.check_waiting({2: why, 3: why})
        self.restart(1)
        self.wait_whole()
        self.check_taken_in(2, NEW)

    def test_under_load(self) -> None:
        """A follower and a master come back by themselves, and clients notice no more than a restart."""
        cluster = self.start()
        for node_id in (3, 1):
            with self.load(1, 2, 3) as load:
                load.wait_committed(50)
                cluster[node_id].stop()
                shutil.rmtree(cluster[node_id].data_dir)
                self.restart(node_id)
                running = len(load.submissions)
                self.wait_whole()
                load.wait_committed(50)
            self.assertEqual({each.node_id for each in load.failed()}, {node_id})
            failed_since = {each.kind for each in load.submissions[running:]} - {"committed"}
            self.assertEqual(failed_since, {UNREACHABLE}, "while it starts nobody listens, and then all is well")
            self.check_taken_in(node_id, NEW)

    def test_one_of_two(self) -> None:
        """Nobody knows what the lost disk had promised; when it is found again all goes on."""
        cluster = self.start(2)
        lost = cluster[2].data_dir.with_name("lost")
        with self.load(1, 2) as load:
            load.wait_committed(50)
        cluster[2].stop()
        cluster[2].data_dir.rename(lost)
        self.wait_until("node 1 is no longer master", lambda: self.hindrance(1) != "")
        self.restart(2)
        why = "node 2 has another disk"
        self.check_waiting({1: why, 2: why})
        cluster[2].stop()
        shutil.rmtree(cluster[2].data_dir)
        lost.rename(cluster[2].data_dir)
        self.restart(2)
        self.wait_whole()


@extended
class Copied(DisksCase):
    """Data directories that are there twice, or were."""

    def test_set_back(self) -> None:
        """To an earlier copy: in new files, as the node sees by itself, and in the same ones, as the others tell it."""
        cluster = self.start()
        node, copy = cluster[3], cluster.directory / "copy"
        node.stop()
        shutil.copytree(node.data_dir, copy)
        for is_same_file in (False, True):
            self.restart(3)
            self.wait_whole()
            self.mark_events()
            with self.load(1, 2, 3) as load:
                load.wait_committed(50)
            node.stop()
            if not is_same_file:
                shutil.rmtree(node.data_dir)
                shutil.copytree(copy, node.data_dir)
            overwrite(copy, node.data_dir)
            self.restart(3)
            self.wait_whole()
            self.check_taken_in(3, COPY)
            node.stop()
        self.restart(3)

    def test_beside_its_original(self) -> None:
        """A clone ends by itself and says why, and nobody else has noticed."""
        cluster = self.start()
        with self.load(1, 2, 3) as load:
            load.wait_committed(50)
            clone = clone_of(cluster[3], cluster.directory / "clone", "127.0.0.2")
            clone.start()
            self.addCleanup(clone.stop)
            assert clone.process is not None
            self.assertEqual(clone.process.wait(TIMEOUT_S), 1)
            self.assertIn("node 3 stops: another process is node 3", clone.log.read_text())
            shutil.rmtree(clone.config.parent)
            load.wait_committed(50)
        self.assert_all_committed(load)
        for node_id in cluster.nodes:
            self.assertEqual(self.events(node_id, "node_failed", "node_catching_up", "node_disk", "master_changed"), [])

    def test_in_place_of_its_original(self) -> None:
        """A clone is taken in when its original is off, and the original when the clone is gone."""
        cluster = self.start()
        original = cluster[3]
        clone = clone_of(original, cluster.directory / "clone", "127.0.0.1")
        for node, what in ((clone, COPY), (original, NEW)):
            self.mark_events()
            cluster[3].stop()
            cluster.nodes[3] = node
            self.restart(3)
            self.wait_whole()
            self.check_taken_in(3, what)
            with self.load(1, 2, 3) as load:
                load.wait_committed(50)
            self.assert_all_committed(load)


@extended
class Everybody(DisksCase):
    """All disks at once."""

    def test_first_start(self) -> None:
        """A cluster begins when every member is there, and says whom it waits for."""
        cluster = self.make()
        cluster[1].start()
        cluster[2].start()
        why = "node 3 is not there yet"
        self.check_waiting({1: why, 2: why})
        cluster[3].start()
        self.wait_whole()

    def test_moved(self) -> None:
        """To new disks, while the cluster was off: it goes on by itself once all of them are there."""
        cluster = self.start()
        with self.load(1, 2, 3) as load:
            load.wait_committed(100)
        for node in cluster.nodes.values():
            node.stop()
            moved = cluster.directory / "new disks" / node.data_dir.name
            shutil.copytree(node.data_dir, moved)
            shutil.rmtree(node.data_dir)
            node.data_dir.symlink_to(moved)
        self.restart(1)
        self.restart(2)
        why = f"node 3 is not there; nodes 1, 2 have {COPY}"
        self.check_waiting({1: why, 2: why})
        self.restart(3)
        self.wait_whole()
