"""Actions on three real nodes, under absences, crashes, restarts and misbehaving commands."""

import shutil

from tests.actions.real_nodes import BLOCK, RealActionCase
from tests.tiers import extended, thorough
from txvbcast.config.file import load


def applied(*names: str) -> list[str]:
    """Return the journal of a host that has checked and applied these runs."""
    return [f"{command} {name}" for name in names for command in ("check", "apply")]


@extended
class ActionTests(RealActionCase):
    def setUp(self) -> None:
        super().setUp()
        self.configure(3)

    def announce(self, node_id: int) -> int:
        body = {"kind": "migrate_out", "expected_ms": 120_000}
        answer = self.cluster[node_id].api.send("POST", "/v1/inactive", body=body, wait_s=10)
        self.assertTrue(answer.field("confirmed", bool))
        return answer.field("change_id", int)

    def test_run_fails_on_a_host_whose_disk_is_rolled_back_until_it_is_retried(self) -> None:
        self.run_cluster()
        node, image = self.cluster[3], self.folder / "image"
        data_dir = load(node.config).data_dir
        self.assertEqual(self.deploy("kept").code, 0)
        node.stop()
        shutil.copytree(data_dir, image)
        self.restart(3)
        self.assertEqual(self.deploy("lost").code, 0)
        self.wait_for_hosts("lost", "applied", "applied", "applied")
        node.stop()
        shutil.rmtree(data_dir)
        image.rename(data_dir)
        self.restart(3)
        self.wait_for_hosts("lost", "applied", "applied", "failed")
        self.wait_for_hosts("kept", "applied", "applied", "applied")
        self.assertIn("disk was rolled back", self.vbcast("action", "show", "lost").out)
        self.assertEqual(self.journal(3), applied("kept", "lost"))
        self.assertEqual(self.vbcast("action", "retry", "lost").code, 0)
        self.wait_for_hosts("lost", "applied", "applied", "applied")
        self.assertEqual(self.journal(3), applied("kept", "lost", "lost"))

    def test_hosts_apply_the_same_runs_through_a_veto_pauses_and_a_crash_of_the_master(self) -> None:
        self.run_cluster()
        self.behave("check", 2, "echo no; exit 1")
        vetoed = self.deploy("vetoed", node_id=3)
        self.assertEqual(vetoed.code, 1)
        self.assertIn("node2  REFUSED: exited with code 1\n    no\n", vetoed.out)
        self.behave("check", 2)

        change = self.announce(3)
        self.cluster[3].freeze()
        paused = self.deploy("paused")
        self.assertEqual(paused.code, 0)
        self.assertIn("node3  inactive (migrate_out): will apply when it is back\n", paused.out)
        self.cluster[3].thaw()
        self.cluster[3].api.send("DELETE", f"/v1/inactive/{change}")
        self.wait_for_hosts("paused", "applied", "applied", "applied")
        self.wait_home()

        self.cluster[2].freeze()
        self.assertIn("node2  failed: will apply when it is back\n", self.deploy("unannounced").out)
        self.cluster[2].thaw()
        self.wait_for_hosts("unannounced", "applied", "applied", "applied")
        self.wait_home()

        self.behave("check", 2, BLOCK)
        self.begin("orphan")
        self.wait_for_hosts("orphan", "checked", "waiting", "checked")
        self.assertIn("action deploy is busy", self.deploy("second", node_id=2).err)
        self.cluster[1].kill()
        (self.folder / "go").touch()
        self.wait_for_hosts("orphan", "checked", "applied", "applied", node_id=2)
        self.restart(1)
        self.wait_for_hosts("orphan", "applied", "applied", "applied", node_id=2)
        for node_id in (1, 2, 3):
            journal = [line for line in self.journal(node_id) if line not in ("check vetoed", "abort vetoed")]
            self.assertEqual(journal, applied("paused", "unannounced", "orphan"))

    @thorough
    def test_commands_delay_neither_writes_nor_an_announcement_nor_repeat_after_a_restart(self) -> None:
        self.run_cluster()
        self.behave("apply", 1, "yes | head -c 100000000")
        self.behave("apply", 3, BLOCK)
        with self.load(1, 2) as load:
            self.begin("one")
            self.wait_until("node 3 is applying", lambda: "apply one" in self.journal(3))
            self.announce(3)
            self.wait_for_hosts("one", "failed", "applied", "checked")
            load.wait_committed(50)
        self.assert_all_committed(load)
        self.assertEqual(self.events(2, "node_failed", "master_changed"), [])
        self.assertIn("node1: apply: printed more than 1MiB", self.vbcast("status", node_id=2).out)

        # Node 3 stops while its command runs, and finishes it when no quorum can record the result.
        self.cluster[1].stop()
        self.cluster[2].stop()
        self.cluster[3].request_stop()
        self.wait_until("node 3 waits", lambda: "waiting for the commands" in self.cluster[3].log.read_text())
        (self.folder / "go").touch()
        self.cluster[3].reap()
        for node_id in (1, 2, 3):
            self.restart(node_id)
        self.wait_for_hosts("one", "failed", "applied", "applied")
        self.assertEqual([self.journal(node_id) for node_id in (1, 2, 3)], [applied("one")] * 3)


@extended
class SnapshotTests(RealActionCase):
    def check_cluster(self) -> None:
        """Check only for logged errors, because the logs are compacted."""
        self._check_for_defects()

    @thorough
    def test_wiped_host_applies_the_missed_runs_from_a_snapshot_and_a_witness_runs_no_command(self) -> None:
        self.configure(4, "snapshot_every: 1KiB\nqueue: {max_bytes: 1KiB}\n")
        witness = self.cluster[4].config
        witness.write_text(witness.read_text().replace("node:\n", "node:\n  witness: true\n", 1))
        self.run_cluster()
        self.assertEqual(self.deploy("before").code, 0)
        self.cluster[3].stop()
        shutil.rmtree(self.cluster[3].data_dir)
        names = [f"missed{number}" for number in range(3)]
        for name in names:
            self.assertEqual(self.deploy(name).code, 0)
        with self.load(1) as load:
            load.wait_committed(50)
            self.wait_until("the log is compacted", lambda: all(self.cluster[k].status()["log_begin"] for k in (1, 2)))
        self.restart(3)
        self.wait_for_hosts(names[-1], "applied", "applied", "applied", node_id=4)
        self.assertEqual(self.deploy("after", node_id=4).code, 0)
        self.wait_for_hosts("after", "applied", "applied", "applied", node_id=4)
        self.assertEqual((self.journal(3), self.journal(4)), (applied("before", *names, "after"), []))
        self.assertEqual(self.vbcast("check-corruption", "--json").json["result"], "ok")
