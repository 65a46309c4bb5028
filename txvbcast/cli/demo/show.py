"""The main sequence of ``vbcast demo``: start a cluster and its load, run each absence, and compare the results."""

import os
import time
from typing import Any

import attrs
from rich.console import Console
from rich.text import Text

from txvbcast.admin_client.exit_codes import CommandError
from txvbcast.cli.demo.action_step import ActionDemo
from txvbcast.cli.demo.check import Comparison, State, changed_logs, compare, shortened
from txvbcast.cli.demo.handback import load_text, normal_master, postponed_text, wait_for_handback
from txvbcast.cli.demo.load import PREFIX, WRITES_PER_S, DemoLoad, DemoWrite, WriteOutcome
from txvbcast.cli.demo.steps import CALM_S, TIMEOUT_S, AbsenceKind, DemoStep, StepCost, StepRunner
from txvbcast.cli.demo.summary import GAP_NOTE, conclusion, summary_table
from txvbcast.cli.demo.view import POLL_INTERVAL_S, StatusPoller, View
from txvbcast.deploy.local_cluster import LocalCluster, LocalNode, is_settled
from txvbcast.errors import VbcastError
from txvbcast.wire.messages import Entry

#: Number of log lines shown for a node that fails to start.
_LAST_LINES = 5


def plans(nodes: int) -> list[DemoStep]:
    """Return the demo's steps in order: two freezes of the master, one of a follower, and a kill of the master.

    The steps assume that node 1 is master; :meth:`.DemoStep.under` adapts them to another.
    """
    return [
        DemoStep("a", 1, AbsenceKind.ANNOUNCED, is_master=True),
        DemoStep("b", 1, AbsenceKind.FROZEN, is_master=True),
        DemoStep("c", nodes, AbsenceKind.ANNOUNCED, is_master=False),
        DemoStep("d", 1, AbsenceKind.KILLED, is_master=True),
    ]


class Demo:
    """One run of the demo, on a cluster whose nodes have not been started yet.

    :ivar load: the load generator.
    :ivar absence_writes: the writes scheduled during an absence. Their failures are counted in that step's result.
    :ivar results: the cost of each step so far.
    :ivar comparison: the final comparison, or None until it has been made.
    :ivar broken: a description of each failed check.
    """

    def __init__(self, cluster: LocalCluster, console: Console) -> None:
        self.results: list[StepCost] = []
        self.comparison: Comparison | None = None
        self.broken: list[str] = []
        self._cluster = cluster
        self._logs: dict[int, list[Entry]] = {}
        self._stopped = False
        self.absence_writes: set[DemoWrite] = set()
        apis = {k: node.api for k, node in cluster.nodes.items()}
        self.load = DemoLoad(apis)
        self._poller = StatusPoller(apis)
        self._view = View(console, self._poller, self.load, cluster.nodes)
        self._began_s = time.monotonic()

    @property
    def ok(self) -> bool:
        """Whether the demo ran to the end and passed every check."""
        return self.comparison is not None and not self.broken

    def run(self) -> None:
        """Run every step of the demo, then compare the nodes' logs and keys. The nodes are left running."""
        self._poller.start()
        try:
            with self._view.shown():
                self._run_steps()
        except (CommandError, VbcastError, RuntimeError, TimeoutError) as error:
            self.broken.append(f"the demo did not finish: {error}")
        finally:
            self.load.stop()
            self._poller.end()

    def compare_stopped(self) -> None:
        """Check that the logs on disk after shutdown match the logs that were read from the running nodes."""
        if self.comparison is None:
            return
        try:
            self.broken += changed_logs(self._logs, self._cluster.logs())
            self._stopped = True
        except VbcastError as error:
            self.broken.append(f"cannot read a stopped node's log: {error}")

    def print_result(self) -> None:
        """Print the summary table and the verdict."""
        console = self._view.console
        if self.results:
            console.print()
            console.print(summary_table(self.results))
            console.print(Text(GAP_NOTE, style="dim"))
        if lines := conclusion(self.results):
            console.print()
            console.print(Text("\n".join(lines), style="bold"))
        if self.comparison is not None:
            console.print()
            console.print(self._compared(self.comparison))
        for failure in self.broken:
            console.print(Text(f"FAILED: {failure}", style="red"))
        if not self.ok:
            console.print(load_text())
        if self.ok:
            console.print(Text("All checks passed.", style="green"))

    def strays(self) -> list[str]:
        """Describe the writes that did not commit although no node was frozen, killed or catching up at the time."""
        bad = [write for write in self.load.writes if write.outcome is not WriteOutcome.COMMITTED]
        return shortened(
            [
                f"write of {write.key} through node {write.home} while all nodes were normal: {write.reason}"
                for write in bad
                if write not in self.absence_writes
            ]
        )

    def report(self) -> dict[str, Any]:
        """Return the result as a JSON object."""
        comparison = None if self.comparison is None else attrs.asdict(self.comparison)
        steps = [{**attrs.asdict(result), "how": result.how.value} for result in self.results]
        took_ms = round((time.monotonic() - self._began_s) * 1000)
        return {
            "ok": self.ok,
            "broken": self.broken,
            "steps": steps,
            "comparison": comparison,
            "took_ms": took_ms,
            "load_average": round(os.getloadavg()[0], 1),
        }

    # --- internals ---------------------------------------------------------------------

    def _run_steps(self) -> None:
        cluster = self._cluster
        self._start_nodes()
        self.load.start()
        rate = f"{WRITES_PER_S:.0f} writes per second"
        self._view.narrate(f"All nodes are normal and node {self._master()} is master. Sending {rate}.")
        for plan in plans(len(cluster.nodes)):
            time.sleep(CALM_S)
            step = plan.under(self._master(), len(cluster.nodes))
            absence = StepRunner(step, cluster, self.load, self._poller, self._view)
            result = absence.run()
            self.absence_writes.update(absence.writes)
            self.results.append(result)
            self.broken += result.broken
        time.sleep(CALM_S)
        self._view.title("(e) Stopping the load, and changing a file on every host or none, with an action.")
        self.load.stop()
        self.load.join()
        cluster.wait_settled()
        self.broken += ActionDemo(cluster, self._view).run()
        self._compare()

    def _start_nodes(self) -> None:
        nodes = self._cluster.nodes
        self._view.title(f"Starting {len(nodes)} nodes on 127.0.0.1; their files are in {self._cluster.directory}")
        for node in nodes.values():
            node.start()
        self._cluster.wait("every node is normal", self._has_started, interval_s=POLL_INTERVAL_S)
        for node_id in nodes:
            self._view.processes[node_id] = "running"
        if postponed := wait_for_handback(self._cluster, self._poller, self._began_s):
            self._view.narrate(postponed_text(postponed), "yellow")

    def _master(self) -> int:
        """Wait until all nodes are normal and agree on a master, and return it."""
        since_s, master = time.monotonic(), 0

        def is_known() -> bool:
            nonlocal master
            master = normal_master(self._poller, since_s)
            return master > 0

        self._cluster.wait("every node is normal and follows the same master", is_known)
        return master

    def _has_started(self) -> bool:
        for node in self._cluster.nodes.values():
            if node.process is not None and node.process.poll() is not None:
                last = "\n".join(node.log.read_text(errors="replace").splitlines()[-_LAST_LINES:])
                raise RuntimeError(f"node {node.node_id} did not start; last lines of {node.log}:\n{last}")
        return self._cluster.settled()

    def _compare(self) -> None:
        self._view.title("(f) Comparing all logs, all keys and the clients' results.")
        self._cluster.wait("every node is normal and has applied the same entries", self._read_logs)
        states = {k: _state(node) for k, node in self._cluster.nodes.items()}
        self.comparison = compare(self._logs, states, self.load.writes)
        self.broken += self.comparison.broken
        self.broken += self.strays()

    def _read_logs(self) -> bool:
        """Read the logs, and return whether the cluster was idle meanwhile. A postponed handback can still come."""
        before = [node.status() for node in self._cluster.nodes.values()]
        if not is_settled(before):
            return False
        self._logs = self._cluster.logs()
        after = [node.status() for node in self._cluster.nodes.values()]
        return len({each and (each["epoch"], each["committed"]) for each in (*before, *after)}) == 1

    def _compared(self, comparison: Comparison) -> str:
        applied = f" ({comparison.unknown_there} of them took effect)" if comparison.unknown else ""
        found = (
            f"{comparison.committed} writes were committed, {comparison.failed} failed, and "
            f"{comparison.unknown} had an unknown outcome{applied}."
        )
        if self.broken:
            return found
        return (
            f"{found} Every node applied each committed write exactly once, and no failed write.\n"
            f"All {len(self._cluster.nodes)} logs are identical ({comparison.entries} entries each"
            f"{', checked again after shutdown' if self._stopped else ''}), and so are all keys."
        )


def _state(node: LocalNode) -> State:
    response = node.api.get("/v1/kv", {"prefix": PREFIX, "consistency": "local"}, wait_s=TIMEOUT_S)
    return {item["key"]: (item["value"], item["version"]) for item in response.field("items", list)}
