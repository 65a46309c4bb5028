"""Invariants 31 and 44: a lease ends neither early nor late, and is renewed if and only if it has not ended."""

from collections import defaultdict
from collections.abc import Container
from math import inf
from typing import Final

import attrs
from twisted.internet.defer import Deferred

from tests.simulation.checks.kv_model import KvModel, ModelLease
from tests.simulation.checks.renewal_waits import RenewalWaits
from tests.simulation.checks.suspensions import Renewal, Suspensions
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.kv_operations import LeaseCheckpoint
from txvbcast.wire.messages import Entry, KeepLeases, LeaseTime, Message

POLL_INTERVAL_S: Final = 0.23
#: The time beyond its TTL for which an abandoned lease may last in a cluster that has nothing else to do.
OVERDUE_S: Final = 3.0
#: Checkpoints count whole milliseconds.
ROUNDING_S: Final = 0.002


@attrs.define(eq=False)
class Lifetime:
    """The times of one grant of a lease.

    :ivar renewal: the latest successful request. A client may rely on the lease for one TTL from then.
    :ivar checkpoint: the remaining time that the log records, and has recorded since ``checkpointed_s``.
    :ivar idle_s: for how long the current master has been free to expire it, since the last request to renew it.
    """

    lease: ModelLease
    granted_s: float
    renewal: Renewal
    ended_s: float = inf
    idle_s: float = 0.0
    checkpoint: LeaseCheckpoint | None = None
    checkpointed_s: float = 0.0

    @property
    def promised_s(self) -> float:
        """The time until which a client may rely on the lease."""
        return self.renewal.asked_s + self.lease.ttl_s


class LeaseCheck(SimObserver):
    """Times the leases of a model. It must follow the observer that updates the model.

    :param ids: the leases to check. All requests to renew them must pass through :meth:`renewing`.
    :ivar live: those that exist.
    :ivar suspensions: an observer that the cluster needs too.
    :ivar waits: another such observer.
    """

    def __init__(self, model: KvModel, ids: Container[int]) -> None:
        self.live: dict[int, Lifetime] = {}
        self.suspensions = Suspensions()
        self.waits = RenewalWaits()
        self._renewals: list[tuple[SimNode, int]] = []
        self._asked_s: dict[tuple[SimNode, int], float] = {}  # the time of the latest of those requests
        self._model = model
        self._ids = ids
        self._lifetimes: dict[int, list[Lifetime]] = defaultdict(list)

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        world.clock.post(POLL_INTERVAL_S, self._poll)

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        now_s, leases = self.world.clock.seconds(), self._model.leases
        for number, lifetime in tuple(self.live.items()):
            if leases.get(number) is not lifetime.lease:
                self.live.pop(number).ended_s = now_s
                self._check_promise(number, lifetime)
                if lifetime.lease.has_expired:
                    self.suspensions.check_expiry(number, lifetime.lease.ttl_s, lifetime.renewal)
            elif lifetime.lease.checkpoint is not lifetime.checkpoint:
                lifetime.checkpoint, lifetime.checkpointed_s = lifetime.lease.checkpoint, now_s
                self._check_checkpoint(number, lifetime)
        for number, lease in leases.items():
            if number in self._ids and number not in self.live:
                self.live[number] = Lifetime(lease, now_s, self.suspensions.now())
                self._lifetimes[number].append(self.live[number])
        if entry.flight is None:  # a new term or an absence
            self._restart_waiting()

    def on_thaw(self, node: SimNode) -> None:
        self._restart_waiting()

    def on_delivery(self, sender: int, to: int, sent_s: float, message: Message, by_link: bool) -> None:
        if type(message) is KeepLeases and message.renews:  # it may arrive long after its client has given up
            for number in message.leases:
                self._note_renewal(number)

    async def renewing(self, node: SimNode, number: int, response: Deferred[LeaseTime]) -> LeaseTime:
        """Wait for the response to a renewal. Until then, the lease does not count as abandoned."""
        self._renewals.append((node, number))
        self._asked_s[node, number] = self.world.clock.seconds()
        self._note_renewal(number)
        try:
            return await response
        finally:
            self._renewals.remove((node, number))
            self.waits.on_answered(node, number)

    def _note_renewal(self, number: int) -> None:
        if number in self.live:
            self.live[number].idle_s = 0.0

    def check_response(self, node: SimNode, number: int, request: Renewal, time: LeaseTime, renews: bool) -> None:
        """Check the response to a request to renew a lease or to look it up."""
        asked_s = request.asked_s
        lifetimes = [each for each in self._lifetimes[number] if each.ended_s >= asked_s]
        if not time.full_s:
            if number in self.live and self.live[number].granted_s < asked_s:
                raise Violation(f"invariant 44: node {node.node_id} reported that the live lease {number} has ended")
        elif not any(each.lease.ttl_s == time.full_s for each in lifetimes):
            raise Violation(
                f"invariant 44: node {node.node_id} {'renewed' if renews else 'found'} lease {number} with {time}, but "
                f"no such lease has existed since the request at {asked_s:.3f} s"
            )
        elif renews and len(lifetimes) == 1:
            lifetimes[0].renewal = max(lifetimes[0].renewal, request, key=lambda each: each.asked_s)
            self._check_promise(number, lifetimes[0])
            self._check_checkpoint(number, lifetimes[0])

    def _check_checkpoint(self, number: int, lifetime: Lifetime) -> None:
        """Check that a master which took over when the checkpoint was written would keep the latest promise."""
        if lifetime.checkpoint is not None and number in self.live:
            short_s = lifetime.promised_s - lifetime.checkpointed_s - lifetime.checkpoint.left_ms / 1000
            if short_s > ROUNDING_S:
                raise Violation(
                    f"invariant 31: the log's checkpoint of lease {number} ends {short_s:.3f} s before the time that "
                    "a client was promised"
                )

    def _check_promise(self, number: int, lifetime: Lifetime) -> None:
        if lifetime.lease.has_expired and (early_s := lifetime.promised_s - lifetime.ended_s) > 0:
            raise Violation(f"invariant 31: lease {number} expired {early_s:.3f} s early")

    def _restart_waiting(self) -> None:
        for lifetime in self.live.values():
            lifetime.idle_s = 0.0

    def _needs_no_entry(self, node: SimNode, number: int) -> bool:
        """Return whether a node can neither be expiring a lease nor be changing its checkpoint."""
        lessor, lifetime = node.assembled.leases, self.live.get(number)
        if lessor is None or lessor.checkpoint_interval_ms or lifetime is None:
            return False
        return self._asked_s[node, number] < lifetime.promised_s

    def _poll(self) -> None:
        world = self.world
        world.clock.post(POLL_INTERVAL_S, self._poll)
        for node, number in self._renewals:
            if node.running:
                self._note_renewal(number)
        self.waits.poll(each for each in self._renewals if self._needs_no_entry(*each))
        if not self.live or not all(node.able for node in world.alive) or not world.settled():
            return
        master = world.nodes[world.master()].driver.replica
        if master.coordinator.pending or master.reads.pending:
            return
        for number, lifetime in self.live.items():
            lifetime.idle_s += POLL_INTERVAL_S
            if lifetime.idle_s > lifetime.lease.ttl_s + OVERDUE_S:
                raise Violation(
                    f"invariant 31: the abandoned lease {number} of {lifetime.lease.ttl_s} s has lasted for "
                    f"{lifetime.idle_s:.1f} s in a settled cluster"
                )
