"""Report the other attempts of a request that this node knows of, so that no coordinator aborts it too early.

An **attempt** is one submission of a request ID. Only the node that has an attempt knows when it has ended, because
that node proposes it again after a fence. The other nodes can only say whom to ask. See ``docs/protocol/finality.md``.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

import attrs
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.journal import Journal
from txvbcast.core.base.states import ParticipantPhase
from txvbcast.core.transactions.coordinator import Coordinator
from txvbcast.core.transactions.flight_machines import HeldFlight
from txvbcast.wire.labels import RequestIndex, may_be_chosen
from txvbcast.wire.messages import FINALITY_LEVEL, AskAttempts, Attempts, Flight, FlightId, Label, OtherAttempt

#: The number of fenced flights that are remembered for each coordinator. Beyond it, the oldest one is forgotten. The
#: value is a rough limit on memory.
FENCED_MAX = 256


def add_to_pending_votes(flight: Flight, held: Iterable[HeldFlight]) -> None:
    """Name a flight in the reports of the unanswered votes, because an asynchronous manager may prepare it first."""
    for each in held:
        if each.core.phase is ParticipantPhase.PREPARING and (report := each.core.attempts):
            shared = sorted(RequestIndex(each.core.flight.labels).shared_with(flight.labels))
            others = (*report.others, *(OtherAttempt(at, flight.id.origin, True) for at in shared))
            each.core.attempts = replace(report, others=tuple(dict.fromkeys(others)))


@attrs.define(eq=False)
class FencedFlight:
    """The request IDs of another node's fenced flight.

    :ivar ask_s: when to ask its coordinator whether they are still pending.
    """

    labels: tuple[Label, ...]
    ask_s: float


@attrs.define(eq=False)
class KnownAttempts:
    """Finds the attempts of given requests in this node's queues, and in the flights that were proposed to it.

    :ivar fenced: the fenced flights whose coordinators may still propose their transactions again.
    """

    context: ReplicaContext
    journal: Journal
    coordinator: Coordinator
    fenced: dict[FlightId, FencedFlight] = attrs.field(factory=dict)

    def for_vote(self, flight: Flight, held: Iterable[HeldFlight]) -> Attempts | UnsetType:
        """Return the report that belongs in the vote on ``flight``, or UNSET if it can hold no resubmission."""
        if self.journal.table.level < FINALITY_LEVEL or not any(map(may_be_chosen, flight.labels)):
            return UNSET
        return self.report(AskAttempts(flight.id, flight.labels), held)

    def report(self, query: AskAttempts, held: Iterable[HeldFlight]) -> Attempts:
        """Return the response to a query."""
        fid, index, me, journal = query.flight, RequestIndex(query.labels), self.context.me, self.journal
        found = {(at, me): False for at in index.shared_with(self.coordinator.pending_labels(fid))}
        for other, fenced in self.fenced.items():
            found |= {(at, other.origin): False for at in index.shared_with(fenced.labels)}
        for each in held:
            if each.id != fid and (shared := index.shared_with(each.core.flight.labels)):
                prepared = index.shared_with(each.core.prepared_labels)
                for at in shared:
                    found[at, each.id.origin] = found.get((at, each.id.origin), False) or at in prepared
        others = tuple([OtherAttempt(at, node, is_prepared) for (at, node), is_prepared in sorted(found.items())])
        seq = max(journal.applied, journal.table.cohort_since)
        return Attempts(fid, self.context.incarnation, journal.promised, seq, others, query.round)

    def on_fenced(self, flight: Flight) -> None:
        """Remember the request IDs of a fenced flight, until its coordinator reports that their attempts have ended."""
        origin = flight.id.origin
        if not flight.mode.voted or origin == self.context.me or self.journal.table.level < FINALITY_LEVEL:
            return
        if labels := tuple([label for label in flight.labels if label.session is not None]):
            self.fenced[flight.id] = FencedFlight(labels, self._next_query_s)
            its = [fid for fid in self.fenced if fid.origin == origin]
            if len(its) > FENCED_MAX:
                del self.fenced[min(its)]

    @property
    def _next_query_s(self) -> float:
        return self.context.now_s + self.context.config.heartbeat.timeout_s

    def on_report(self, peer: int, report: Attempts) -> None:
        """Forget a fenced flight if its coordinator has no attempt left, and this node has applied what it has."""
        if report.flight.origin != peer or report.flight not in self.fenced:
            return
        if report.seq <= self.journal.applied and all(other.node_id != peer for other in report.others):
            del self.fenced[report.flight]
        else:
            self.fenced[report.flight].ask_s = self._next_query_s

    def on_link(self, peer: int) -> None:
        """Repeat the queries that may have been lost with the previous link to ``peer``."""
        for fid, fenced in self.fenced.items():
            if fid.origin == peer:
                fenced.ask_s = self.context.now_s

    @property
    def has_queries(self) -> bool:
        """Whether a later tick has to query a coordinator."""
        return any(fenced.ask_s < inf for fenced in self.fenced.values())

    def on_tick(self) -> None:
        """Query the coordinators of the fenced flights. A paused one is asked only once."""
        for fid, fenced in tuple(self.fenced.items()):
            if not self.context.is_member(fid.origin):
                del self.fenced[fid]
            elif self.context.now_s >= fenced.ask_s:
                fenced.ask_s = inf
                self.context.send(fid.origin, AskAttempts(fid, fenced.labels))
