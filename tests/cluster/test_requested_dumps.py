"""Backups and new members wait for a new dump, with real processes."""

import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import apsw

from tests.cluster import gated_dumps_node
from tests.cluster.running import ROOT, ProgramNode, tolerate_stalls
from tests.cluster.test_backups import BackupsCase
from tests.released.trees import run_vbcast
from tests.tiers import extended, thorough
from txvbcast.deploy.local_cluster import TIMEOUT_S, LocalCluster

EARLIER_DUMP = "the last snapshot has an earlier dump of resource manager notes"


def query(node, statement):
    with closing(apsw.Connection(str(node.config.with_suffix(".db")))) as connection:
        connection.set_busy_timeout(20_000)
        return [value for (value,) in connection.execute(statement)]


def notes(node):
    return query(node, "SELECT text FROM notes ORDER BY text")


@extended
class RequestedDumpTests(BackupsCase):
    def configure(self, size):
        cluster = LocalCluster(Path(self.mktemp()).absolute(), size)
        self.addCleanup(cluster.stop)
        tolerate_stalls(cluster)
        (cluster.directory / "gate").touch()
        for k, node in cluster.nodes.items():
            details = {name: getattr(node, name) for name in ("node_id", "config", "data_dir", "log", "api")}
            cluster.nodes[k] = ProgramNode(**details, words=(gated_dumps_node.__file__, node.config.name))
            query(node, "CREATE TABLE notes (text TEXT PRIMARY KEY)")
        return cluster

    def start(self, size, has_table=False):
        """Start a cluster whose databases have a row that only a new dump can have."""
        self.old = self.configure(size)
        self.gate = self.old.directory / "gate"
        if has_table:
            (self.old.directory / "table").touch()
        self.old.start()
        self.old.wait("all have dumped", lambda: all(map(self.snapshots, self.old.nodes.values())))
        for node in self.old.nodes.values():
            query(node, "INSERT INTO notes VALUES ('by hand')")

    def snapshots(self, node):
        return (status := node.status()) and status["state_on_disk"]["made"]

    def assert_refused(self, reason):
        path = Path(self.mktemp()).absolute()
        path.write_bytes(b"earlier")
        result = run_vbcast(ROOT, "--node", self.old[1].api.url, "backup", path)
        self.assertEqual((result.returncode, path.read_bytes()), (3, b"earlier"), result.stderr)
        self.assertRegex(result.stderr, f"{reason}.*--force")

    def back_up(self, *options):
        """Run ``vbcast backup``. Return whether its backup has a new dump, and its stderr."""
        path = self.path = Path(self.mktemp()).absolute()
        result = run_vbcast(ROOT, "--node", self.old[1].api.url, "backup", *options, path)
        self.assertEqual(result.returncode, 0, result.stderr)
        return b"by hand" in path.read_bytes(), result.stderr

    def download(self):
        """Return a forced backup that was requested without progress reports."""
        return b"".join(self.old[1].api.chunks("/v1/backup?force=true", TIMEOUT_S))

    def assert_restores(self, size):
        self.old.stop_nodes()
        new = self.configure(size)
        self.vbcast("restore", self.path, new.directory)
        new.start()
        new.wait("the rows are restored", lambda: "by hand" in notes(new[size]))

    def rebuild(self, node):
        node.kill()
        shutil.rmtree(node.data_dir)
        for file in node.config.parent.glob(f"{node.config.stem}.db*"):
            file.unlink()
        query(node, "CREATE TABLE notes (text TEXT PRIMARY KEY)")
        node.start()

    def test_backup_has_a_new_dump_unless_that_fails(self):
        self.start(1)
        self.gate.write_text("fail")
        self.assert_refused(f"{EARLIER_DUMP}.*the gate is closed")
        is_new, stderr = self.back_up("--force")
        self.assertFalse(is_new)
        self.assertRegex(stderr, f"Warning: {EARLIER_DUMP}.*the gate is closed")
        self.gate.write_text("")
        is_new, stderr = self.back_up()
        self.assertEqual((is_new, "Warning" in stderr), (True, False))
        self.assert_restores(2)

    @thorough
    def test_new_disk_waits_and_a_survivor_dumps_without_a_quorum(self):
        self.start(3)
        self.gate.write_text("fail")
        self.rebuild(self.old[3])
        self.old.wait("it says why it waits", lambda: "the gate is closed" in self.old[3].log.read_text())
        for command in ("status", "doctor"):
            self.assertIn("gives no copy", run_vbcast(ROOT, "--node", self.old[3].api.url, command).stdout)
        self.gate.write_text("")
        self.old.wait_settled()
        self.gate.write_text("hang")
        master = self.old[self.old.master()]
        before = master.log.read_text().count("needs a dump")
        self.rebuild(self.old[3])
        self.old.wait("it waits", lambda: master.log.read_text().count("needs a dump") > before)
        master.api.send("POST", "/v1/tx", body={"rm": "notes", "payload": "meanwhile"}, wait_s=20.0)
        self.assertEqual(notes(self.old[3]), [])
        self.gate.write_text("")
        self.old.wait("it has the rows", lambda: notes(self.old[3]) == ["by hand", "meanwhile"])
        for k in (2, 3):
            self.old[k].kill()
        made = self.snapshots(self.old[1])
        self.assert_refused("no quorum")
        self.assertNotIn(EARLIER_DUMP, self.back_up("--force")[1])
        self.assertEqual(self.snapshots(self.old[1]), made + 1)

    @thorough
    def test_plain_download_falls_back_from_a_slow_dump_for_which_the_command_waits(self):
        self.start(1)
        self.gate.write_text("crawl")
        with ThreadPoolExecutor(1) as pool:
            patient = pool.submit(self.back_up)
            self.assertNotIn(b"by hand", self.download())
            self.assertEqual((self.old[1].log.read_text().count(EARLIER_DUMP), patient.done()), (1, False))
            self.gate.write_text("")
            is_new, stderr = patient.result()
        self.assertEqual((is_new, "The node is dumping its databases" in stderr), (True, True))
        self.assertIn(b"by hand", self.download())
        self.assert_restores(1)

    @thorough
    def test_forced_command_falls_back_from_a_dump_that_hangs(self):
        self.start(1)
        self.gate.write_text("hang")
        self.assertRegex(self.back_up("--force")[1], f"{EARLIER_DUMP}.*has not ended in time")

    @thorough
    def test_backup_has_a_new_dump_beside_a_manager_without_streams_and_after_its_removal(self):
        self.start(1, has_table=True)
        self.old[1].api.send("POST", "/v1/tx", body={"rm": "table", "payload": "row"}, wait_s=20.0)
        is_new, stderr = self.back_up()
        self.assertEqual((is_new, "Warning" in stderr), (True, False))
        self.old[1].api.send("POST", "/v1/tx", body={"rm": "table", "payload": "later"}, wait_s=20.0)
        self.old.stop_nodes()
        (self.old.directory / "table").unlink()
        self.old[1].start()
        self.old.wait("it refuses", lambda: "{name: table, plugin: removed}" in self.old[1].log.read_text())
        self.old[1].kill()
        with self.old[1].config.open("a") as file:
            file.write("resource_managers: [{name: kv, plugin: kv}, {name: table, plugin: removed}]\n")
        self.old.start()
        is_new, stderr = self.back_up()
        self.assertEqual((is_new, "Warning" in stderr), (True, False))

    @thorough
    def test_survivor_that_restarts_without_a_quorum_gives_a_new_dump_or_a_warning(self):
        self.start(3)
        self.old[1].api.send("POST", "/v1/tx", body={"rm": "notes", "payload": "last"}, wait_s=20.0)
        for node in self.old.nodes.values():
            node.kill()
        self.old[1].start()
        self.old.wait("it responds", lambda: self.old[1].status() is not None)
        is_new, stderr = self.back_up("--force")
        self.assertEqual("until it has applied further entries" in stderr, not is_new, stderr)

    @thorough
    def test_backup_fails_unless_forced_if_no_snapshot_has_the_database(self):
        cluster = self.configure(1)
        query(cluster[1], "INSERT INTO notes VALUES ('initial')")
        (cluster.directory / "gate").write_text("fail")
        cluster.start()
        result = run_vbcast(ROOT, "--node", cluster[1].api.url, "backup", cluster.directory / "backup")
        self.assertNotEqual(result.returncode, 0)
        self.assertIn("a backup would lack a database", result.stderr)
        self.old = cluster
        self.assertIn("the initial rows of resource manager notes may be missing", self.back_up("--force")[1])
