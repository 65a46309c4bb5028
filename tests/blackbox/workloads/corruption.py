"""Frequent corruption checks, which must never find a difference."""

from collections.abc import Iterable

from tests.blackbox.disturbance import Violation
from tests.blackbox.ports import CALL_S, eventually
from tests.blackbox.workloads.base import Step, Workload
from txvbcast.admin_client.http_client import Api


def data_is_equal(api: Api, timeout_s: float = CALL_S) -> bool:
    """Run a corruption check, and return whether it has covered every node.

    :raises Violation: if nodes differ.
    """
    query = {"timeout_ms": round(timeout_s * 1000)}
    check = api.send("POST", "/v1/corruption-check", query, wait_s=timeout_s + CALL_S).to_json()
    if check["result"] not in ("ok", "incomplete"):
        raise Violation(f"the nodes' data differs: {check}")
    return check["result"] == "ok"


class CorruptionChecks(Workload):
    """An operator who keeps comparing the nodes' data, in addition to the master's periodic checks."""

    settings = {"corruption_check_interval": "15s"}
    required = ("complete",)
    rest = 5.0
    pause_s = 3.0

    def steps(self) -> Iterable[Step]:
        return (self._compare,)

    def _compare(self) -> bool:
        is_complete = data_is_equal(self.ports.http(self.any_node()))
        self.done["complete" if is_complete else "interrupted"] += 1
        return is_complete

    def check(self) -> Iterable[str]:
        eventually(self.lab, "a corruption check covers every node", self._compare)
        return ()
