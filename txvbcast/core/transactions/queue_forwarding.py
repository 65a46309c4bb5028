"""Pass the transactions of a rival queue to the master's, and take back those that it does not propose.

Unlike an absent node, the sender could have proposed them itself. The master's faults must therefore not fail them.
"""

from __future__ import annotations

import attrs
from msgspec.structs import replace

from txvbcast.core.base.context import ReplicaContext
from txvbcast.core.base.coverage import CoverageProbe
from txvbcast.core.base.effects import ReplyUnlessApplied, SubmissionSlice
from txvbcast.core.transactions.forwarding import TIMED_OUT, Forwarding, PendingFlight, with_since
from txvbcast.core.transactions.rival_queues import RivalQueues, traits_of
from txvbcast.core.transactions.slices import Unanswered
from txvbcast.wire.labels import neighbours
from txvbcast.wire.messages import INT64_MAX, FlightId, Forward, ForwardFailed, ForwardFailure

#: The master gets at least this share of a transaction's remaining time. The rest is for its response.
TIME_SHARE = 0.9


@attrs.define(eq=False)
class QueueForwarding:
    """Sends the forwards of rival queues, and handles their failures. ``forwarding`` keeps them like any other.

    :ivar cohort_since: the seq at which the cohort of the latest forward began.
    """

    context: ReplicaContext
    forwarding: Forwarding
    rivals: RivalQueues
    cohort_since: int = 0

    def renew_session(self, cohort_since: int) -> None:
        """Begin a new forward session when the voting members change.

        An absent member's forwards may have evicted the current one from the deduplication table.
        """
        if cohort_since != self.cohort_since:
            self.cohort_since = cohort_since
            self.forwarding.session.end()

    def send(self, master: int, flight_id: FlightId, batch: PendingFlight, since: int) -> None:
        """Forward a flight to the master's rival queue. Its ``fenced`` makes versions up to 0.9.0 refuse it."""
        batch.labels = tuple([with_since(label, since) for label in batch.labels])
        batch.forwarded_s = self.context.now_s
        self.forwarding.in_progress[flight_id] = master, batch
        timeouts_ms = tuple([self._timeout_ms(batch, tx_slice) for _, tx_slice in batch.unanswered])
        forward = Forward(flight_id, batch.mode, max(timeouts_ms), batch.items, batch.labels, INT64_MAX, timeouts_ms)
        self.context.send(master, forward)

    def _timeout_ms(self, batch: PendingFlight, tx_slice: SubmissionSlice) -> int:
        left_s = traits_of(tx_slice).deadline_s - batch.forwarded_s
        return max(1, int(1000 * max(self.context.answer_within_s(left_s), TIME_SHARE * left_s)))

    def on_failed(self, message: ForwardFailed) -> list[PendingFlight]:
        """Handle the failure of forwarded transactions, and return those that this node must propose itself."""
        master, batch = self.forwarding.in_progress.get(message.id, (0, None))
        if batch is None or not batch.rm:
            self.forwarding.on_failed(message)
            return []
        if message.kind in (ForwardFailure.OVERLOADED, ForwardFailure.NO_QUORUM):
            self.rivals.avoid(batch.rm, master)
            return [attrs.evolve(batch, unanswered=self._take(message.id, message.places))]
        waited_ms = 1000 * (self.context.now_s - batch.forwarded_s)
        if any(waited_ms >= self._timeout_ms(batch, each) for at, each in batch.unanswered if at in message.places):
            self.rivals.avoid(batch.rm, master)
        if message.kind is ForwardFailure.OUTCOME_UNKNOWN and not message.code:
            self._reply_from_own_log(batch, self._take(message.id, message.places), message.reason, message.who)
        else:
            self.forwarding.on_failed(message)
        return []

    def on_tick(self) -> None:
        """End the wait for each forwarded transaction at its own deadline."""
        now_s = self.context.now_s
        for flight_id, (master, batch) in tuple(self.forwarding.in_progress.items()):
            if batch.rm and (late := tuple(at for at, each in batch.unanswered if now_s >= traits_of(each).deadline_s)):
                self.context.reach(CoverageProbe.RIVAL_FORWARD_TIMED_OUT)
                self.rivals.avoid(batch.rm, master)
                self._reply_from_own_log(batch, self._take(flight_id, late), TIMED_OUT, (master,))

    def _take(self, flight_id: FlightId, offsets: tuple[int, ...]) -> Unanswered:
        return [each for run in neighbours(offsets) for each in self.forwarding.take_answered(flight_id, run)]

    def _reply_from_own_log(self, batch: PendingFlight, taken: Unanswered, reason: str, who: tuple[int, ...]) -> None:
        """Report the result from this node's own log, or else an unknown outcome.

        The master may have timed out only because its database is slow.
        """
        for at, tx_slice in taken:
            label, payload = batch.labels[at], batch.items[at]
            reply = ReplyUnlessApplied(replace(tx_slice, in_doubt=True), label, payload, INT64_MAX, reason, who)
            self.context.out.append(reply)
