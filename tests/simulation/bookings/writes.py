"""Let the sellers of seats report their writes as SQL managers do, and check the comparison of votes (invariant 8)."""

from collections import defaultdict
from functools import partial
from random import Random
from typing import Final

from tests.simulation.bookings.checks import BookingCheck
from tests.simulation.bookings.history import SEATS, Booking
from tests.simulation.bookings.managers import BookingManager
from txvbcast.interfaces import Tx
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.sql.write_sums import Basis, WriteLog, WriteSums
from txvbcast.wire.levels import COMPARED_VOTES_LEVEL
from txvbcast.wire.messages import Entry

#: The fraction of the buyers for whom some nodes write a value of their own.
CARELESS_SHARE: Final = 0.3
#: The fraction of the processes that run a later version of the application, which has another statement.
UPGRADED_SHARE: Final = 0.15


class ReportedWrites(SimObserver):
    """A model of what ``apply`` writes, which depends on the node's position, and for careless buyers on the node.

    :ivar is_careless: whether new buyers can be careless.
    """

    def __init__(self, random: Random, check: BookingCheck) -> None:
        self.is_careless = True
        self._random, self._check = random, check
        self._odd_nodes: dict[int, int] = {}  # by buyer, the node whose value differs, or 0
        # By flight, index and node: the basis and value of each run, or None if the coordinator need not count it.
        self._runs: dict[tuple[str, int], dict[int, list[tuple[object, bool] | None]]] = defaultdict(dict)

    def attach(self, manager: object) -> None:
        """Give a new seller of seats the attribute through which its node gets the checksums."""
        if isinstance(manager, BookingManager) and manager.name == SEATS:
            manager.txvbcast_write_sums = partial(self._write, manager, self._random.random() < UPGRADED_SHARE)

    def _write(self, manager: BookingManager, is_upgraded: bool, tx: Tx) -> WriteSums | None:
        booking, position, node_id = Booking.decode(tx.payload), len(manager.applied), manager.node_id
        if booking.buyer not in self._odd_nodes:
            is_careless = self.is_careless and self._random.random() < CARELESS_SHARE
            self._odd_nodes[booking.buyer] = self._random.choice(sorted(self.world.nodes)) if is_careless else 0
        if is_odd := self._odd_nodes[booking.buyer] == node_id:
            self._check.careless.add(booking.buyer)
        run = ((position, is_upgraded), is_odd) if self._must_count(node_id, tx) else None
        self._runs[tx.flight, tx.index].setdefault(node_id, []).append(run)

        values, log = [booking.seat, booking.buyer, position, "odd" if is_odd else "even"], WriteLog()
        self._random.shuffle(values)
        log.add("INSERT INTO seats", [values])
        if is_upgraded:
            log.add("UPDATE totals", [position])
        return Basis(position, 0).advance(tx.payload, log)

    def _must_count(self, node_id: int, tx: Tx) -> bool:
        """Return whether the flight cannot commit without the vote that a node is about to send with its checksums."""
        origin, _, number = map(int, tx.flight.split("."))
        coordinator = self.world.nodes.get(origin)
        if coordinator is None or not coordinator.running:
            return False
        replica = coordinator.driver.replica
        flight, table = replica.coordinator.in_progress.get(number), replica.journal.dispatched_table
        level = self.world.nodes[node_id].driver.view.dispatched_table.level
        return flight is not None and node_id in flight.core.waiting & table.normal and level >= COMPARED_VOTES_LEVEL

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        if dead or (flight := entry.flight) is None:
            return
        name = f"{flight.id.origin}.{flight.id.incarnation}.{flight.id.number}"
        for index in range(len(flight.items)) if flight.indices is None else flight.indices:
            # After a repeated vote, it is not known which one has counted.
            runs = {runs[0] for runs in self._runs.pop((name, index), {}).values() if len(runs) == 1}
            if any((basis, not is_odd) in runs for basis, is_odd in filter(None, runs)):
                problem = f"transaction {index} of flight {name} was applied, although its voters' writes differ"
                self.world.violated(Violation(f"invariant 8: {problem}"))
