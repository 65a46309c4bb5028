"""Simulate a lease-holding client on each node's machine, and check that no lease expires early.

A holder is paused, killed and restarted together with its machine. After a successful grant or renewal, it may rely on
its lease for one TTL from the time at which it sent the request.
"""

from collections.abc import Iterator
from itertools import chain, repeat
from math import inf
from typing import Final

import attrs
from twisted.python.failure import Failure

from tests.simulation.checks.suspensions import Renewal, Suspensions
from txvbcast.config import LeasesConfig
from txvbcast.errors import Committed
from txvbcast.kv.lessor import Lessor
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import last_seq
from txvbcast.wire.kv import decode_operation
from txvbcast.wire.kv_operations import (
    ExpireLeases,
    GrantLease,
    PutOp,
    UpdateLeases,
    decode_outcome,
    encode_command,
)
from txvbcast.wire.labels import labels_of
from txvbcast.wire.messages import Entry, Flight, LeaseTime, Mode

#: The TTL of every lease. Holders renew three times per TTL.
TTL_S: Final = 3
#: The longest time for which a lease's expiry can be suspended while its holder's node is absent.
HOLD_MAX_S: Final = 8.0


@attrs.define(eq=False)
class Holder:
    """A client that holds a lease and runs on a node's machine.

    :ivar renewal: its latest successful request, or None if it has no lease.
    :ivar expired_s: the time at which the lease expired.
    """

    node: SimNode
    lease: int
    renewal: Renewal | None = None
    expired_s: float = inf


class Holders(SimObserver):
    """An observer that runs a lease holder for each node, and checks every lease expiry.

    :param hold_max_s: the cluster's ``leases.hold_max``, or None to leave it as it is.
    """

    def __init__(self, hold_max_s: float | None = HOLD_MAX_S) -> None:
        self._hold_max_s = hold_max_s
        self._suspensions = Suspensions()
        self._numbers = iter(range(1, 1 << 31))
        self._holders: dict[int, Holder] = {}
        self._seen = 0
        self.ended = 0

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        world.observers.add(self._suspensions)
        self._suspensions.on_world(world)
        if self._hold_max_s is not None:
            world.leases_config = LeasesConfig(hold_max_s=self._hold_max_s)

    def on_life(self, node: SimNode) -> None:
        """Schedule the start of the node's lease holder."""
        if node.assembled.leases is not None:
            node.clock.callLater(1.0, self._begin, node, node.assembled.leases)

    def _begin(self, node: SimNode, clock: Lessor) -> None:
        """Request a new lease, and keep renewing it once it is granted."""
        holder = Holder(node, next(self._numbers))
        self._holders[holder.lease] = holder
        request = self._suspensions.now()

        def granted(answer: Committed | Failure) -> None:
            if isinstance(answer, Failure) or decode_outcome(answer.result).failure:
                node.clock.callLater(1.0, self._begin, node, clock)
                return
            holder.renewal = request
            key = encode_command(PutOp(b"%d" % holder.lease, b"", holder.lease))
            node.driver.submit("kv", key).addErrback(lambda failure: None)
            self._renew(holder, clock)

        grant = encode_command(GrantLease(holder.lease, TTL_S))
        node.driver.submit("kv", grant, Mode.BROADCAST, TTL_S).addBoth(granted)

    def _renew(self, holder: Holder, clock: Lessor) -> None:
        request = self._suspensions.now()

        def renewed(answer: LeaseTime | Failure) -> None:
            if isinstance(answer, Failure) or not answer.full_s:
                holder.node.clock.callLater(0.1, self._begin, holder.node, clock)
                return
            if holder.expired_s < request.asked_s and holder.lease in self._holders:
                self.world.violated(Violation(f"invariant 44: node {holder.node.node_id} renewed an expired lease"))
            holder.renewal = request
            holder.node.clock.callLater(TTL_S / 3, self._renew, holder, clock)

        clock.keep(holder.lease).addBoth(renewed)

    # --- checks -----------------------------------------------------------------------------------

    def on_history_lost(self) -> None:
        self._holders, self._seen = {}, last_seq(self.world.applied)

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        """Check each lease expiry when the first node applies it."""
        if entry.seq <= self._seen:
            return
        self._seen = entry.seq
        if dead or entry.flight is None:
            return
        for command in _commands(entry.flight):
            if isinstance(command, GrantLease):
                self._on_grant(command.lease)
            elif isinstance(command, ExpireLeases | UpdateLeases) and command.epoch == entry.epoch:
                for lease in command.leases if isinstance(command, ExpireLeases) else command.expired:
                    self.ended += 1
                    if lease in self._holders:
                        self._check(self._holders[lease])

    def _on_grant(self, lease: int) -> None:
        """Let an expired lease be granted again, because the holder in a reverted machine reuses IDs."""
        if self.world.lossy and lease in self._holders:
            self._holders[lease].expired_s = inf

    def _check(self, holder: Holder) -> None:
        now_s = holder.expired_s = self.world.clock.seconds()
        if holder.renewal is None:
            return
        if (early_s := holder.renewal.asked_s + TTL_S - now_s) > 0:
            raise Violation(
                f"invariant 31: the lease of a client on node {holder.node.node_id} expired {early_s:.3f} s early"
            )
        self._suspensions.check_expiry(holder.lease, TTL_S, holder.renewal)


def _commands(flight: Flight) -> Iterator[object]:
    """Yield the commands that a flight has for the key-value store."""
    names = chain.from_iterable(repeat(label.rm, label.count) for label in labels_of(flight))
    for rm, payload in zip(names, flight.items, strict=False):
        if rm == "kv":
            yield decode_operation(payload)
