"""Assemble the managers, callers, faults and checks of a booking run."""

from collections.abc import Iterator
from random import Random

from tests.simulation.bookings.callers import Callers
from tests.simulation.bookings.checks import BookingCheck, SessionAges
from tests.simulation.bookings.contests import Contests
from tests.simulation.bookings.copies import ManagerCopies
from tests.simulation.bookings.forwards import OwnResults, Pauses
from tests.simulation.bookings.history import BookingRequest
from tests.simulation.bookings.options import BookingOptions, Hosting
from tests.simulation.bookings.payments import PaymentInstances
from tests.simulation.bookings.writes import ReportedWrites
from tests.simulation.faults.injection import FaultInjector
from txvbcast.builtin.external.grace import GRACE_S
from txvbcast.sim.client_links import ClientConditions, ClientLinks
from txvbcast.sim.observer import SimObserver


class BookingRun:
    """The booking workload of one random run.

    :ivar observers: the parts that must be added to the cluster before its nodes start.
    """

    def __init__(self, seed: int, options: BookingOptions, conditions: ClientConditions) -> None:
        ages = SessionAges()
        self.check = BookingCheck(ages)
        self._options = options
        self._links = ClientLinks(Random(f"booking connections {seed}"), conditions)
        self._copies = ManagerCopies(options, Random(f"booking managers {seed}"), self.check, self._links)
        self._callers = Callers(options, Random(f"booking callers {seed}"), self.check, self._links)
        self._unopposed: list[BookingRequest] = []
        self.own_results = OwnResults()
        self.observers: tuple[SimObserver, ...] = (ages, self.check, self._links, self._copies, self._callers)
        self._payments = PaymentInstances(options.seat_vote_s, Random(f"payments {seed}"), self.check, self._links)
        self.observers += (self._payments,)
        self._writes = ReportedWrites(Random(f"booking writes {seed}"), self.check)
        if options.reports_writes:
            self._copies.on_manager = self._writes.attach
            self.observers += (self._writes,)
        if options.group_commit:
            self.check.has_rival_queues = True
            self.check.on_result = self.own_results.on_result
            self.observers += (self.own_results, Pauses())

    def run(self, injector: FaultInjector, until_s: float) -> None:
        """Sell seats under faults until the given virtual time. The open requests continue afterwards."""
        contests = Contests(self._options, injector, self._callers, self._copies)
        injector.world.observers.add(contests)
        self.check.on_vote = contests.voted
        self._callers.begin()
        if self._options.external_payments:
            self._payments.begin()
        contests.run(until_s)
        self._writes.is_careless = False
        self._callers.stop()
        self._payments.stop()
        self._links.stop_faults()

    def buy_unopposed(self) -> None:
        """Ask for one new seat per node. The cluster has recovered, so each must be sold."""
        if self._options.hosting is Hosting.EXTERNAL:  # a node may refuse until its instance is back
            self.check.world.run(self._links.conditions.clog_s + GRACE_S)
        self._unopposed = [self._callers.buy(self._callers.new_seat(), node_id) for node_id in self.check.world.serving]

    def unfinished(self) -> Iterator[str]:
        """Describe everything that must still happen after the faults have ended."""
        yield from self._callers.unfinished()
        yield from self._copies.unfinished()
        yield from self._payments.unfinished()
        for request in self._unopposed:
            if not request.seqs:
                yield f"invariant 15: a free seat is not sold\n{request}"
