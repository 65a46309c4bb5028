"""Records of what the callers and the resource managers of a booking run have seen."""

from typing import Final, NamedTuple

import attrs

from txvbcast.errors import Committed, OutcomeUnknown, Settlement, SubmissionError

#: The names of the resource managers. Only the first one requires a vote.
SEATS: Final = "seats"
PAYMENTS: Final = "payments"


class Booking(NamedTuple):
    """The content of a transaction.

    :ivar seat: the seat to buy, or 0 for a payment, which conflicts with nothing.
    :ivar buyer: the number of the request.
    :ivar attempt: the offset of a payment's attempt, which tells a caller's retry from an automatic resend. It is 0
        for a seat, because the nodes also recognize a transaction by its payload.
    """

    seat: int
    buyer: int
    attempt: int

    def encode(self) -> bytes:
        """Return the payload."""
        return b"seat %d buyer %d attempt %d" % self

    @classmethod
    def decode(cls, payload: bytes) -> Booking:
        """Parse the result of :meth:`encode`."""
        return cls(*map(int, payload.split()[1::2]))


def taken_by(buyer: int) -> str:
    """Return the reason for refusing a seat that ``buyer`` has reserved or bought."""
    return f"buyer {buyer} has this seat"


@attrs.frozen
class SeenVote:
    """A call of ``prepare`` on the copy of a manager that belongs to node ``node_id``."""

    node_id: int
    booking: Booking
    flight: str
    at_s: float


class LogPosition(NamedTuple):
    """The entry, the flight and the position in that flight of a committed transaction."""

    seq: int
    flight: str
    offset: int


@attrs.define(eq=False)
class BookingAttempt:
    """One call of ``submit``.

    :ivar via: the node or the client that was called.
    :ivar answer: the result or error, or None while the caller is waiting.
    :ivar began_at_seq: the number of committed entries at the time of the call.
    :ivar ended_at_seq: the number of committed entries at the time of the answer.
    """

    booking: Booking
    via: str
    began_s: float
    began_at_seq: int
    timeout_s: float
    answer: Committed | SubmissionError | None = None
    ended_s: float = 0.0
    ended_at_seq: int = 0

    @property
    def has_failed(self) -> bool:
        """Whether the caller has learned that this attempt has no effect."""
        return not isinstance(self.answer, Committed | OutcomeUnknown | None)

    def __str__(self) -> str:
        answer = "no response" if self.answer is None else f"{self.answer!r} at {self.ended_s:.4f} s"
        return f"through {self.via} at {self.began_s:.4f} s, timeout {self.timeout_s:g} s: {answer}"


@attrs.frozen
class SeenSettlement:
    """A final outcome that a caller has received, from ``settle`` or for an attempt with a settled ID.

    :ivar has_since: whether the call had the ``since`` of the request's first attempt.
    :ivar began_at_seq: the number of committed entries at the time of the call.
    :ivar ended_at_seq: the number of committed entries at the time of the answer.
    """

    answer: Settlement
    via: str
    has_since: bool
    began_at_seq: int
    ended_at_seq: int

    def __str__(self) -> str:
        since = "with" if self.has_since else "without"
        return f"through {self.via} {since} since, from seq {self.began_at_seq} to {self.ended_at_seq}: {self.answer}"


@attrs.define(eq=False)
class BookingRequest:
    """A purchase or a payment, with all attempts at it.

    :ivar request_id: the ID, or None until the client has reported the one that it generated.
    :ivar settles: whether its caller settles the ID after an unknown outcome, where others only resubmit.
    :ivar since: a seq that was committed before the first attempt, or None until the caller has learned one.
    :ivar applied: the transactions that a manager has committed.
    :ivar is_finished: whether its caller has a definite result, and will not resubmit it.
    """

    seat: int
    buyer: int
    request_id: str | None
    settles: bool = False
    since: int | None = None
    attempts: list[BookingAttempt] = attrs.field(factory=list)
    settlements: list[SeenSettlement] = attrs.field(factory=list)
    votes: list[SeenVote] = attrs.field(factory=list)
    applied: dict[Booking, LogPosition] = attrs.field(factory=dict)
    is_finished: bool = False

    @property
    def seqs(self) -> list[int]:
        """The seqs at which this request was applied, in order."""
        return sorted(position.seq for position in self.applied.values())

    def __str__(self) -> str:
        lines = [f"buyer {self.buyer}, seat {self.seat}, request ID {self.request_id}:"]
        lines += [f"attempt {offset} {attempt}" for offset, attempt in enumerate(self.attempts)]
        lines += [f"settled {settlement}" for settlement in self.settlements]
        for flight in dict.fromkeys(vote.flight for vote in self.votes):
            votes = (f"node {vote.node_id} at {vote.at_s:.4f} s" for vote in self.votes if vote.flight == flight)
            lines.append(f"flight {flight} reached {', '.join(votes)}")
        lines += [f"flight {each.flight} was applied at seq {each.seq}" for each in self.applied.values()]
        return "\n  ".join(lines)
