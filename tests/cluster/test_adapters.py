"""VM changes that adapters, operators and other members report to real nodes."""

import json
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import yaml

from tests.cluster.running import LONG_TIMEOUT_S, ClusterCase
from tests.tiers import thorough
from txvbcast.deploy.local_cluster import LocalNode
from txvbcast.runtime.files import replace_file

TIMEOUT_S = 30.0


class AdaptersCase(ClusterCase):
    """Base class for tests of clusters with adapters."""

    def configure(self, node: LocalNode, **adapter: Any) -> None:
        """Add an adapter to a node's configuration."""
        document = yaml.safe_load(node.config.read_text())
        document["adapters"] = [adapter]
        node.config.write_text(yaml.safe_dump(document))

    def adapter(self, node_id: int) -> dict[str, Any]:
        """Return the status of the configured adapter. Every node also has a built-in pause adapter."""
        status = self.cluster[node_id].status()
        assert status is not None
        document, _ = status["adapters"]
        return dict(document)

    def standing(self, of: int) -> str:
        """Return a member's standing as node 1 sees it."""
        status = self.cluster[1].status()
        assert status is not None
        return str(status["members"][of - 1]["standing"])


@thorough
class CommandAdapterTests(AdaptersCase):
    def begin(self) -> None:
        """Start a cluster in which the command adapter of node 3 follows a file."""
        self.make()
        self.words = self.cluster.directory / "words"
        self.words.touch()
        argv = ["tail", "-n", "+1", "-f", str(self.words)]
        self.configure(self.cluster[3], plugin="command", options={"argv": argv})
        self.run_cluster()

    def emit(self, **event: Any) -> None:
        """Make the adapter's command print an event."""
        with self.words.open("a") as words:
            words.write(json.dumps(event) + "\n")

    def test_node_is_inactive_during_a_reported_change_and_no_write_fails(self) -> None:
        self.begin()
        with self.load(1, 2) as load:
            load.wait_committed(50)
            self.emit(event="begin", id="a", kind="snapshot", facts={"expected_s": 60})
            self.wait_until("node 3 is inactive", lambda: self.standing(3) == "inactive")
            load.wait_committed(100)
            self.assertEqual(self.adapter(3)["under_way"], ["a"])
            self.emit(event="end", id="a", outcome="done")
            self.wait_home()
            load.wait_committed(50)
        self.assert_all_committed(load)
        self.assertEqual(self.events(1, "node_failed"), [])
        (gone,) = self.events(1, "node_inactive")
        self.assertEqual((gone["node_id"], gone["change_kind"], gone["expected_ms"]), (3, "snapshot", 60_000))
        (past,) = self.cluster[3].api.get("/v1/inactive/history").field("absences", list)
        self.assertEqual((past["source"], past["outcome"], past["basis"]), ("command", "done", "platform"))

    @thorough
    def test_exited_command_is_reported_and_the_node_stays_normal(self) -> None:
        self.make()
        self.configure(self.cluster[3], plugin="command", options={"argv": ["false"]})
        self.run_cluster()
        self.wait_until("the adapter is lost", lambda: self.adapter(3)["state"] == "lost")
        self.assertIn("false", self.adapter(3)["problem"])
        self.assertEqual(self.standing(3), "normal")


@thorough
class ProxyAnnouncementTests(AdaptersCase):
    def test_frozen_member_does_not_fail_if_another_node_announces_for_it(self) -> None:
        self.start()
        with self.load(1, 2) as load:
            load.wait_committed(50)
            self.cluster[3].freeze()
            body = {"kind": "freeze", "expected_ms": 60_000, "member": 3}
            answer = self.cluster[2].api.send("POST", "/v1/inactive", body=body)
            self.assertTrue(answer.field("confirmed", bool), answer.to_json())
            began_s = time.monotonic()
            while time.monotonic() - began_s < 2 * LONG_TIMEOUT_S:
                load.wait_committed(20)
            self.cluster[3].thaw()
            self.wait_home()
            load.wait_committed(50)
        self.assert_all_committed(load)
        self.assertEqual(self.events(1, "node_failed"), [])
        (gone,) = self.events(1, "node_inactive")
        self.assertEqual((gone["node_id"], gone["source"]), (3, "node 2: operator"))


@thorough
class QueuedAbsenceTests(AdaptersCase):
    def run_command(self, node_id: int, command: str) -> subprocess.Popen[bytes]:
        """Start ``vbcast inactive run`` on a node."""
        words = [sys.executable, "-m", "txvbcast.cli.main", "--node", self.cluster[node_id].api.url]
        words += ["inactive", "run", "--kind", "snapshot", "--expect", "5s", "--wait", "30s", "--", "sh", "-c", command]
        return subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)

    def test_concurrent_commands_run_one_after_the_other(self) -> None:
        cluster = self.start()
        notes = cluster.directory / "notes"
        command = f"echo begin >> '{notes}'; sleep 1; echo end >> '{notes}'"
        running = [self.run_command(node_id, command) for node_id in (2, 3)]
        outputs = [process.communicate(timeout=TIMEOUT_S)[0] for process in running]
        self.assertEqual([process.returncode for process in running], [0, 0], outputs)
        self.assertEqual(Path(notes).read_text().split(), ["begin", "end", "begin", "end"])
        self.wait_home()
        self.assertEqual(self.events(1, "node_failed"), [])


@thorough
class GenerationTests(AdaptersCase):
    def test_all_nodes_continue_after_a_generation_change(self) -> None:
        """When a whole host is resumed from a saved image, only the writes of that moment have no known outcome."""
        self.make()
        generation = self.cluster.directory / "generation"
        generation.write_text("one\n")
        nodes = tuple(self.cluster.nodes.values())
        options = {"generation_files": [str(generation)], "read_interval": "50ms"}
        for node in nodes:
            self.configure(node, plugin="pause", options=options)
        self.run_cluster()
        processes = [node.process for node in nodes]
        with self.load(2, 3) as load:
            load.wait_committed(20)
            replace_file(generation, b"two\n", 0o644)
            for node in nodes:
                self.wait_until("the change is logged", lambda node=node: "the content of" in node.log.read_text())
            self.wait_home()
            load.wait_committed(50)
        self.assertEqual([str(each) for each in load.failed() if "may have been rolled back" not in str(each)], [])
        self.assertLessEqual({each.kind for each in load.failed()}, {"outcome-unknown"})
        self.assertEqual([node.process for node in nodes], processes)
