"""Unannounced freezes with a guaranteed result: the master is replaced in time, and a stale node grants no lock."""

import contextlib
import itertools
import random
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, Final, Self

import grpc

from tests.blackbox.disturbance import SoleFault, Violation
from tests.blackbox.lab import RECOVERY_S, Lab
from tests.blackbox.ports import Etcd, eventually, read_keys

#: The time in which a master must be replaced, in heartbeat timeouts. With the default timeout, this is 2 seconds.
_FAILOVER_TIMEOUTS: Final = 5
_lock_numbers = itertools.count(1)


class FailMaster(SoleFault):
    """The master is frozen, and must be replaced in time. A freeze takes longer to detect than a crash."""

    @classmethod
    def draw(cls, rng: random.Random, node_ids: Sequence[int]) -> Self:
        """Claim all nodes, because the master is not known yet."""
        return cls(tuple(node_ids))

    def begin(self, lab: Lab) -> None:
        master = lab[lab.wait_master()]
        limit_s = _FAILOVER_TIMEOUTS * master.await_status()["heartbeat_timeout_ms"] / 1000
        master.freeze()
        began_s = time.monotonic()
        lab.wait_other_master(master.node_id)
        took_s = time.monotonic() - began_s
        master.thaw()
        if took_s > limit_s:
            raise Violation(f"replacing the master took {took_s:.1f} s, and the limit is {limit_s:.1f} s")


class FreezeLockWaiter(SoleFault):
    """A node is frozen while the turn of its client at a lock comes and goes. The client must not get the lock."""

    def begin(self, lab: Lab) -> None:
        (k,) = self.nodes
        name = f"turn{next(_lock_numbers)}"
        with Etcd(lab, k) as stale, Etcd(lab, *(lab.nodes.keys() - {k})) as others:

            def call(method: str, /, **fields: object) -> Any:
                return eventually(lab, f"{method} succeeds", partial(others.call, method, **fields))

            first, waiter, last = (call("LeaseGrant", TTL=3600).ID for _ in range(3))
            held = call("Lock", name=name.encode(), lease=first)
            waiting = stale.start("Lock", RECOVERY_S, name=name.encode(), lease=waiter)
            eventually(lab, "the client waits", lambda: len(read_keys(lab[k].api, f"{name}/")) == 2)
            lab[k].freeze()
            lab.wait_other_master(k)
            call("Unlock", key=held.key)
            call("Put", key=b"filler", value=b"x" * (256 << 10))  # the node cannot catch up in one read
            with contextlib.suppress(grpc.RpcError):  # a repeated revocation fails; the next call needs its effect
                call("LeaseRevoke", ID=waiter)
            call("Lock", name=name.encode(), lease=last)
            lab[k].thaw()
            if waiting.exception() is None:
                raise Violation(f"node {k} granted a lock that another client holds, on a lease that had ended")
            if waiting.code() is grpc.StatusCode.DEADLINE_EXCEEDED:
                raise Violation(f"node {k} never answered a Lock call whose lease had ended")
