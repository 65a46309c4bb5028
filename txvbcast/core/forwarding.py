"""What clients hand to a node that is away but still runs: a normal member submits it, and sends back the answers.

The transactions are then that member's, under its flights and its timeouts, so they go on when
this node stops.  When the link to it is lost before it has answered, those that their client has
named are submitted again: they take effect once.  Of the others nobody knows.
"""

from __future__ import annotations

from collections.abc import Collection
from math import inf

import attrs
import msgspec

from txvbcast.core import slices
from txvbcast.core.context import ReplicaContext
from txvbcast.core.coverage import CoverageProbe
from txvbcast.core.effects import Effect, ReplyAborted, ReplyForwarded, ReplyOverloaded, ReplyUnknown, SubmissionSlice
from txvbcast.core.slices import Unanswered
from txvbcast.wire.labels import cut, neighbours
from txvbcast.wire.messages import (
    FlightId,
    Forward,
    ForwardCommitted,
    ForwardFailed,
    ForwardFailure,
    Label,
    Mode,
)

#: The lowest level of a program that submits for others.
FORWARD_LEVEL = 2


@attrs.define(eq=False)
class PendingFlight:
    """Transactions of clients that want the same and travel together.

    :ivar unanswered: whose they are.
    :ivar timeout_s: what these clients asked for; deadline_s: when the first of them wants to hear something.
    """

    mode: Mode
    timeout_s: float
    deadline_s: float
    items: tuple[bytes, ...]
    labels: tuple[Label, ...]
    unanswered: Unanswered


@attrs.define(eq=False)
class Forwarding:
    """What other members submit for this node's clients.

    :ivar in_progress: the batches that are not answered in full, each with the member that has it.
    :ivar refused_s: when a member last said that it is away itself.
    """

    context: ReplicaContext
    in_progress: dict[FlightId, tuple[int, PendingFlight]] = attrs.field(factory=dict)
    refused_s: dict[int, float] = attrs.field(factory=dict)

    @property
    def waiting_clients(self) -> int:
        """How many transactions are not answered yet."""
        return sum([slices.count(batch.unanswered) for _, batch in self.in_progress.values()])

    def choose(self, absent: Collection[int], master: int) -> int:
        """Who submits for this node: a normal member, the master if it is one; 0 for nobody."""
        able = [peer for peer in self.context.links if peer not in absent and self._takes(peer)]
        return master if master in able else min(able, default=0)

    def _takes(self, peer: int) -> bool:
        again_s = self.refused_s.get(peer, -inf) + self.context.config.heartbeat.interval_s
        identity = self.context.links[peer]
        return identity.level >= FORWARD_LEVEL and not identity.witness and self.context.now_s >= again_s

    def forward(self, to: int, name: FlightId, batch: PendingFlight) -> None:
        """Let that member submit a batch."""
        self.context.reach(CoverageProbe.FORWARDED_WHILE_AWAY)
        self.in_progress[name] = (to, batch)
        timeout_ms = max(1, int(1000 * self.context.answer_within_s(batch.deadline_s - self.context.now_s)))
        self.context.send(to, Forward(name, batch.mode, timeout_ms, batch.items, batch.labels))

    # --- what becomes of it ----------------------------------------------------------

    def on_refused(self, peer: int, name: FlightId) -> PendingFlight | None:
        """The member is away itself, and has done nothing: the batch, for somebody else."""
        self.refused_s[peer] = self.context.now_s
        _, batch = self.in_progress.pop(name, (0, None))
        return batch

    def on_committed(self, message: ForwardCommitted) -> None:
        """Some are committed."""
        place, results = message.place, message.results
        for first, share in self._answered(message.id, range(place, place + len(results))):
            begin = first - place
            its_results = results[begin : begin + share.count]
            self.context.out.append(ReplyForwarded(share, message.seq, message.index + begin, its_results))

    def on_failed(self, message: ForwardFailed) -> None:
        """Some are not, or nobody knows."""
        for places in neighbours(message.places):
            for _, share in self._answered(message.id, places):
                self.context.out.append(_failure(share, message))

    def _answered(self, name: FlightId, places: range) -> Unanswered:
        if name not in self.in_progress:
            return []  # its clients have long heard that nobody knows
        _, batch = self.in_progress[name]
        answered = slices.take(batch.unanswered, places.start, places.stop)
        if not batch.unanswered:
            del self.in_progress[name]
        return answered

    def lose(self, peer: int) -> list[PendingFlight]:
        """The link to that member is lost, and with it the answers; what may be submitted again."""
        lost = [name for name, (to, _) in self.in_progress.items() if to == peer]
        return [self._lose(name) for name in lost]

    def _lose(self, name: FlightId) -> PendingFlight:
        self.context.reach(CoverageProbe.FORWARDED_AND_LINK_LOST)
        to, batch = self.in_progress[name]
        pieces = [range(first, first + share.count) for first, share in batch.unanswered]
        named: Unanswered = []
        unnamed: Unanswered = []
        for (first, share), labels in zip(batch.unanswered, cut(batch.labels, pieces), strict=True):
            if all(label.session is not None for label in labels):
                named.append((first, msgspec.structs.replace(share, in_doubt=True)))
            else:
                unnamed.append((first, share))
        self.in_progress[name] = (to, attrs.evolve(batch, unanswered=unnamed))
        self._give_up(name, "the link to the node that submits it for this one is lost")
        return attrs.evolve(batch, unanswered=named)

    def on_tick(self) -> None:
        """Look at every deadline."""
        for name, (_, batch) in tuple(self.in_progress.items()):
            if self.context.now_s >= batch.deadline_s:
                self._give_up(name, "no answer in time from the node that submits it for this one")

    def _give_up(self, name: FlightId, reason: str) -> None:
        to, batch = self.in_progress.pop(name)
        if batch.unanswered:
            self.context.out.append(ReplyUnknown(tuple(share for _, share in batch.unanswered), reason, (to,)))


def _failure(share: SubmissionSlice, message: ForwardFailed) -> Effect:
    """What the client hears."""
    if message.kind is ForwardFailure.OUTCOME_UNKNOWN:
        return ReplyUnknown((share,), message.reason, message.who)
    if message.kind is ForwardFailure.OVERLOADED:
        return ReplyOverloaded((share,), message.reason)
    return ReplyAborted((share,), message.reason, message.who, no_quorum=message.kind is ForwardFailure.NO_QUORUM)
