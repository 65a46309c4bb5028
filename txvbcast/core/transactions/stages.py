"""The common interface of the parts of a coordinator that hold transactions without a result.

A pending transaction is in exactly one stage: a queue, a flight, an absent node's forward, a forward to the master's
rival queue, or the pending aborts. A query that omitted one could report an abort of a request that still commits.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import Protocol

import attrs

from txvbcast.core.transactions.flight_machines import CoordinatedFlight
from txvbcast.wire.labels import labels_without
from txvbcast.wire.messages import FlightId, Label


class TransactionStage(Protocol):
    """A part of the coordinator that holds pending transactions."""

    @property
    def count(self) -> int:
        """The number of its transactions that have no result yet."""

    def pending_tickets(self, among: Collection[int] | None) -> Iterable[int]:
        """Return the tickets of those transactions. If ``among`` is given, tickets outside it may be left out."""

    def pending_labels(self, asked: Sequence[Label], without: FlightId | None) -> Iterable[Label]:
        """Return the labels of its transactions that can still commit.

        :param asked: the requests of interest. The labels of others may be left out.
        :param without: a flight to leave out, with the transactions forwarded to its coordinator, which knows them.
        """

    def abandon(self, reason: str) -> None:
        """Report an unknown outcome for all of its transactions, and forget them."""


@attrs.define(eq=False)
class OwnFlights:
    """The flights that this node has proposed, as a :class:`TransactionStage`."""

    by_number: dict[int, CoordinatedFlight]

    @property
    def count(self) -> int:
        """The number of proposed transactions that have no result yet."""
        return sum([flight.core.waiting_clients for flight in self.by_number.values()])

    def pending_tickets(self, among: Collection[int] | None) -> Iterator[int]:
        """Yield the tickets of the proposed transactions that have no result yet."""
        return (tx_slice.ticket for flight in self.by_number.values() for _, tx_slice in flight.core.unanswered)

    def pending_labels(self, asked: Sequence[Label], without: FlightId | None) -> Iterator[Label]:
        """Yield the labels of the flights that await their commit, except those of finally refused transactions."""
        for flight in self.by_number.values():
            if flight.core.awaits_commit and flight.core.flight.id != without:
                yield from labels_without(flight.core.flight, flight.core.refusals.keys() - flight.core.temporary)

    def abandon(self, reason: str) -> None:
        """Report an unknown outcome for all proposed transactions."""
        for flight in self.by_number.values():
            flight.machine.rolled_back(reason)
        self.by_number.clear()
