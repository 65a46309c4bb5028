"""Invariants 50 to 53 and 57: a veto, an abort and a settlement are final, and a request is applied once.

These checks know the callers' responses, the managers' calls and the request IDs in the log. They ask no node who its
voters are, what is in doubt or what it remembers.
"""

from collections import defaultdict
from collections.abc import Callable, Sequence

from tests.simulation.bookings.history import (
    Booking,
    BookingAttempt,
    BookingRequest,
    LogPosition,
    SeenSettlement,
    SeenVote,
    taken_by,
)
from txvbcast.core.base.effects import Effect, LevelReached
from txvbcast.core.base.inputs import Input
from txvbcast.core.transactions.retries import FIRST_DELAY_S, MARGIN_S
from txvbcast.errors import Aborted, Committed, OutcomeUnknown, Vetoed
from txvbcast.interfaces import Tx
from txvbcast.sim.base.violations import Violation
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver
from txvbcast.wire.labels import Request, labels_of, requests
from txvbcast.wire.levels import FINGERPRINTS_LEVEL, NUMBERED_FINGERPRINTS_LEVEL
from txvbcast.wire.messages import INT64_MAX, Entry
from txvbcast.wire.problems import FailureCode

#: Parts of the reasons for a manager's veto, for a node's veto in place of its instances, and for a deadline.
_CAUSES_OF_ABORTS = ("has this seat", "that serve", "could vote", "timed out", "never sent", "not sent again")
#: The name under which a campaign counts a limit that ``docs/design/group-commit.md`` states.
LATE_RETURN = "a return too late for a retry"


class SessionAges(SimObserver):
    """A record of the seqs at which so many other sessions and IDs had been used that a request could be forgotten.

    :ivar chosen: the request IDs that the callers have chosen.
    """

    def __init__(self) -> None:
        self.chosen: set[str] = set()
        self._seq = 0
        self._recent: dict[str, None] = {}  # least recently used first
        self._outlived: dict[str, list[int]] = defaultdict(list)
        self._traced: list[tuple[int, Request]] = []  # each use of an ID that may leave a fingerprint, with its seq
        self._untraced: set[Request] = set()  # the numbered IDs of which a use need not leave one
        self._fingerprints_seq = INT64_MAX  # the entries after it leave fingerprints
        self._numbered_seq = INT64_MAX  # a coordinator that has seen it marks the chosen IDs with a number

    def on_step(self, node: SimNode, event: Input, effects: Sequence[Effect]) -> None:
        for effect in effects if self._numbered_seq == INT64_MAX else ():
            if type(effect) is LevelReached and effect.level >= FINGERPRINTS_LEVEL:
                self._fingerprints_seq = min(self._fingerprints_seq, effect.seq)
                self._numbered_seq = effect.seq if effect.level >= NUMBERED_FINGERPRINTS_LEVEL else INT64_MAX

    def on_apply(self, node: SimNode, entry: Entry, dead: bool) -> None:
        if entry.seq <= self._seq or entry.flight is None or dead:
            return
        self._seq = entry.seq
        for label in labels_of(entry.flight):
            if label.session is not None:
                self._recent.pop(label.session, None)
                self._recent[label.session] = None
            for request in filter(None, requests([label])):
                must_be_marked = request.text in self.chosen and entry.flight.seen >= self._numbered_seq
                if not request.number or label.chosen or must_be_marked:
                    self._traced.append((entry.seq, request))
                else:
                    self._untraced.add(request)
        while len(self._recent) > self.world.dedup_limits.sessions:
            oldest = next(iter(self._recent))
            del self._recent[oldest]
            self._outlived[oldest].append(entry.seq)

    def may_be_forgotten(self, request_id: str | None, applied_seq: int, before_seq: int) -> bool:
        """Return whether the nodes were free to forget a request between two entries."""
        request = Request.parse(request_id or "")
        seqs = [seq for seq in self._outlived[request.session] if applied_seq <= seq < before_seq]
        if not seqs or request in self._untraced or seqs[0] <= self._fingerprints_seq:
            return bool(seqs)
        others = {each for seq, each in self._traced if applied_seq <= seq < before_seq} - {request}
        limits = self.world.dedup_limits
        older = limits.sessions if request.number else 0  # their fingerprints follow that of a numbered ID
        return len(others) + older >= limits.fingerprints


class BookingCheck(SimObserver):
    """Compares the responses of a booking run with its managers' calls.

    :ivar requests: all requests, by buyer.
    :ivar owners: the buyer of each sold seat.
    :ivar on_vote: called with a node's ID when its copy of a manager is asked for a seat.
    :ivar on_result: called with a node's ID when a caller has the response to a direct call of that node.
    :ivar early_commits: the number of transactions that copies have committed in an earlier one's group.
    :ivar careless: the buyers for whom a node has reported a value of its own among its writes.
    :ivar has_rival_queues: whether the managers have group commit, and refuse a reserved seat only temporarily.
    """

    def __init__(self, ages: SessionAges) -> None:
        self.requests: dict[int, BookingRequest] = {}
        self.owners: dict[int, int] = {}
        self.on_vote: Callable[[int], None] = lambda node_id: None
        self.on_result: Callable[[int, BookingRequest, BookingAttempt], None] = lambda node_id, request, attempt: None
        self.early_commits = 0
        self.has_rival_queues = False
        self.careless: set[int] = set()
        self._ages = ages
        self._returned_late: set[int] = set()

    def add(self, request: BookingRequest) -> None:
        """Record a request before its first attempt."""
        self.requests[request.buyer] = request
        if request.request_id is not None:
            self._ages.chosen.add(request.request_id)

    def prepared(self, node_id: int, booking: Booking, tx: Tx) -> None:
        """Record that a node's copy of a manager is asked to vote."""
        self.requests[booking.buyer].votes.append(SeenVote(node_id, booking, tx.flight, self.world.clock.seconds()))
        if booking.seat:
            self.on_vote(node_id)

    def committed(self, booking: Booking, tx: Tx) -> None:
        """Check a transaction that any copy of a manager applies."""
        request, position = self.requests[booking.buyer], LogPosition(tx.seq, tx.flight, tx.index)
        if request.applied.get(booking) == position:
            return
        if booking in request.applied and not booking.seat:
            self._fail(f"invariant 53: an automatic resend was applied again at seq {tx.seq}", request)
        elif request.seqs and not self._ages.may_be_forgotten(tx.request_id, request.seqs[-1], tx.seq):
            others = f"too few other IDs were used to exceed {self.world.dedup_limits}"
            self._fail(f"invariant 53: a retry was applied again at seq {tx.seq}, although {others}", request)
        request.applied[booking] = position
        if booking.seat and booking.seat in self.owners:
            first = self.requests[self.owners[booking.seat]]
            self._fail(f"invariant 50: seat {booking.seat} was sold twice", first, request)
        elif booking.seat:
            self.owners[booking.seat] = booking.buyer
        self.check(request)

    def check(self, request: BookingRequest) -> None:
        """Check the failures that a request's caller has received so far."""
        for booking in request.applied:
            if all(attempt.has_failed for attempt in request.attempts if attempt.booking == booking):
                self._fail("invariant 4: a transaction was applied, although it failed", request)
        for settlement in request.settlements:
            if not settlement.answer and not all(self._is_excused(request, settlement, seq) for seq in request.seqs):
                self._fail("invariant 57: a request was settled as not applied, but was applied", request)
        last = request.attempts[-1]  # an abort ends the request
        if not isinstance(last.answer, Aborted) or (request.settles and last.answer.code == FailureCode.SETTLED):
            return
        if request.seqs and self._ages.may_be_forgotten(request.request_id, request.seqs[0], last.ended_at_seq + 1):
            return  # to the nodes, it was a new request
        was_applied = any(seq <= last.began_at_seq for seq in request.seqs)
        if was_applied or any(_had_reached_a_voter(request, booking, last.began_s) for booking in request.applied):
            self._fail("invariant 51: a resubmission was aborted, but an earlier attempt committed", request)
        elif taken_by(request.buyer) in last.answer.reason:
            if self.has_rival_queues and _was_returned_late(request):
                self.world.exemptions[LATE_RETURN] += request.buyer not in self._returned_late
                self._returned_late.add(request.buyer)
                return
            self._fail("invariant 52: a request was aborted because its own attempt has the seat", request)
        elif "would write different values" in last.answer.reason and not isinstance(last.answer, Vetoed):
            if request.buyer not in self.careless:
                self._fail("invariant 52: a request was aborted for its writes, although they are correct", request)
        elif not any(cause in last.answer.reason for cause in _CAUSES_OF_ABORTS):
            self._fail("invariant 52: a request was aborted without a veto or a timeout", request)
        elif isinstance(last.answer, Vetoed) and _CAUSES_OF_ABORTS[0] not in last.answer.reason:
            self._fail("invariant 52: a request was reported as vetoed, but no manager has vetoed it", request)

    def _is_excused(self, request: BookingRequest, settlement: SeenSettlement, applied_seq: int) -> bool:
        """Return whether a request was applied only after the nodes were free to forget its settlement."""
        return self._ages.may_be_forgotten(request.request_id, settlement.began_at_seq, applied_seq)

    def on_end(self) -> None:
        """Check each reported commit. An external manager may apply it long after the response."""
        for request in self.requests.values():
            for attempt in request.attempts:
                if isinstance(attempt.answer, Committed) and attempt.answer.seq not in request.seqs:
                    raise Violation(f"invariant 3: a request was not applied at the reported seq\n{request}")
                code = attempt.answer.code if isinstance(attempt.answer, OutcomeUnknown) else ""
                if code == FailureCode.ALREADY_APPLIED and not request.seqs:
                    raise Violation(f"invariant 3: a request was reported as applied, but was not\n{request}")
            for answer in (settlement.answer for settlement in request.settlements if settlement.answer):
                if not request.seqs or (answer.committed is not None and answer.committed.seq not in request.seqs):
                    raise Violation(f"invariant 57: a request was not applied as its settlement says\n{request}")

    def _fail(self, problem: str, *requests: BookingRequest) -> None:
        self.world.violated(Violation("\n".join([problem, *map(str, requests)])))


def _had_reached_a_voter(request: BookingRequest, booking: Booking, before_s: float) -> bool:
    """Return whether a manager was asked to vote on a committed transaction by the time ``before_s``.

    A former flight of the same coordinator counts if only one attempt can explain both. That node's own vote on it does
    not, since the node may have been no voter any more.
    """
    flight = request.applied[booking].flight
    origin, incarnation, _ = flight.split(".")
    votes = [vote for vote in request.votes if vote.booking == booking and vote.at_s < before_s]
    if any(vote.flight == flight for vote in votes):
        return True
    is_single = sum(attempt.booking == booking and not attempt.has_failed for attempt in request.attempts) == 1
    peers_flights = (vote.flight for vote in votes if vote.node_id != int(origin))
    return is_single and any(each.startswith(f"{origin}.{incarnation}.") for each in peers_flights)


def _was_returned_late(request: BookingRequest) -> bool:
    """Return whether two nodes proposed the last attempt, and it was aborted when no time was left for a retry."""
    last = request.attempts[-1]
    coordinators = {vote.flight.partition(".")[0] for vote in request.votes if vote.at_s >= last.began_s}
    return len(coordinators) > 1 and last.began_s + last.timeout_s - last.ended_s <= MARGIN_S + FIRST_DELAY_S
