"""Real clusters whose disks are wiped, rolled back, copied and moved."""

import json
import shutil
import subprocess
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from tests.cluster.forked import ForkedNode
from tests.cluster.load import UNREACHABLE, put
from tests.cluster.running import ClusterCase
from tests.tiers import extended, thorough
from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.admin_client.http_client import Api
from txvbcast.config import Address
from txvbcast.config.file import load
from txvbcast.deploy.init_files import CERTS
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalNode
from txvbcast.store.sqlite import draw_disk_id, inspect

NEW = "a new disk"
COPY = "a copied or rolled-back disk"


def overwrite(source: Path, target: Path) -> None:
    """Copy the files in ``source`` over those in ``target``, keeping the inodes."""
    for path in filter(Path.is_file, target.rglob("*")):
        path.write_bytes(b"")
    shutil.copytree(source, target, dirs_exist_ok=True)


def clone_of(node: LocalNode, directory: Path, host: str) -> LocalNode:
    """Return a clone of the running ``node``, as from a VM snapshot, that lives in ``directory`` and listens at
    ``host``.
    """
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
    return ForkedNode(node.node_id, config, data_dir, directory / node.log.name, api)


class DisksCase(ClusterCase):
    """Base class for tests that tamper with data directories."""

    def wait_all_voters(self) -> None:
        """Wait until every member is normal and a voter."""
        self.wait_home()
        self.wait_until("every node is a voter", self._all_vote)

    def _all_vote(self) -> bool:
        documents = [node.status() for node in self.cluster.nodes.values()]
        return all(
            document is not None and all(member["voter"] for member in document["members"]) for document in documents
        )

    def blocked_reason(self, node_id: int) -> str:
        """Return the reason that a node reports for having no master."""
        document = self.cluster[node_id].status()
        return "" if document is None else str(document["quorum"]["hindrance"])

    def check_waiting(self, reasons: Mapping[int, str]) -> None:
        """Check that these nodes report the given reasons, are not ready, and reject writes."""
        for node_id, reason in reasons.items():
            self.wait_until(f"node {node_id} reports: {reason}", partial(self._reports, node_id, reason))
        for node_id in reasons:
            api = self.cluster[node_id].api
            self.assertRaises(CommandError, api.get, "/readyz")
            command = [sys.executable, "-m", "txvbcast.cli.main", "--node", api.url, "status"]
            output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
            self.assertIn("NO QUORUM", output)
            self.assertEqual(self.submit(put(node_id)).kind, "no-quorum")

    def _reports(self, node_id: int, reason: str) -> bool:
        return reason in self.blocked_reason(node_id)

    def check_readmitted(self, node_id: int, what: str) -> None:
        """Check that every node has reported the member's re-admission, and the reason, since :meth:`mark_events`."""
        for observer in self.cluster.nodes:
            reasons = [each["reason"] for each in self.events(observer, "node_catching_up")]
            self.assertIn(f"node {node_id} has {what}: it will vote once it has caught up", reasons)


@extended
class WipedDiskTests(DisksCase):
    @thorough
    def test_wiped_and_stale_nodes_wait_for_the_up_to_date_node(self) -> None:
        cluster = self.start()
        cluster[3].kill()
        with self.load(1, 2) as load:
            load.wait_committed(100)
        cluster[1].kill()
        cluster[2].kill()
        shutil.rmtree(cluster[2].data_dir)
        self.restart(2)
        self.restart(3)
        why = "node 1 is not connected; node 2 has a new disk"
        self.check_waiting({2: why, 3: why})
        self.restart(1)
        self.wait_all_voters()
        self.check_readmitted(2, NEW)

    def test_wiped_follower_and_master_are_readmitted_under_load(self) -> None:
        cluster = self.start()
        for node_id in (3, 1):
            with self.load(1, 2, 3) as load:
                load.wait_committed(50)
                cluster[node_id].stop()
                shutil.rmtree(cluster[node_id].data_dir)
                self.restart(node_id)
                running = len(load.submissions)
                self.wait_all_voters()
                load.wait_committed(50)
            self.assertEqual({each.node_id for each in load.failed()}, {node_id})
            failed_since = {each.kind for each in load.submissions[running:]} - {"committed"}
            self.assertEqual(failed_since, {UNREACHABLE}, "only connection failures are expected")
            self.check_readmitted(node_id, NEW)

    @thorough
    def test_two_node_cluster_waits_until_the_lost_disk_is_back(self) -> None:
        """The promises on the lost disk are unknown, so a new disk cannot replace it automatically."""
        cluster = self.start(2)
        lost = cluster[2].data_dir.with_name("lost")
        with self.load(1, 2) as load:
            load.wait_committed(50)
        cluster[2].stop()
        cluster[2].data_dir.rename(lost)
        self.wait_until("node 1 is no longer master", lambda: self.blocked_reason(1) != "")
        self.restart(2)
        why = "node 2 has a new disk"
        self.check_waiting({1: why, 2: why})
        cluster[2].stop()
        shutil.rmtree(cluster[2].data_dir)
        lost.rename(cluster[2].data_dir)
        self.restart(2)
        self.wait_all_voters()


@extended
class CopiedDiskTests(DisksCase):
    def test_rolled_back_disk_is_readmitted(self) -> None:
        """The node itself detects a rollback into new files. The other members detect one into the same files."""
        cluster = self.start()
        node, copy = cluster[3], cluster.directory / "copy"
        node.stop()
        shutil.copytree(node.data_dir, copy)
        for is_same_file in (False, True):
            self.restart(3)
            self.wait_all_voters()
            self.mark_events()
            with self.load(1, 2, 3) as load:
                load.wait_committed(50)
            node.stop()
            if not is_same_file:
                shutil.rmtree(node.data_dir)
                shutil.copytree(copy, node.data_dir)
            overwrite(copy, node.data_dir)
            self.restart(3)
            self.wait_all_voters()
            self.check_readmitted(3, COPY)
            node.stop()
        self.restart(3)

    @thorough
    def test_clone_of_a_running_node_exits_without_disturbing_the_cluster(self) -> None:
        cluster = self.start()
        with self.load(1, 2, 3) as load:
            load.wait_committed(50)
            clone = clone_of(cluster[3], cluster.directory / "clone", "127.0.0.2")
            clone.start()
            self.addCleanup(clone.stop)
            assert clone.process is not None
            self.assertEqual(clone.process.wait(TIMEOUT_S), 1)
            self.assertIn("stopping node 3: another process is running as node 3", clone.log.read_text())
            shutil.rmtree(clone.config.parent)
            load.wait_committed(50)
        self.assert_all_committed(load)
        for node_id in cluster.nodes:
            self.assertEqual(self.events(node_id, "node_failed", "node_catching_up", "node_disk", "master_changed"), [])

    def check_exits(self, node: LocalNode, reason: str) -> None:
        """Start a node, and check that it exits for ``reason``."""
        node.log.write_text("")
        node.start()
        assert node.process is not None
        self.assertEqual(node.process.wait(TIMEOUT_S), 1)
        self.assertIn(reason, node.log.read_text())
        node.stop()

    def test_rejected_clone_stays_out_until_new_disk_but_a_rejected_original_returns(self) -> None:
        cluster = self.start()
        original = cluster[3]
        clone = clone_of(original, cluster.directory / "clone", "127.0.0.2")
        self.addCleanup(clone.stop)
        self.check_exits(clone, "another process is running as node 3")
        self.wait_until("node 1 lists the clone", lambda: bool((cluster[1].status() or {}).get("duplicates")))
        original.stop()
        self.check_exits(clone, "is a copy that was rejected as a duplicate")
        draw_disk_id(clone.data_dir)
        clone.log.write_text("")
        clone.start()
        self.wait_until("the clone is re-admitted", lambda: not inspect(clone.data_dir)["was"])
        self.check_exits(original, "another process is running as node 3")
        clone.stop()
        original.log.write_text("")
        self.restart(3)
        self.wait_all_voters()

    @thorough
    def test_clone_and_original_are_each_readmitted_while_the_other_is_off(self) -> None:
        cluster = self.start()
        original = cluster[3]
        clone = clone_of(original, cluster.directory / "clone", "127.0.0.1")
        for node, what in ((clone, COPY), (original, NEW)):
            self.mark_events()
            cluster[3].stop()
            cluster.nodes[3] = node
            self.restart(3)
            self.wait_all_voters()
            self.check_readmitted(3, what)
            with self.load(1, 2, 3) as load:
                load.wait_committed(50)
            self.assert_all_committed(load)


@thorough
class ReplacedMachineTests(DisksCase):
    def check_old_machine_waits(self, node_id: int) -> None:
        """Replace a member's machine, and start the old one while the new one is down in an announced absence."""
        cluster = self.start()
        old, observer = cluster[node_id], cluster[2]
        peer = load(old.config).listen.peer
        new, moved = clone_of(old, cluster.directory / "new", peer.host), str(Address("127.0.0.2", peer.port))
        new.config.write_text(new.config.read_text().replace(json.dumps(str(peer)), json.dumps(moved)))
        old.stop()
        draw_disk_id(new.data_dir)
        cluster.nodes[node_id] = new
        self.restart(node_id)
        self.wait_all_voters()
        body = {"kind": "snapshot", "expected_ms": 600_000, "wait_ms": 20_000}
        self.assertTrue(new.api.send("POST", "/v1/inactive", body=body, wait_s=30.0).to_json()["confirmed"])
        new.kill()
        old.log.write_text("")
        old.start()
        self.addCleanup(old.stop)
        reason = f"node {node_id} was replaced, and its current machine at {moved} has announced an absence"
        self.wait_until("the old machine logs why it waits", lambda: reason in old.log.read_text())
        observer.stop()
        observer.log.write_text("")
        self.restart(2)
        self.wait_until("a restarted peer rejects it too", lambda: reason in observer.log.read_text())
        self.wait_until("that peer has a master", lambda: bool((observer.status() or {}).get("master")))
        self.assertEqual((observer.status() or {})["members"][node_id - 1]["peer"], moved)
        old.stop()
        self.restart(node_id)
        self.wait_all_voters()

    def test_old_machine_of_the_member_that_is_dialled_waits(self) -> None:
        self.check_old_machine_waits(1)

    def test_old_machine_of_the_member_that_dials_waits(self) -> None:
        self.check_old_machine_waits(3)


@extended
class AllDisksTests(DisksCase):
    def test_bootstrap_waits_for_all_members_and_names_the_missing_one(self) -> None:
        cluster = self.make()
        cluster[1].start()
        cluster[2].start()
        why = "node 3 is not connected yet"
        self.check_waiting({1: why, 2: why})
        cluster[3].start()
        self.wait_all_voters()

    @thorough
    def test_cluster_moved_to_new_disks_resumes_once_all_members_are_up(self) -> None:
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
        why = f"node 3 is not connected; nodes 1, 2 have {COPY}"
        self.check_waiting({1: why, 2: why})
        self.restart(3)
        self.wait_all_voters()
