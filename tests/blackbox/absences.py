"""Confirmed absences of all nodes, as when one backup schedule covers every host."""

from __future__ import annotations

import random
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import ClassVar, Final, Self

from tests.blackbox.disturbance import SoleFault, Violation
from tests.blackbox.lab import Lab
from tests.blackbox.ports import eventually
from tests.blackbox.workloads.progress import await_commits

#: The announced duration, and the time for which a request may be queued. A passing session reaches neither.
_LONG_S: Final = 120
#: The time that the other nodes get to queue their requests.
_QUEUE_S: Final = 0.5


class _Absences(SoleFault):
    """Each node asks for an absence, and is frozen from the confirmation until the others have committed writes.

    Only one absence may be confirmed at a time, and no member may be marked as failed.
    """

    is_planned = True
    is_queued: ClassVar[bool]

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls(tuple(rng.sample(list(node_ids), len(node_ids))))

    def begin(self, lab: Lab) -> None:
        before = lab[lab.wait_master()].await_status()
        together = threading.Barrier(len(self.nodes), timeout=_LONG_S)
        slot = threading.Lock()
        with ThreadPoolExecutor(len(self.nodes)) as pool:
            list(pool.map(partial(self._pause, lab, together, slot, before["heartbeat_timeout_ms"] / 1000), self.nodes))
        lab.wait_healthy()
        for event in lab[self.nodes[0]].api.events({"from": 0, "follow": 0}):
            if event["kind"] == "node_failed" and event["seq"] > before["committed"]:
                raise Violation(f"a member was evicted although all pauses were confirmed: {event}")

    def _pause(self, lab: Lab, together: threading.Barrier, slot: threading.Lock, timeout_s: float, k: int) -> None:
        node, goes_first = lab[k], self.is_queued and k == self.nodes[0]
        body = {"kind": "snapshot", "expected_ms": _LONG_S * 1000, "wait_ms": _LONG_S * 1000}
        with node.api.persistent() as api:
            # Connect first, because TLS handshakes would spread the requests out.
            eventually(lab, f"node {k} responds", partial(api.get, "/healthz"))
            if not goes_first:
                together.wait()
            change = api.send("POST", "/v1/inactive", body=body, wait_s=_LONG_S).to_json()
        if not change["confirmed"]:
            raise Violation(f"a healthy cluster did not confirm the absence of node {k}: {change}")
        if not slot.acquire(blocking=False):
            raise Violation(f"the absence of node {k} was confirmed during that of another node")
        node.freeze()
        try:
            if goes_first:
                together.wait()
                time.sleep(timeout_s + _QUEUE_S)  # an unannounced pause of this length would be a failure
            await_commits(lab, f"during the confirmed absence of node {k}")
        finally:
            node.thaw()
            slot.release()
            node.api.send("DELETE", f"/v1/inactive/{change['change_id']}", wait_s=_LONG_S)


class QueuedAbsences(_Absences):
    """The other nodes ask while the first is absent, so that its return wakes them all."""

    is_queued = True


class SimultaneousAbsences(_Absences):
    """All nodes ask at the same moment."""

    is_queued = False
