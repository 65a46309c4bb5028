"""Scripted scenarios that each test one property. The usual checks of a session follow them."""

import time
from collections.abc import Callable, Mapping
from typing import Any, Final

import attrs

from tests.blackbox.clients import Clients
from tests.blackbox.clocks import STEPS_S, set_clock
from tests.blackbox.disks import FailDisk
from tests.blackbox.disturbance import Violation
from tests.blackbox.lab import Lab
from tests.blackbox.partitions import Split
from txvbcast.admin_client.exit_codes import CommandError

#: The number of successful requests that shows that the cluster makes progress.
_ANSWERS: Final = 40
#: The number of failed requests that shows that it does not.
_UNANSWERED: Final = 30
#: The heartbeat timeout of the clock scenario, and the length of its pauses without client requests.
_TIMEOUT_S: Final = 2
_QUIET_S: Final = 2.5
#: The timeout for each step of a scenario.
_STEP_TIMEOUT_S: Final = 60.0


@attrs.frozen
class Scenario:
    """A scripted scenario.

    :ivar settings: YAML that is added to the configuration of every node.
    :ivar run: runs the scenario, and raises :class:`~tests.blackbox.disturbance.Violation` if it fails.
    """

    settings: str
    run: Callable[[Lab, Clients], None]


def step_clocks(lab: Lab, clients: Clients) -> None:
    """Step wall clocks, including the master's, and check that no node fails, no absence ends and no request is
    lost.
    """
    lowest, highest = min(lab.nodes), max(lab.nodes)
    absent = lowest + 1
    lab.wait(f"node {lowest} is master", lambda: lab.master() == lowest, _STEP_TIMEOUT_S)
    marks = {k: max(event["id"] for event in _events(lab, k, 0)) for k in lab.nodes}
    body = {"kind": "snapshot", "expected_ms": 60_000}
    change = lab[absent].api.send("POST", "/v1/inactive", body=body, wait_s=5.0).field("change_id", int)
    first_call = len(clients.history)
    for ahead_s in (*STEPS_S, 0):
        set_clock(lab, lowest, ahead_s)
        set_clock(lab, highest, -ahead_s)
        _await_answers(lab, clients)
        lab.lull.set()  # client traffic between nodes would also count as a sign of life
        time.sleep(_QUIET_S)
        lab.lull.clear()
    _end_absence(lab, absent, change)
    lab.wait("every node is normal", lab.recovered, _STEP_TIMEOUT_S)
    changes = {
        k: [(event["kind"], event["node_id"]) for event in _events(lab, k, mark + 1) if event["kind"] != "mastership"]
        for k, mark in marks.items()
    }
    expected = [("node_inactive", absent), ("node_catching_up", absent), ("node_normal", absent)]
    for k, seen in changes.items():
        if [pair for pair in seen if pair[0] != "own_standing"] != expected:
            raise Violation(f"the clocks were stepped, and node {k} saw {seen}, and not just {expected}")
    failed = [asked for asked in clients.history[first_call:] if asked.answer is None and not asked.refused]
    if failed:
        raise Violation(f"the clocks were stepped, and {len(failed)} requests had no answer: {failed[:3]}")


def _end_absence(lab: Lab, node_id: int, change_id: int) -> None:
    try:
        lab[node_id].api.send("DELETE", f"/v1/inactive/{change_id}")
    except CommandError as failed:
        changes = lab[node_id].api.get("/v1/inactive").to_json()
        raise Violation(f"the absence of node {node_id} ended prematurely ({failed}): {changes}") from failed


def _events(lab: Lab, node_id: int, first: int) -> list[Mapping[str, Any]]:
    return list(lab[node_id].api.events({"from": first, "follow": 0}))


def _await_answers(lab: Lab, clients: Clients) -> None:
    wanted = clients.answered() + _ANSWERS
    lab.wait(f"{_ANSWERS} requests are answered", lambda: clients.answered() >= wanted, _STEP_TIMEOUT_S)


def lose_last_disk(lab: Lab, clients: Clients) -> None:
    """Fail a disk that the quorum depends on, and check that no request succeeds until the disk is healed."""
    cut_off, failing, *_ = reversed(list(lab.nodes))
    if len(lab.nodes) != 3:
        raise ValueError("this scenario needs three nodes")
    split, disk = Split((cut_off,)), FailDisk((failing,))
    split.begin(lab)
    _await_answers(lab, clients)
    disk.begin(lab)
    before = len(clients.history)
    since = max(asked.called for asked in clients.history[:before])
    lab.wait("clients get no answers", lambda: len(clients.history) >= before + _UNANSWERED, _STEP_TIMEOUT_S)
    wrong = [asked for asked in clients.history[before:] if asked.answer is not None and asked.called > since]
    disk.heal(lab)
    split.heal(lab)
    if wrong:
        raise Violation(f"{len(wrong)} requests were answered without a quorum of disks: {wrong[:3]}")


SCENARIOS: Final[Mapping[str, Scenario]] = {
    "clocks": Scenario(f"heartbeat:\n  interval: 200ms\n  timeout: {_TIMEOUT_S}s\n", step_clocks),
    "last-disk": Scenario("", lose_last_disk),
}
