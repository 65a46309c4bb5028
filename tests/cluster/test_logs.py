"""Correlating the JSON logs of all nodes by absence ID and epoch."""

import json
import signal
from typing import Any

from tests.cluster.running import ClusterCase
from tests.tiers import extended


@extended
class LogsTests(ClusterCase):
    def lines(self) -> list[dict[str, Any]]:
        """Return the log records of all nodes, each with its node ID in the field ``of``."""
        return [
            {**json.loads(line), "of": node_id}
            for node_id, node in self.cluster.nodes.items()
            for line in node.log.read_text().split("\n")[:-1]
        ]

    def flush_logs(self) -> None:
        """Wait until all nodes have written the lines that they have queued."""
        for node in self.cluster.nodes.values():
            node.process.send_signal(signal.SIGHUP)
            self.wait_until("the reload is logged", lambda node=node: "reloaded the" in node.log.read_text())

    def test_absence_and_election_lines_have_the_same_id_on_all_nodes(self) -> None:
        for node in self.make().nodes.values():
            node.config.write_text(f"{node.config.read_text()}\nlog: {{format: json}}\n")
        self.run_cluster()
        api = self.cluster[1].api
        for _ in range(2):
            away = api.send("POST", "/v1/inactive", body={"kind": "freeze", "expected_ms": 60_000}).to_json()
            self.wait_until("another node is master", lambda: self.cluster.master() in (2, 3))
            api.send("DELETE", f"/v1/inactive/{away['change_id']}")
            self.wait_home()
        self.flush_logs()
        for number in (1, 2):
            lines = [line for line in self.lines() if line.get("absence") == f"1.1.{number}"]
            kinds = {(line["of"], line["event"]["kind"]) for line in lines if "event" in line}
            expected_kinds = ("node_inactive", "node_catching_up", "node_normal")
            on_all_nodes = {(node_id, kind) for node_id in (1, 2, 3) for kind in expected_kinds}
            self.assertEqual(kinds, on_all_nodes | {(1, "own_standing")})
            states = [line["event"]["state"] for line in lines if line.get("event", {}).get("kind") == "own_standing"]
            self.assertEqual(states, ["leaving", "inactive", "returning", "catching_up", "normal"])
            (ended,) = (line for line in lines if "event" not in line)
            self.assertIn("ended: done", ended["message"])
        events = [line["event"] | {"log": line} for line in self.lines() if "event" in line]
        elected = {event["master"]: event["log"]["epoch"] for event in events if event["kind"] == "master_changed"}
        for master, epoch in elected.items():
            taken = [event for event in events if event["kind"] == "mastership" and event["log"]["epoch"] == epoch]
            roles = [event.get("role") for event in taken if event["node_id"] == master]
            self.assertIn("master", roles, (master, epoch))
