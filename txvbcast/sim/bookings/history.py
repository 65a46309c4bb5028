"""Records of what the callers and the resource managers of a booking run have seen."""

from __future__ import annotations

from typing import Final, NamedTuple

import attrs

from txvbcast.errors import Committed, OutcomeUnknown, SubmissionError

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


@attrs.define(eq=False)
class BookingRequest:
    """A purchase or a payment, with all attempts at it.

    :ivar request_id: the ID, or None until the client has reported the one that it generated.
    :ivar applied: the transactions that a manager has committed.
    :ivar is_finished: whether its caller has a definite result, and will not resubmit it.
    """

    seat: int
    buyer: int
    request_id: str | None
    attempts: list[BookingAttempt] = attrs.field(factory=list)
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
        for flight in dict.fromkeys(vote.flight for vote in self.votes):
            votes = (f"node {vote.node_id} at {vote.at_s:.4f} s" for vote in self.votes if vote.flight == flight)
            lines.append(f"flight {flight} reached {', '.join(votes)}")
        lines += [f"flight {each.flight} was applied at seq {each.seq}" for each in self.applied.values()]
        return "\n  ".join(lines)
