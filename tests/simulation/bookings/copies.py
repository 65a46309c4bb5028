"""Run a copy of each booking manager for every node, inside the node or as an external instance."""

import itertools
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from tests.simulation.bookings.checks import BookingCheck
from tests.simulation.bookings.groups import GroupedBookings
from tests.simulation.bookings.history import PAYMENTS, SEATS
from tests.simulation.bookings.managers import BookingManager, ExternalPayments, ExternalSeats, RequiredSeats, SeatStore
from tests.simulation.bookings.options import BookingOptions, Hosting
from tests.simulation.machines.loop_client import SimLoopClient
from txvbcast.builtin.external.first_uploads import FirstUploadMonitor
from txvbcast.builtin.external.grace import ReturnGrace
from txvbcast.builtin.external.guest_monitor import GuestMonitor
from txvbcast.builtin.external.upload_monitor import UploadMonitor
from txvbcast.client.effects import Effect
from txvbcast.errors import Committed
from txvbcast.sim.base.clock import NodeClock
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.client_links import ADDRESS, ClientLinks
from txvbcast.sim.cluster import Cluster
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.client_messages import ClientMessage
from txvbcast.wire.messages import Mode

#: The client numbers below this one are left to the callers.
FIRST_INSTANCE: Final = 100
#: The outbox at which an instance uploads a snapshot of the payments.
PAYMENTS_KEEP_BYTES: Final = 20_000


class Instance(SimLoopClient):
    """A process that serves one copy of the external manager."""

    def __init__(self, number: int, links: ClientLinks, addresses: Sequence[str], manager: BookingManager) -> None:
        super().__init__(number, links, addresses)
        self.manager = manager
        self._uploads: dict[str, int] = {}
        self._paused_until_s = 0.0
        self._unsent: deque[Callable[[], None]] = deque()
        self._unread: deque[Callable[[], None]] = deque()

    def pause(self, seconds: float) -> None:
        """Exchange no messages for a while, as during a long call of the manager. The connections stay open."""
        self._paused_until_s = self.clock.seconds() + seconds
        self.clock.callLater(seconds, self._resume)

    def _resume(self) -> None:
        while (held := self._unsent or self._unread) and not self._is_paused:
            held.popleft()()

    @property
    def _is_paused(self) -> bool:
        return self.clock.seconds() < self._paused_until_s - 1e-9

    def _run_effects(self, pending: list[Effect]) -> None:
        self._unsent.append(partial(super()._run_effects, pending))
        while self._unsent and not self._is_paused:
            self._unsent.popleft()()

    def opened(self, link: int) -> None:
        self._unread.append(partial(super().opened, link))
        self._resume()

    def closed(self, link: int, reason: str) -> None:
        self._unread.append(partial(super().closed, link, reason))
        self._resume()

    def _receive(self, link: int, message: ClientMessage) -> None:
        if link in self._links:  # it may have been closed during a pause
            super().received(link, message)

    def received(self, link: int, message: ClientMessage) -> None:
        self._unread.append(partial(self._receive, link, message))
        self._resume()

    def submit(
        self,
        rm: str,
        payload: bytes,
        mode: Mode | str = Mode.BROADCAST,
        timeout: float = 5.0,
        request_id: str | None = None,
    ) -> Deferred[Committed]:
        """Submit a part of a snapshot upload. A counter replaces the upload's random ID, so that runs repeat."""
        assert request_id is not None
        token, _, part = request_id.partition(".")
        name = f"{self.number}-{self._uploads.setdefault(token, len(self._uploads))}".zfill(len(token))
        return super().submit(rm, payload.replace(token.encode(), name.encode()), mode, timeout, f"{name}.{part}")


class ManagerCopies(SimObserver):
    """Gives every node except the witnesses its copies of the managers.

    :ivar on_manager: called with each new manager of a node, before the node sees it.
    """

    def __init__(self, options: BookingOptions, random: Random, check: BookingCheck, links: ClientLinks) -> None:
        self._options = options
        self._random = random
        self._check = check
        self._links = links
        self.on_manager: Callable[[object], None] = lambda manager: None
        self._reserves_late = random.random() < 0.5
        self._numbers = itertools.count(FIRST_INSTANCE)
        self._instances: dict[int, Instance] = {}  # by home
        self._graces: dict[SimNode, ReturnGrace] = {}

    def on_world(self, world: Cluster) -> None:
        super().on_world(world)
        world.further_managers = self._make_managers
        world.dedup_limits = self._options.dedup_limits

    def _make_managers(self) -> list[Any]:
        managers = self._new_managers()
        for manager in managers:
            self.on_manager(manager)
        return managers

    def _new_managers(self) -> list[Any]:
        options = self._options
        if options.group_commit:
            return [GroupedBookings(name, self._check, self._random) for name in (PAYMENTS, SEATS)]
        if not options.external_payments:
            return [BookingManager(PAYMENTS, self._check), *self._make_seats()]
        payments = ExternalPayments(PAYMENTS, PAYMENTS_KEEP_BYTES)
        return [payments, payments.state, *self._make_seats()]

    def _make_seats(self) -> list[Any]:
        options = self._options
        if options.hosting is Hosting.IN_PROCESS:
            return [BookingManager(SEATS, self._check)]
        if options.hosting is Hosting.KV_STORE:
            return [SeatStore(self._check)]
        kind = ExternalSeats if options.default_votes else RequiredSeats
        external = kind(SEATS, options.keep_bytes, options.away_waits, options.guests_vote)
        external.work_bytes = options.work_bytes
        return [external, external.state]

    def on_life(self, node: SimNode) -> None:
        for manager in node.managers:
            if isinstance(manager, BookingManager):
                self._place(manager, node.node_id, node.clock)
            elif isinstance(manager, SeatStore):
                manager.node_id = node.node_id
            elif isinstance(manager, ExternalSeats):
                driver = node.driver
                self._graces[node] = ReturnGrace([manager.votes], driver.events, node.clock, driver.view.state)
                UploadMonitor([manager.state], node.clock)  # it ends with the node's clock
                FirstUploadMonitor([manager], driver, node.clock)
                GuestMonitor([manager], node.clock)
                if node.node_id not in self._instances:
                    self._start(node.node_id, BookingManager(SEATS, self._check))
            elif isinstance(manager, ExternalPayments):
                UploadMonitor([manager.state], node.clock)
                FirstUploadMonitor([manager], node.driver, node.clock)
                GuestMonitor([manager], node.clock)

    def on_stop(self, node: SimNode) -> None:
        if node in self._graces:
            self._graces.pop(node).stop()

    def on_death(self, node: SimNode) -> None:
        if self._random.random() < 0.5:  # the whole machine has crashed
            down_s, keeps_data = self._random.choice([0.05, 0.5]), self._random.random() < 0.5
            self.world.clock.post(0.0, self.restart_instance, node.node_id, down_s, keeps_data)

    def _place(self, manager: BookingManager, node_id: int, clock: NodeClock) -> None:
        manager.node_id, manager.reserves_late = node_id, self._reserves_late
        if vote_s := self._options.seat_vote_s:
            manager.later = lambda vote: clock.callLater(vote_s * self._random.random() ** 2, vote)

    def restart_instance(self, home: int, down_s: float, keeps_data: bool) -> None:
        """Kill a node's instance, if one is running. The next one has no reservations."""
        instance = self._instances.get(home)
        if instance is None or not instance.clock.is_running:
            return
        instance.kill()
        manager = BookingManager(SEATS, self._check)
        if keeps_data:
            manager.restore(instance.manager.snapshot(), instance.manager.applied_seq)
        self.world.clock.post(down_s, self._start, home, manager)

    def _start(self, home: int, manager: BookingManager) -> None:
        addresses = [f"tcp:{ADDRESS.format(each)}" for each in dict.fromkeys([home, *self.world.disks])]
        instance = self._instances[home] = Instance(next(self._numbers), self._links, addresses, manager)
        self._place(manager, home, instance.clock)
        if self._options.default_votes:
            manager.required_mode = "broadcast"

        def stopped(failure: Failure) -> None:
            self.world.violated(Violation(f"the instance of node {home} stopped: {failure.getTraceback()}"))

        instance.clock.callLater(0.0, lambda: Deferred.fromCoroutine(instance.serve(manager)).addErrback(stopped))

    def unfinished(self) -> Iterator[str]:
        """Describe each copy that holds a reservation, or has not applied exactly the committed transactions."""
        serving = self.world.serving
        copies = [each for node in serving.values() for each in node.managers if isinstance(each, BookingManager)]
        copies += [instance.manager for home, instance in self._instances.items() if home in serving]
        requests = self._check.requests.values()
        committed = sorted((position, booking) for each in requests for booking, position in each.applied.items())
        for copy in copies:
            if copy.reserved:
                yield f"invariant 18: the manager {copy.name} of node {copy.node_id} still holds {copy.reserved}"
            if copy.applied != [booking for _, booking in committed if bool(booking.seat) == (copy.name == SEATS)]:
                yield f"invariant 21: the manager {copy.name} of node {copy.node_id} differs from the other copies"
