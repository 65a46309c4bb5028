"""The resource managers of a booking run. Each copy reports its calls to the check."""

from collections.abc import Callable

import msgspec
from twisted.internet.defer import Deferred
from zope.interface import implementer

from tests.simulation.bookings.checks import BookingCheck
from tests.simulation.bookings.history import SEATS, Booking, taken_by
from txvbcast.builtin.external.manager import ExternalManager
from txvbcast.interfaces import IResourceManager, PrepareAnswer, Refused, Run, Tx
from txvbcast.kv.manager import KeyValueManager
from txvbcast.sim.base.managers import SimManager
from txvbcast.wire.kv import Put, decode_operation

#: For one seat in this many, a reservation causes only a temporary refusal.
RETRIED_SEATS = 3


@implementer(IResourceManager)
class BookingManager(SimManager):
    """A manager that reserves a seat exclusively from its yes vote on. It knows nothing about request IDs.

    :ivar node_id: the node that runs this copy, or is its home.
    :ivar later: schedules a slow vote. None makes the manager vote immediately.
    :ivar reserves_late: whether a slow vote looks at the seat at its end, so that votes overtake each other.
    :ivar applied: the committed transactions, in order.
    :ivar reserved: the prepared transactions, by flight and index.
    """

    retried_seats = RETRIED_SEATS
    txvbcast_write_sums: Callable[[Tx], tuple[int, int] | None] | None = None

    def __init__(self, name: str, check: BookingCheck) -> None:
        self.name = name
        self.required_mode = "2pc" if name == SEATS else "broadcast"
        self.applied_seq = 0
        self.node_id = 0
        self.later: Callable[[Callable[[], None]], object] | None = None
        self.reserves_late = False
        self.applied: list[Booking] = []
        self.reserved: dict[tuple[str, int], Booking] = {}
        self._voting: set[tuple[str, int]] = set()
        self._check = check

    def prepare(self, tx: Tx) -> PrepareAnswer | Deferred[PrepareAnswer]:
        """Reserve the seat, unless it is reserved or sold."""
        self._check.prepared(self.node_id, Booking.decode(tx.payload), tx)
        self._voting.add((tx.flight, tx.index))
        if self.later is None:
            return self._vote(tx)
        early = None if self.reserves_late else self._vote(tx)
        vote: Deferred[PrepareAnswer] = Deferred()
        self.later(lambda: vote.callback(self._vote(tx) if early is None else early))
        return vote

    def _vote(self, tx: Tx) -> PrepareAnswer:
        if (tx.flight, tx.index) not in self._voting:
            return True  # already applied
        self._voting.remove((tx.flight, tx.index))
        booking = Booking.decode(tx.payload)
        for other in (*self.applied, *self.reserved.values()) if booking.seat else ():
            if other.seat == booking.seat:
                is_reserved = other in self.reserved.values()
                return Refused(taken_by(other.buyer), retry=is_reserved and booking.seat % self.retried_seats == 0)
        self.reserved[tx.flight, tx.index] = booking
        return True

    def commit(self, tx: Tx) -> bytes:
        """Sell the seat."""
        self._voting.discard((tx.flight, tx.index))
        self.reserved.pop((tx.flight, tx.index), None)
        self.applied.append(Booking.decode(tx.payload))
        self.applied_seq = tx.seq
        self._check.committed(self.applied[-1], tx)
        return tx.payload

    def abort(self, tx: Tx) -> None:
        """Release the seat."""
        self.reserved.pop((tx.flight, tx.index), None)

    def snapshot(self) -> bytes:
        """Serialize the committed transactions."""
        return msgspec.msgpack.encode(self.applied)

    def restore(self, state: bytes, seq: int) -> None:
        """Replace the committed transactions."""
        self.applied, self.applied_seq = msgspec.msgpack.decode(state, type=list[Booking]), seq


class ExternalSeats(ExternalManager):
    """The node's side of an external :class:`BookingManager` that sells seats."""


class RequiredSeats(ExternalSeats):
    """The node's side of an external seller whose vote is required."""

    required_mode = "2pc"


class ExternalPayments(ExternalManager):
    """The node's side of an external :class:`BookingManager` that needs only a default vote."""


class SeatStore(KeyValueManager):
    """The built-in store with one key for each sold seat. Its refusals name the buyer who has the seat."""

    required_mode = "2pc"

    def __init__(self, check: BookingCheck) -> None:
        super().__init__(SEATS)
        self.node_id = 0
        self._booking_check = check
        self._buyers: dict[int, int] = {}  # the latest buyer who has reserved each seat

    def prepare_many(self, run: Run) -> list[PrepareAnswer]:
        votes = super().prepare_many(run)
        for offset, tx in enumerate(run):
            if booking := _booking_of(tx):
                self._booking_check.prepared(self.node_id, booking, tx)
                if votes[offset] is True:
                    self._buyers[booking.seat] = booking.buyer
                else:
                    is_sold = self.store.version(str(booking.seat))
                    buyers = self._booking_check.owners if is_sold else self._buyers
                    votes[offset] = Refused(taken_by(buyers[booking.seat]))
        return votes

    def commit_many(self, run: Run) -> list[bytes]:
        for tx in run:
            if booking := _booking_of(tx):
                self._booking_check.committed(booking, tx)
        return super().commit_many(run)


def _booking_of(tx: Tx) -> Booking | None:
    operation = decode_operation(tx.payload)
    return Booking.decode(operation.value) if isinstance(operation, Put) else None
