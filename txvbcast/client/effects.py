"""What a session wants done, in order; whoever drives it (Twisted, sockets, the simulator) does it.

``ticket`` is the number under which a submission or a query was handed in, ``link`` the number that the session
gave to a connection.
"""

from __future__ import annotations

from typing import Any, Union

import msgspec

from txvbcast.client.failures import CallFailure
from txvbcast.wire.client_messages import (
    Changes,
    Items,
    LeaseLeft,
    Outcome,
    Spans,
    Status,
    ToNode,
    Values,
    VotesCast,
    Work,
)


class Dial(msgspec.Struct, frozen=True):
    """Connect to ``address``; then call ``opened``, or ``closed`` if that fails."""

    link: int
    address: str


class Close(msgspec.Struct, frozen=True):
    """Close the connection, or stop to dial; the session hears no more of it."""

    link: int
    reason: str


class Send(msgspec.Struct, frozen=True):
    """Write a message; nothing waits for room, because the session bounds what is unanswered."""

    link: int
    message: ToNode


class SetTimer(msgspec.Struct, frozen=True):
    """Call ``due`` at that time; takes the place of the timer before."""

    at_s: float


class Using(msgspec.Struct, frozen=True):
    """Transactions and queries go to this node from now on; 0: to none, they wait."""

    node_id: int


class AllRefused(msgspec.Struct, frozen=True):
    """Every address that is known was tried and refused this client, so trying again is of little use."""

    reason: str


class DeliverCommitted(msgspec.Struct, frozen=True):
    """Transactions ``place``, ``place + 1``, ... of a submission stand at (seq, index), (seq, index + 1), ..."""

    ticket: int
    place: int
    seq: int
    index: int
    results: tuple[bytes, ...]


class DeliverFailed(msgspec.Struct, frozen=True):
    """Transactions of a submission that failed alike.

    :ivar request_ids: one for each place if the outcome is unknown, else empty.
    """

    ticket: int
    places: tuple[int, ...]
    failure: CallFailure
    request_ids: tuple[str, ...] = ()


class DeliverResponse(msgspec.Struct, frozen=True):
    """The answer to a query."""

    ticket: int
    answer: Answer


class DeliverQueryFailed(msgspec.Struct, frozen=True):
    """A query has no answer."""

    ticket: int
    failure: CallFailure


class Event(msgspec.Struct, frozen=True):
    """Something that happened in the cluster, as one node tells it.

    :ivar told_by: the id of that node; :ivar id: the event's number in that life of it.
    :ivar time_s: by that node's wall clock, seconds since 1970.
    :ivar kind, document: as in ``GET /v1/events``.
    :ivar missed: how many, at most, were lost right before it.
    """

    told_by: int
    id: int
    time_s: float
    kind: str
    document: dict[str, Any]
    missed: int = 0


class DeliverEvent(msgspec.Struct, frozen=True):
    """An event for whoever follows."""

    ticket: int
    event: Event


Answer = Union[Values, Items, Outcome, Status, Changes, Spans, LeaseLeft, Work, VotesCast]
Effect = Union[
    Dial, Close, Send, SetTimer, Using, AllRefused, DeliverCommitted, DeliverFailed, DeliverResponse,
    DeliverQueryFailed, DeliverEvent
]  # fmt: skip
