"""A booking manager with a database and group commit, so that booking runs cover rival queues and groups."""

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from itertools import islice
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred, gatherResults, maybeDeferred
from zope.interface import implementer

from tests.simulation.bookings.checks import BookingCheck
from tests.simulation.bookings.history import Booking
from tests.simulation.bookings.managers import BookingManager
from txvbcast.interfaces import IDatabaseResourceManager, PrepareAnswer, Refused, Tx
from txvbcast.sim.base.violations import Violation

#: The fraction of processes that run without group commit.
SINGLE_SHARE: Final = 0.15
#: The fraction of a coordinator's own votes that its database fails.
OWN_FAULT_SHARE: Final = 0.05


@implementer(IDatabaseResourceManager)
class GroupedBookings(BookingManager):
    """A manager that commits a random number of the following transactions with each one.

    It checks invariant 59: the node then asks for exactly those commits, before any vote, snapshot or restore.

    :ivar results: the objects that this copy has returned since its last restore, by seq and value.
    """

    retried_seats = 1

    def __init__(self, name: str, check: BookingCheck, random: Random) -> None:
        super().__init__(name, check)
        self.txvbcast_groups = None if random.random() < SINGLE_SHARE else self
        self.following: Iterable[Tx] = ()
        self.is_staying: Callable[[], bool] = lambda: True
        self.is_delegating = False
        self.results: dict[tuple[int, bytes], bytes] = {}
        self._random = random
        self._early: deque[Tx] = deque()
        self._own_faults: set[tuple[str, int]] = set()

    def start(self, database_status: object) -> None:
        """Do nothing, because the rows end with the process."""

    def stop(self) -> None:
        """Do nothing."""

    def drop_votes(self) -> None:
        """Do nothing, because a vote holds no lock."""

    def keys_of(self, payload: bytes) -> frozenset[Hashable]:
        """Return the seat, or a payment's own key."""
        return frozenset([Booking.decode(payload).seat or payload])

    def stands_for(self, method: object) -> bool:
        """Return whether this copy acts like a manager without overrides, which those with an odd node ID do."""
        return bool(self.node_id % 2)

    def prepare_all(self, txs: Sequence[Tx]) -> Deferred[list[Any]]:
        """Return all votes at once."""
        return gatherResults([maybeDeferred(self.prepare, tx) for tx in txs])

    def take_committed(self, tx: Tx) -> Any:
        """Return the result of a transaction that was part of the previous group."""
        return self.commit(tx) if self._early else None

    def is_own_fault(self, flight: str, index: int) -> bool:
        """Return whether a refusal was injected."""
        return (flight, index) in self._own_faults

    def prepare(self, tx: Tx) -> PrepareAnswer | Deferred[PrepareAnswer]:
        self._expect(None)
        is_faulty = tx.flight.startswith(f"{self.node_id}.") and self._random.random() < OWN_FAULT_SHARE
        self.is_delegating = is_faulty and self._random.random() < 0.5
        if not is_faulty:
            return super().prepare(tx)
        self._own_faults.add((tx.flight, tx.index))
        return Refused("the vote timed out", retry=True)

    def commit(self, tx: Tx) -> Any:
        """Apply a group, unless the transaction was part of the previous one."""
        result = self.results[tx.seq, tx.payload] = bytes(bytearray(tx.payload))  # no other copy has this object
        if self._early:
            self._expect(tx)
            self._early.popleft()
            return result
        self._early += islice(self.following, self._random.choice([0, 2, 100, 100]))
        for each in (tx, *self._early):
            super().commit(each)
        self._check.early_commits += len(self._early)
        if self.later is None:
            return result
        committed: Deferred[bytes] = Deferred()
        self.later(lambda: committed.callback(result))
        return committed

    def snapshot(self) -> bytes:
        self._expect(None)
        return super().snapshot()

    def restore(self, state: bytes, seq: int) -> None:
        self._expect(None)
        self.results.clear()
        super().restore(state, seq)

    def _expect(self, tx: Tx | None) -> None:
        if self._early and self._early[0] != tx:
            problem = f"node {self.node_id} has committed {self._early[0]} in a group, but its next call is another"
            self._check.world.violated(Violation(f"invariant 59: {problem}"))
