"""What a node counts of its work, for metrics and its page: one observation a flight, never one a transaction."""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Mapping
from typing import Final

import attrs

from txvbcast import errors
from txvbcast.wire.messages import Mode

#: The upper bounds of the latencies that are told apart, in seconds; one more count is for all above.
BOUNDS_S: Final = (0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.0, 2.0, 4.0, 8.0)

#: What becomes of transactions that are not committed, as far as a client hears, by the words of the HTTP interface.
FAILURES: Final[Mapping[type[errors.SubmissionError], str]] = {
    errors.Aborted: "aborted",
    errors.NoQuorum: "no-quorum",
    errors.Overloaded: "overloaded",
    errors.OutcomeUnknown: "outcome-unknown",
}


@attrs.define
class Latencies:
    """How long flights of one mode took, from their first transaction's coming to its answer.

    :ivar flights: how many took at most each of :data:`BOUNDS_S` and more than the one before; the last: longer.
    :ivar sum_s: of all of them.
    :ivar transactions: that they carried for clients of this node.
    """

    flights: list[int] = attrs.field(factory=lambda: [0] * (len(BOUNDS_S) + 1))
    sum_s: float = 0.0
    transactions: int = 0

    def observe(self, latency_s: float, transactions: int) -> None:
        """A flight is answered."""
        self.flights[bisect_left(BOUNDS_S, latency_s)] += 1
        self.sum_s += latency_s
        self.transactions += transactions


@attrs.define
class NodeMetrics:
    """All of it, since the process began.

    :ivar performed: transactions that this node has performed, whoever asked for them.
    :ivar committed: what its own clients waited for, by mode.
    :ivar failed: transactions that its own clients have not heard committed, by the values of :data:`FAILURES`.
    :ivar events: by kind; elections: in how many this node wanted to be master.
    """

    performed: int = 0
    committed: dict[Mode, Latencies] = attrs.field(factory=lambda: {mode: Latencies() for mode in Mode})
    failed: dict[str, int] = attrs.field(factory=lambda: dict.fromkeys(FAILURES.values(), 0))
    events: Counter[str] = attrs.field(factory=Counter)
    elections: int = 0

    def fail(self, error: errors.SubmissionError, transactions: int) -> None:
        """So many are answered with that."""
        self.failed[FAILURES[type(error)]] += transactions

    def note(self, kind: str, facts: Mapping[str, object]) -> None:
        """An event."""
        self.events[kind] += 1
        self.elections += facts.get("role") == "claiming"
