"""Old data that meets newer data in a cluster whose feature level has risen."""

import shutil
from pathlib import Path

from tests.cli.invocation import vbcast
from tests.stored.contents import ACTIONS, NODES
from tests.stored.stored_case import StoredCase, fixture_of
from tests.tiers import extended
from txvbcast.store import database
from txvbcast.store.verify import verify


@extended
class OldSnapshotTests(StoredCase):
    fixture = fixture_of(7)

    def test_run_after_a_snapshot_without_actions_is_restored(self) -> None:
        self.unpack_original()
        for node in self.cluster.nodes.values():  # no further snapshot
            node.config.write_text(node.config.read_text().replace("state_every: 64KiB\n", ACTIONS))
        snapshot_seq = verify(self.cluster[1].data_dir).state_seq
        self.start(*NODES)
        self.wait_risen()
        self.ports.call(1, "/v1/actions/greet/runs", {"id": "new", "args": {"name": "ann"}})
        self.wait("the run is applied", lambda: self.ports.call(1, "/v1/runs/new")["outcome"] == "applied")
        seq, backup = self.ports.call(1, "/v1/runs/new")["seq"], self.cluster.directory / "backup"
        vbcast("--node", self.cluster[1].api.address, "backup", backup)
        self.cluster.stop()

        self.restore(backup.read_bytes())
        self.assertEqual(verify(self.cluster[1].data_dir).state_seq, snapshot_seq)
        self.start(*NODES)
        self.wait_risen()
        self.assert_contents(self.fixture.cluster)
        for node_id in NODES:
            run = self.ports.call(node_id, "/v1/runs/new")
            self.assertEqual((run["seq"], run["state"], run["args"]), (seq, "committed", {"name": "ann"}))


@extended
class OldDirectoryTests(StoredCase):
    """A data directory of level 1, which has no fingerprints, reappears on node 2 after the upgrade."""

    fixture = fixture_of(1)

    def test_no_write_is_lost_if_a_copy_from_before_the_upgrade_is_restored(self) -> None:
        self.upgrade_and_restore_node_2()
        self.assert_nothing_lost()

    def test_no_write_is_lost_if_the_release_has_initialized_a_wiped_disk(self) -> None:
        self.upgrade_and_restore_node_2()
        with database.rewriting(self.cluster[2].data_dir / database.DATABASE_NAME) as connection, connection:
            connection.execute("DELETE FROM log")  # that release does not mark the ID of a new disk
            database.write_meta(connection, {"disk_id": "ab" * 16, "promised_epoch": 0, "log_epoch": 0, "committed": 0})
        self.assert_nothing_lost()

    def upgrade_and_restore_node_2(self) -> None:
        """Commit a write without node 3, kill the other nodes, and give node 2 its old directory."""
        self.unpack_original()
        self.start(*NODES)
        self.wait_risen()
        self.cluster.wait_settled()
        self.cluster[3].stop()
        self.ports.call(1, "/v1/kv/acknowledged", b"value", "PUT")
        for node_id in 1, 2:
            self.cluster[node_id].kill()
        old = Path(self.mktemp()).absolute()
        self.fixture.unpack(old)
        shutil.rmtree(self.cluster[2].data_dir)
        (old / "node2").rename(self.cluster[2].data_dir)

    def assert_nothing_lost(self) -> None:
        """Check that nodes 2 and 3 reject writes until node 1 is back."""

        def is_linked() -> bool:
            status = self.cluster[3].status()
            return status is not None and status["members"][1]["linked"]

        self.start(2, 3)
        self.wait("nodes 2 and 3 are linked", is_linked)
        problem = self.ports.request(3, "/v1/kv/app/rejected?timeout_ms=5000", b"value", "PUT")[1]
        self.assertEqual(problem.get("type"), "urn:txvbcast:error:no-quorum")
        self.start(1)
        self.wait_risen()
        self.assert_contents(self.fixture.cluster)
        for node_id in NODES:
            self.assertEqual(self.ports.call(node_id, "/v1/kv/acknowledged"), b"value")
