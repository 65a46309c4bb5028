"""Leases that are renewed and then abandoned. Their keys must disappear, but never before the TTL has passed."""

import time
from collections.abc import Iterable
from typing import Final

from tests.blackbox.disturbance import Violation
from tests.blackbox.lab import Lab
from tests.blackbox.ports import CALL_S, eventually, read_keys
from tests.blackbox.workloads.base import Step, Workload

_PREFIX: Final = "leased/"
_TTL_S: Final = 3


class Leases(Workload):
    """A holder of short leases, and an observer of their keys. A slow machine can only make an expiry seem later."""

    required = ("renewals", "expiries")
    pause_s = 0.5

    def __init__(self, lab: Lab, seed: int) -> None:
        super().__init__(lab, seed)
        self._valid_until_s: dict[str, float] = {}

    def steps(self) -> Iterable[Step]:
        return self._hold, self._observe

    def _hold(self) -> None:
        sent_s = time.monotonic()
        lease = self.ports.etcd(self.any_node()).call("LeaseGrant", TTL=_TTL_S).ID
        key = f"{_PREFIX}{lease}"
        try:
            self.ports.put(self.rng.choice(("native", "http")), self.any_node(), key, b"held", lease)
            self._valid_until_s[key] = sent_s + _TTL_S
            for _ in range(self.rng.randint(1, 4)):
                if self.stopping.wait(_TTL_S / 3):
                    return
                now_s = time.monotonic()
                if not self._renew(lease):
                    _check_expiry(key, sent_s + _TTL_S)
                    return
                sent_s = now_s
                self._valid_until_s[key] = sent_s + _TTL_S
                self.done["renewals"] += 1
        except Exception as error:
            if "not found" not in str(error):
                raise
            _check_expiry(key, sent_s + _TTL_S)

    def _renew(self, lease: int) -> bool:
        if self.rng.random() < 0.5:
            (response,) = self.ports.etcd(self.any_node()).start("LeaseKeepAlive", ID=lease)
            return response.TTL > 0
        self.ports.http(self.any_node()).send("POST", f"/v1/leases/{lease}/keep", wait_s=CALL_S)
        return True

    def _observe(self) -> bool:
        """Check the keys that have disappeared, and return whether all have."""
        written = set(self._valid_until_s)
        present = read_keys(self.ports.http(self.any_node()), _PREFIX)
        for key in written - present.keys():
            _check_expiry(key, self._valid_until_s.pop(key))
            self.done["expiries"] += 1
        return not present

    def check(self) -> Iterable[str]:
        eventually(self.lab, "all abandoned leases have expired", self._observe)
        return ()


def _check_expiry(key: str, valid_until_s: float) -> None:
    if (early_s := valid_until_s - time.monotonic()) > 0:
        raise Violation(f"the lease of {key} expired {early_s:.3f} s early")
