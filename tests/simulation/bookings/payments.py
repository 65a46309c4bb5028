"""An external manager for the payments, whose few instances are stopped, started and paused at random.

Its transactions get a default vote, so each of them must have been accepted by an instance (invariant 8).
"""

import itertools
from collections.abc import Iterator
from random import Random
from typing import Final

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from tests.simulation.bookings.checks import BookingCheck
from tests.simulation.bookings.copies import Instance
from tests.simulation.bookings.history import PAYMENTS
from tests.simulation.bookings.managers import BookingManager, ExternalPayments
from txvbcast.interfaces import Tx
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.client_links import ADDRESS, ClientLinks
from txvbcast.sim.observer import SimObserver
from txvbcast.store.entry_lists import count_upto
from txvbcast.wire.labels import cut

#: The client numbers below this one are left to the callers and to the instances for seats.
FIRST_INSTANCE: Final = 10_000
#: The mean time between two faults of one instance, and their durations.
FAULT_EVERY_S: Final = 1.5
OUTAGES_S: Final = (0.0, 0.05, 0.5, 2.0, 5.0)


class PaymentCopy(BookingManager):
    """An instance's manager, which checks that each payment with a default vote has had one."""

    def __init__(self, check: BookingCheck, voted: set[tuple[str, int]]) -> None:
        super().__init__(PAYMENTS, check)
        self._voted = voted

    def _vote(self, tx: Tx) -> bool:
        self._voted.add((tx.flight, tx.index))
        return super()._vote(tx) is True

    def commit(self, tx: Tx) -> bytes:
        world = self._check.world
        flight = world.applied[count_upto(world.applied, tx.seq) - 1].flight
        assert flight is not None
        ((label,),) = cut(flight.labels, [range(tx.index, tx.index + 1)])
        precedes_level = bool(world.stored_log) and not label.instances
        if label.default_vote and not precedes_level and (tx.flight, tx.index) not in self._voted:
            world.violated(Violation(f"invariant 8: no instance has voted on the payment at seq {tx.seq}: {tx}"))
        return super().commit(tx)


class PaymentInstances(SimObserver):
    """Runs the instances. Most nodes are the home of none."""

    def __init__(self, vote_s: float, random: Random, check: BookingCheck, links: ClientLinks) -> None:
        self._vote_s = vote_s
        self._random = random
        self._check = check
        self._links = links
        self._numbers = itertools.count(FIRST_INSTANCE)
        self._voted: set[tuple[str, int]] = set()
        self._instances: dict[int, Instance] = {}  # by home
        self._is_calm = False

    def begin(self) -> None:
        """Start the instances and their faults. Call this after the nodes have started."""
        homes = [node_id for node_id in self.world.nodes if node_id not in self.world.witnesses]
        for home in self._random.sample(homes, min(len(homes), self._random.choice([1, 1, 2, 3]))):
            self._start(home, PaymentCopy(self._check, self._voted))

    def stop(self) -> None:
        """End the faults. Each stopped instance still returns."""
        self._is_calm = True

    def _start(self, home: int, manager: PaymentCopy) -> None:
        addresses = [f"tcp:{ADDRESS.format(each)}" for each in dict.fromkeys([home, *self.world.disks])]
        instance = self._instances[home] = Instance(next(self._numbers), self._links, addresses, manager)
        manager.node_id = home
        if self._vote_s:
            manager.later = lambda vote: instance.clock.callLater(self._vote_s * self._random.random() ** 2, vote)

        def stopped(failure: Failure) -> None:
            self.world.violated(Violation(f"the payments' instance of node {home} stopped: {failure.getTraceback()}"))

        Deferred.fromCoroutine(instance.serve(manager)).addErrback(stopped)
        self._disturb_later(home, 0.0)

    def _disturb_later(self, home: int, after_s: float) -> None:
        self.world.clock.post(after_s + self._random.expovariate(1 / FAULT_EVERY_S), self._disturb, home)

    def _disturb(self, home: int) -> None:
        if self._is_calm:
            return
        instance, seconds = self._instances[home], self._random.choice(OUTAGES_S)
        if self._random.random() < 0.5:
            self.world.note(f"payments' instance paused at node {home}")
            instance.pause(seconds)
            self._disturb_later(home, seconds)
            return
        self.world.note(f"payments' instance stopped at node {home}")
        instance.kill()
        manager = PaymentCopy(self._check, self._voted)
        if self._random.random() < 0.5:
            manager.restore(instance.manager.snapshot(), instance.manager.applied_seq)
        self.world.clock.post(seconds, self._start, home, manager)

    def unfinished(self) -> Iterator[str]:
        """Describe each instance that holds a reservation, or lacks a committed payment."""
        managers = (each for node in self.world.serving.values() for each in node.managers)
        outboxes = [each._outbox for each in managers if isinstance(each, ExternalPayments)]
        for home, instance in self._instances.items():
            copy = instance.manager
            if copy.reserved or not instance.clock.is_running:
                yield f"invariant 18: the payments' instance of node {home} is down, or still holds {copy.reserved}"
            if any(outbox.count_after(copy.applied_seq) for outbox in outboxes):
                yield f"invariant 21: the payments' instance of node {home} has not caught up"
