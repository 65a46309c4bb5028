"""Keep a transaction from being refused for the reservation of its own earlier proposal.

A resource manager aborts a transaction only after it has answered ``prepare``. If the flight is fenced or withdrawn
before that, the next vote on the transaction waits. Since the answer may never come, the manager is asked anyway after
``response_timeout.normal``, but its refusal is then only temporary.
"""

from collections.abc import Iterator

import attrs

from txvbcast.config import FLIGHTS_MAX
from txvbcast.core.base.context import ReplicaContext
from txvbcast.wire.labels import Request, labels_of, requests
from txvbcast.wire.messages import Flight, FlightId, Refusal

#: The request ID or else the payload, by which a transaction is recognized in another flight.
_Transaction = Request | bytes


def _transactions(flight: Flight) -> Iterator[_Transaction]:
    return (request or payload for payload, request in zip(flight.items, requests(labels_of(flight)), strict=True))


def as_temporary(refusal: Refusal) -> Refusal:
    """Return the refusal of a transaction that may have met its own reservation. Clients see it at the deadline."""
    return Refusal(refusal.index, "timed out waiting for the vote on an earlier proposal", retry=True)


@attrs.define(eq=False)
class AbandonedVote:
    """The transactions of one abandoned flight, and the time until which new votes on them wait."""

    transactions: frozenset[_Transaction]
    until_s: float


@attrs.define(eq=False)
class AbandonedVotes:
    """The latest ``FLIGHTS_MAX`` flights that were abandoned while the resource managers were voting on them."""

    context: ReplicaContext
    pending: dict[FlightId, AbandonedVote] = attrs.field(factory=dict)

    def add(self, flight: Flight, is_retried: bool) -> None:
        """Record a flight that was abandoned during its vote. Unless it is retried, only its request IDs can recur."""
        transactions = frozenset(each for each in _transactions(flight) if is_retried or isinstance(each, Request))
        if transactions:
            until_s = self.context.now_s + self.context.config.response_timeout.normal_s
            self.pending[flight.id] = AbandonedVote(transactions, until_s)
        if len(self.pending) > FLIGHTS_MAX:
            del self.pending[next(iter(self.pending))]

    def _shared_with(self, flight: Flight) -> list[AbandonedVote]:
        its = frozenset(_transactions(flight) if self.pending else ())
        return [vote for vote in self.pending.values() if not its.isdisjoint(vote.transactions)]

    def delays(self, flight: Flight) -> bool:
        """Return whether the vote on ``flight`` must wait."""
        return any(self.context.now_s < vote.until_s for vote in self._shared_with(flight))

    def offsets_in(self, flight: Flight) -> frozenset[int]:
        """Return the offsets of the transactions in ``flight`` that may meet their own reservations."""
        earlier = {each for vote in self._shared_with(flight) for each in vote.transactions}
        its = _transactions(flight) if earlier else ()
        return frozenset(offset for offset, each in enumerate(its) if each in earlier)

    def on_dispatched(self, flight: Flight) -> None:
        """Forget the payloads of an applied flight, because an equal payload is another transaction from now on."""
        for vote in self._shared_with(flight):
            vote.transactions = vote.transactions.difference(flight.items)
