"""Slowness of all machines at once, as when a backup loads their hosts and their shared storage."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Sequence
from typing import Final, Self

from tests.blackbox.disks import SlowDisk
from tests.blackbox.disturbance import SoleFault
from tests.blackbox.lab import Lab
from tests.blackbox.workloads.progress import await_commits

#: The delay of each sync. An election then takes longer than the default heartbeat timeout.
_SYNC_MS: Final = 150
#: The announced duration, which a passing session does not reach.
_LONG_S: Final = 180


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
