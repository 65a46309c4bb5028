"""Slow machines, as when a backup loads the shared storage, or a live migration throttles the master."""

import contextlib
import random
from collections.abc import Sequence
from typing import Final, Self

from tests.blackbox.disks import SlowDisk
from tests.blackbox.disturbance import SoleFault, Violation
from tests.blackbox.lab import Lab
from tests.blackbox.workloads.progress import await_commits
from tests.cluster.throttle import STARVED, throttled
from txvbcast.node.slowness import symptoms

#: The delay of each sync. An election then takes longer than the default heartbeat timeout.
_SYNC_MS: Final = 150
#: The announced duration, which a passing session does not reach.
_LONG_S: Final = 180
#: The time for which a throttled master may stay, which allows for two failed attempts.
_STARVED_S: Final = 40
#: The reasons for which a starved master stays if earlier episodes have left no member healthy.
_EARLIER_FAULTS: Final = ("repeated_pauses", "failed_takeover")


class SlowMachines(SoleFault):
    """All disks are slow, and the master announces a VM snapshot. They stay slow until a new master has committed."""

    needs = SlowDisk.needs

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls(tuple(node_ids))

    def begin(self, lab: Lab) -> None:
        with contextlib.ExitStack() as absence, contextlib.ExitStack() as slowness:
            for k in self.nodes:
                disk = SlowDisk((k,), _SYNC_MS)
                disk.begin(lab)
                slowness.callback(disk.heal, lab)
            master = lab[lab.wait_master()]
            body = {"kind": "snapshot", "expected_ms": _LONG_S * 1000}
            change = master.api.send("POST", "/v1/inactive", body=body, wait_s=_LONG_S).to_json()
            absence.callback(master.api.send, "DELETE", f"/v1/inactive/{change['change_id']}")
            lab.wait_other_master(master.node_id)
            await_commits(lab, "after the master's announcement, while all disks were slow")
        lab.wait_healthy()


class StarveMaster(SoleFault):
    """The master is throttled without notice. It must hand over, unless the other nodes are unhealthy too."""

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        return cls(tuple(node_ids))

    def begin(self, lab: Lab) -> None:
        earlier = lab[lab.wait_master()]  # an absence ends its term, which may be sticky
        body = {"kind": "snapshot", "expected_ms": _LONG_S * 1000}
        change = earlier.api.send("POST", "/v1/inactive", body=body, wait_s=_LONG_S).to_json()
        lab.wait_other_master(earlier.node_id)
        earlier.api.send("DELETE", f"/v1/inactive/{change['change_id']}")
        if not self._throttle_master(lab):
            self._throttle_master(lab)
        lab.wait_healthy()

    def _throttle_master(self, lab: Lab) -> bool:
        """Throttle the master until it is replaced. Return False if that had another reason, such as a handback."""
        lab.wait_healthy()
        master = lab[lab.wait_master()]
        handovers, was_alone = master.log.read_text().count(STARVED), True

        def has_moved() -> bool:
            nonlocal was_alone
            statuses = [node.await_status() for node in lab.nodes.values() if node is not master]
            was_alone &= all(each.peer == master.node_id for one in statuses for each in symptoms(one["slowness"]))
            return all(one["master"] not in (None, master.node_id) for one in statuses)

        with throttled(master, running_s=0.03):
            try:
                lab.wait("the throttled master is replaced", has_moved, _STARVED_S)
            except TimeoutError:
                codes = {each["code"] for each in master.await_status().get("master_reasons", ())}
                has_failed_repeatedly = master.log.read_text().count(STARVED) > handovers + 1
                if was_alone and (has_failed_repeatedly or codes.isdisjoint(_EARLIER_FAULTS)):
                    raise Violation(f"node {master.node_id} stays master, although it alone is throttled") from None
                return True
        await_commits(lab, "after the throttled master was replaced")
        return master.log.read_text().count(STARVED) > handovers
