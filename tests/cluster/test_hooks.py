"""Hooks on one real node react to the absence of another node."""

import subprocess
from pathlib import Path

from tests.cluster.running import ClusterCase
from tests.docs.pages import DOCS, blocks
from tests.tiers import extended
from txvbcast.deploy.local_cluster import LocalNode


@extended
class HookExampleTests(ClusterCase):
    """The example of ``docs/operations/hooks.md``, on node 1."""

    def configure(self, node: LocalNode) -> None:
        """Configure the documented hook on a node, and start a process for the hook to pause."""
        page = (DOCS / "operations/hooks.md").read_text()
        (config,), (script,) = blocks(page, "yaml"), blocks(page, "sh")
        self.reports = subprocess.Popen(["sleep", "1000"])
        self.addCleanup(self.reports.wait)
        self.addCleanup(self.reports.kill)
        folder = self.cluster.directory
        (folder / "reports.pid").write_text(f"{self.reports.pid}\n")
        (folder / "pause.sh").write_text(script)
        (folder / "pause.sh").chmod(0o755)
        with node.config.open("a") as file:
            file.write(config.replace("/run/reports.pid", "reports.pid"))

    def is_stopped(self) -> bool:
        """Return whether the process is paused."""
        return Path(f"/proc/{self.reports.pid}/stat").read_text().rpartition(")")[2].split()[0] == "T"

    def absence(self, node_id: int, stops_reports: bool) -> None:
        """Run an announced freeze of a node, and check whether the hook pauses the process meanwhile."""
        node = self.cluster[node_id]
        answer = node.api.send("POST", "/v1/inactive", body={"kind": "freeze", "expected_ms": 60_000})
        node.freeze()
        self.wait_until("node 1 reports the absence", lambda: bool(self.events(1, "node_inactive")))
        self.wait_until("the process is in the expected state", lambda: self.is_stopped() is stops_reports)
        node.thaw()
        node.api.send("DELETE", f"/v1/inactive/{answer.field('change_id', int)}")
        self.wait_home()
        self.wait_until("the process is running", lambda: not self.is_stopped())
        self.mark_events()

    def test_hook_runs_only_for_the_absence_and_return_of_the_configured_member(self) -> None:
        self.make()
        self.configure(self.cluster[1])
        self.run_cluster()
        self.absence(2, stops_reports=False)
        self.absence(3, stops_reports=True)
        self.wait_until("the hook has finished", lambda: not self.cluster[1].status()["hooks"][0]["running"])
        status = self.cluster[1].status()
        assert status is not None
        self.assertEqual(status["hooks"][0]["counters"], {"done": 2, "dropped": 0, "failed": 0})
