"""A node's counters for metrics and the dashboard. Latency is measured once per log entry, not per transaction."""

from bisect import bisect_left
from collections import Counter
from collections.abc import Mapping
from typing import Final

import attrs

from txvbcast import errors
from txvbcast.events import Event
from txvbcast.node.peer_traffic import PeerCounters
from txvbcast.runtime.histogram import Histogram, doubling
from txvbcast.wire.messages import Claim, ClaimWhy, Mode
from txvbcast.wire.problems import ProblemKind

#: The upper bounds of the latency buckets in seconds. A final bucket counts everything above them.
BOUNDS_S: Final = (0.0005, 0.001, 0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.128, 0.256, 0.512, 1.0, 2.0, 4.0, 8.0)

#: The upper bounds of the buckets for the duration of disk writes, which are also etcd's.
DISK_BOUNDS_S: Final = doubling(0.001, 14)

#: The metric label for each kind of failed transaction. The labels match the HTTP API's problem names.
FAILURES: Final[Mapping[type[errors.SubmissionError], ProblemKind]] = {
    errors.Aborted: "aborted",
    errors.Vetoed: "aborted",
    errors.NoQuorum: "no-quorum",
    errors.Overloaded: "overloaded",
    errors.OutcomeUnknown: "outcome-unknown",
}


@attrs.define
class Latencies:
    """A histogram of commit latency for one commit mode.

    Each flight (transaction batch) is one sample, measured from its first transaction's submission to the reply.

    :ivar flights: the non-cumulative count for each bucket of :data:`BOUNDS_S`, and then for all longer flights.
    :ivar sum_s: the sum of all latencies.
    :ivar transactions: the number of this node's client transactions in those flights.
    """

    flights: list[int] = attrs.field(factory=lambda: [0] * (len(BOUNDS_S) + 1))
    sum_s: float = 0.0
    transactions: int = 0

    def observe(self, latency_s: float, transactions: int) -> None:
        """Record the commit latency of one batch of transactions whose clients have received their replies."""
        self.flights[bisect_left(BOUNDS_S, latency_s)] += 1
        self.sum_s += latency_s
        self.transactions += transactions


@attrs.define
class NodeMetrics:
    """The counters of one node since its process started.

    :ivar performed: the number of transactions that this node has applied, wherever they were submitted.
    :ivar committed: the commit latencies of this node's clients, by mode.
    :ivar failed: the number of its clients' transactions that were not reported as committed, by the labels in
        :data:`FAILURES`.
    :ivar events: the number of events, by kind.
    :ivar elections: the number of elections in which this node was a candidate.
    :ivar master_changes: the number of ``master_changed`` events.
    :ivar failovers: the number of master changes that followed an election for lack of a master, not a handover.
    :ivar unannounced_pauses: the number of pauses and disk stalls that this node noticed outside an absence.
    :ivar disk_writes: the durations of the log store's writes, which the store records.
    :ivar peers: the traffic with each peer by node ID, which the network counts.
    """

    performed: int = 0
    committed: dict[Mode, Latencies] = attrs.field(factory=lambda: {mode: Latencies() for mode in Mode})
    failed: dict[ProblemKind, int] = attrs.field(factory=lambda: dict.fromkeys(FAILURES.values(), 0))
    events: Counter[str] = attrs.field(factory=Counter)
    elections: int = 0
    master_changes: int = 0
    failovers: int = 0
    unannounced_pauses: int = 0
    disk_writes: Histogram = attrs.field(factory=lambda: Histogram(DISK_BOUNDS_S))
    peers: Mapping[int, PeerCounters] = attrs.field(factory=dict)
    _is_failing_over: bool = attrs.field(default=False, init=False)
    _claimed_epoch: int = attrs.field(default=0, init=False)

    def fail(self, error: errors.SubmissionError, transactions: int) -> None:
        """Count transactions that failed with ``error``."""
        self.failed[FAILURES[type(error)]] += transactions

    def note(self, event: Event) -> None:
        """Count an event, and the election or failover that it reports."""
        self.events[event["kind"]] += 1
        if event["kind"] == "mastership" and event.get("role") == "claiming":
            self.elections += 1
            if event.get("before") != "claiming":  # a repeated claim has the same reason
                self._is_failing_over = event.get("before") == "probing"  # a handover needs no pre-vote
        elif event["kind"] == "master_changed":
            self.master_changes += 1
            self.failovers += self._is_failing_over
            self._is_failing_over = False

    def note_claim(self, claim: Claim) -> None:
        """Note another node's vote request, which tells whether the next master change is a failover."""
        if claim.epoch >= self._claimed_epoch:
            self._claimed_epoch, self._is_failing_over = claim.epoch, claim.why is ClaimWhy.SILENCE
