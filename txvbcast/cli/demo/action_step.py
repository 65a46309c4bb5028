"""The step of ``vbcast demo`` that changes a file on every host with a cluster-wide action."""

from typing import Final, cast

from txvbcast.cli.demo.steps import CONFIRM_S, TIMEOUT_S
from txvbcast.cli.demo.view import View
from txvbcast.cli.output.action_text import host_lines
from txvbcast.deploy.local_cluster import LocalCluster
from txvbcast.runtime.paths import exists
from txvbcast.wire.status import RunStatus

#: An action that writes its input to a file. A host refuses while its lock file exists.
ACTION: Final = """
actions:
  motd:
    check: [sh, -c, 'if [ -e "$VBCAST_NODE_NAME.lock" ]; then echo "this host is locked"; exit 1; fi']
    apply: [sh, -c, 'cat > "$VBCAST_NODE_NAME.motd"']
"""


class ActionDemo:
    """Runs an action twice: the last node vetoes the first run, and is frozen during the second."""

    def __init__(self, cluster: LocalCluster, view: View) -> None:
        self._cluster = cluster
        self._view = view
        self._api = cluster[min(cluster.nodes)].api
        self._last = cluster[max(cluster.nodes)]

    def run(self) -> list[str]:
        """Run the step, and return a description of each failed check.

        :raises CommandError: if a request to a node fails.
        :raises TimeoutError: if a run does not finish.
        """
        last = self._last
        for node in self._cluster.nodes.values():
            with node.config.open("a") as config:
                config.write(ACTION)
            node.api.send("POST", "/v1/reload")
        broken = []

        lock = self._cluster.directory / f"node{last.node_id}.lock"
        lock.touch()
        self._view.narrate(f"The check of node {last.node_id} refuses the first run, so no host applies it:")
        if self._show(self._start("vetoed")) != "vetoed" or any(self._files()):
            broken.append("(e) a run that a host refused was not vetoed everywhere")
        lock.unlink()

        body = {"kind": "freeze", "expected_ms": round(TIMEOUT_S * 1000), "wait_ms": round(CONFIRM_S * 1000)}
        change_id = last.api.send("POST", "/v1/inactive", body=body, wait_s=CONFIRM_S).field("change_id", int)
        last.freeze()
        self._view.narrate(f"The second run does not wait for node {last.node_id}, which has announced a freeze:")
        run_id = self._start("hello")
        self._show(run_id)
        last.thaw()
        last.api.send("DELETE", f"/v1/inactive/{change_id}")

        self._cluster.wait("every host has finished the run", lambda: not self._is_pending(run_id), TIMEOUT_S)
        self._view.narrate(f"Node {last.node_id} has resumed:")
        if self._show(run_id) != "applied" or set(self._files()) != {"hello"}:
            broken.append("(e) not every host applied the run that committed")
        return broken

    def _start(self, content: str) -> str:
        started = self._api.send("POST", "/v1/actions/motd/runs", body={"input": content}, wait_s=TIMEOUT_S)
        return started.field("id", str)

    def _fetch(self, run_id: str) -> RunStatus:
        return cast(RunStatus, self._api.get(f"/v1/runs/{run_id}", wait_s=TIMEOUT_S).to_json())

    def _is_pending(self, run_id: str) -> bool:
        return any(host["pending"] for host in self._fetch(run_id)["hosts"])

    def _show(self, run_id: str) -> str:
        """Wait until the present hosts have finished a run, print their results, and return the run's outcome."""
        self._cluster.wait("the run has finished", lambda: self._fetch(run_id)["outcome"] != "running", TIMEOUT_S)
        run = self._fetch(run_id)
        for host in run["hosts"]:
            for line in host_lines(run, host):
                self._view.narrate(f"  {line}")
        return str(run["outcome"])

    def _files(self) -> list[str]:
        """Return the content of each host's file, which is empty if the file does not exist."""
        paths = [self._cluster.directory / f"node{node_id}.motd" for node_id in self._cluster.nodes]
        return [path.read_text() if exists(path) else "" for path in paths]
