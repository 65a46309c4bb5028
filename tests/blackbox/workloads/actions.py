"""Runs of an action. Every host must apply the committed runs in the same order, and no other run."""

import itertools
from collections.abc import Iterable

from tests.blackbox.disturbance import Violation
from tests.blackbox.lab import Lab
from tests.blackbox.ports import CALL_S, eventually
from tests.blackbox.workloads.base import Step, Workload
from tests.blackbox.workloads.order import check_order


class Actions(Workload):
    """An action that appends the run's ID and the node's process ID to a file of the host."""

    settings = {
        "actions": {
            "append": {
                "check": ["/bin/sh", "-c", 'test "$(cat)" != veto'],
                "apply": ["/bin/sh", "-c", 'echo "$VBCAST_RUN_ID $PPID" >> "node$VBCAST_NODE_ID.runs"'],
                "timeout": "5m",
            }
        }
    }
    required = ("committed", "vetoed")
    pause_s = 2.0

    def __init__(self, lab: Lab, seed: int) -> None:
        super().__init__(lab, seed)
        self._states: dict[str, str] = {}

    def steps(self) -> Iterable[Step]:
        return (self._run,)

    def _run(self) -> None:
        """Start the next run, or continue to follow it after an interruption."""
        number, api = len(self._states), self.ports.http(self.any_node())
        body = {"id": f"run{number}", "input": "veto" if number % 3 == 1 else "go"}
        run = api.send("POST", "/v1/actions/append/runs", body=body, wait_s=CALL_S).to_json()
        while run["state"] == "voting":
            if self.stopping.wait(0.3):
                return
            run = api.get(f"/v1/runs/{run['id']}", wait_s=CALL_S).to_json()
        if run["state"] == ("committed" if body["input"] == "veto" else "vetoed"):
            raise Violation(f"a run with the input {body['input']!r} ended as {run}")
        self._states[run["id"]] = run["state"]
        self.done[run["state"]] += 1

    def _is_idle(self) -> bool:
        (action,) = self.ports.http(self.any_node()).get("/v1/actions", wait_s=CALL_S).objects("actions")
        return action["last_outcome"] != "running" and not any(host["pending"] for host in action["hosts"])

    def check(self) -> Iterable[str]:
        eventually(self.lab, "every host has finished its runs", self._is_idle)
        applied = {f"host {k}": runs_in((self.lab.directory / f"node{k}.runs").read_text()) for k in self.lab.nodes}
        committed = {run for run, state in self._states.items() if state == "committed"}
        return check_order(applied, committed, self._states.keys() - committed)


def runs_in(text: str) -> list[str]:
    """Return the runs in a host's file. A restarted node may repeat its latest run, which then counts once."""
    lines = [("", ""), *map(str.split, text.splitlines())]
    return [run for (last, last_pid), (run, pid) in itertools.pairwise(lines) if run != last or pid == last_pid]
