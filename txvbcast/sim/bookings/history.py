"""Records of what the callers and the resource managers of a booking run have seen."""

from __future__ import annotations

from typing import Final, NamedTuple

import attrs

from txvbcast.errors import Committed, SubmissionError

#: The names of the resource managers. Only the first one requires a vote.
SEATS: Final = "seats"
PAYMENTS: Final = "payments"


class Booking(NamedTuple):
    """The content of a transaction.

    :ivar seat: the seat to buy, or 0 for a payment, which conflicts with nothing.
    :ivar buyer: the number of the request.
    :ivar attempt: the offset of the caller's attempt. An automatic resend repeats it.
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
    flight: str
    at_s: float


@attrs.define(eq=False)
class BookingAttempt:
    """One call of ``submit``.

    :ivar via: the node or the client that was called.
    :ivar answer: the result or error, or None while the caller is waiting.
    :ivar log_length: the number of committed entries at the time of the answer.
    :ivar applied: the transaction's seq, flight and index, once a manager has committed it.
    """

    booking: Booking
    via: str
    began_s: float
    timeout_s: float
    answer: Committed | SubmissionError | None = None
    ended_s: float = 0.0
    log_length: int = 0
    votes: list[SeenVote] = attrs.field(factory=list)
    applied: tuple[int, str, int] | None = None

    def __str__(self) -> str:
        answer = "no response" if self.answer is None else f"{self.answer!r} at {self.ended_s:.4f} s"
        votes = "".join(f"; node {each.node_id} saw {each.flight} at {each.at_s:.4f} s" for each in self.votes[:12])
        applied = f"; {self.applied[1]} applied at seq {self.applied[0]}" if self.applied else ""
        return f"through {self.via} at {self.began_s:.4f} s, timeout {self.timeout_s:g} s: {answer}{votes}{applied}"


@attrs.define(eq=False)
class BookingRequest:
    """A purchase or a payment, with all attempts at it.

    :ivar request_id: the ID, or None until the client has reported the one that it generated.
    :ivar is_finished: whether its caller has a definite result, and will not resubmit it.
    """

    seat: int
    buyer: int
    request_id: str | None
    attempts: list[BookingAttempt] = attrs.field(factory=list)
    is_finished: bool = False

    @property
    def seqs(self) -> list[int]:
        """The seqs at which this request was applied, in order."""
        return sorted(attempt.applied[0] for attempt in self.attempts if attempt.applied)

    def __str__(self) -> str:
        attempts = "".join(f"\n  attempt {offset} {attempt}" for offset, attempt in enumerate(self.attempts))
        return f"buyer {self.buyer}, seat {self.seat}, request ID {self.request_id}:{attempts}"
