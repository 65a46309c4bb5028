"""The actions that a session asks its driver (Twisted, asyncio, sockets or the simulator) to execute, in order.

``ticket`` identifies a submission or a query. ``link`` is the number that the session assigned to a connection.
"""

from typing import Any, Union

import attrs
import msgspec

from txvbcast.client.failures import CallFailure
from txvbcast.errors import Committed, SubmissionError
from txvbcast.wire.client_messages import (
    Changes,
    Items,
    LastSeq,
    LeaseLeft,
    ManagerResult,
    Outcome,
    Settled,
    SpanRead,
    Spans,
    Status,
    ToNode,
    Values,
    VotesCast,
    Work,
)


class Dial(msgspec.Struct, frozen=True):
    """A request to connect to ``address``.

    The driver then calls the session's ``opened`` method, or ``closed`` on failure.
    """

    link: int
    address: str


class Close(msgspec.Struct, frozen=True):
    """A request to close a connection or cancel the attempt to open it. The driver reports no further events for it."""

    link: int
    reason: str


class Send(msgspec.Struct, frozen=True):
    """A request to write a message to a connection.

    No flow control is needed, because the session limits outstanding requests.
    """

    link: int
    message: ToNode


class SetTimer(msgspec.Struct, frozen=True):
    """A request to call the session's ``due`` method at time ``at_s``. It replaces the previous timer."""

    at_s: float


class Using(msgspec.Struct, frozen=True):
    """A notification that the client now sends its requests to node ``node_id``.

    If ``node_id`` is 0, requests are queued until a node is available.
    """

    node_id: int


class AllRefused(msgspec.Struct, frozen=True):
    """A notification that every known node has rejected this client, so retrying is unlikely to help."""

    reason: str


@attrs.frozen
class CommittedWithReads(Committed):
    """The result of a key-value transaction that was submitted with a request for its reads.

    :ivar reads: the result of each read that it has executed, or None if they have to be fetched.
    :ivar request_id: its request ID, for the error if that fails.
    :ivar since: a seq that was committed before its first attempt, for the same error.
    """

    reads: tuple[SpanRead, ...] | None
    request_id: str
    since: int


class DeliverCommitted(msgspec.Struct, frozen=True):
    """The results of consecutive committed transactions of one submit call.

    :ivar place: the offset of the first transaction among the call's payloads.
    :ivar seq: the log entry that contains the transactions.
    :ivar index: the position of the first transaction in that entry.
    :ivar with_reads: the whole result, if this reports one transaction whose reads were requested.
    """

    ticket: int
    place: int
    seq: int
    index: int
    results: tuple[bytes, ...]
    with_reads: CommittedWithReads | None = None


class DeliverFailed(msgspec.Struct, frozen=True):
    """Transactions of one submission that failed for the same reason.

    :ivar places: their offsets in the submission.
    :ivar request_ids: their request IDs if the outcome is unknown, otherwise empty.
    :ivar since: if the outcome is unknown, a seq up to which no attempt has committed any of them.
    """

    ticket: int
    places: tuple[int, ...]
    failure: CallFailure
    request_ids: tuple[str, ...] = ()
    since: int | None = None

    def error(self, request_id: str | None) -> SubmissionError:
        """Return the exception for one of the transactions, given its element of ``request_ids``."""
        return self.failure.error(request_id, self.since)


class DeliverResponse(msgspec.Struct, frozen=True):
    """The response to a query."""

    ticket: int
    answer: Answer


class DeliverQueryFailed(msgspec.Struct, frozen=True):
    """A notification that a query has failed."""

    ticket: int
    failure: CallFailure


class Event(msgspec.Struct, frozen=True):
    """A cluster event, as reported by one node.

    :ivar told_by: the same as :attr:`reported_by`, under the name that hooks receive.
    :ivar id: the event's number within the reporting node's current incarnation.
    :ivar time_s: the time on that node's wall clock, in seconds since the Unix epoch.
    :ivar kind: the kind of event, as in ``GET /v1/events``.
    :ivar document: the whole event as a JSON object, as in ``GET /v1/events``.
    :ivar missed: the maximum number of events that were lost just before this one.
    """

    told_by: int
    id: int
    time_s: float
    kind: str
    document: dict[str, Any]
    missed: int = 0

    @property
    def reported_by(self) -> int:
        """The ID of the node that reported this event."""
        return self.told_by


class DeliverEvent(msgspec.Struct, frozen=True):
    """An event to deliver to a subscriber."""

    ticket: int
    event: Event


Answer = Union[
    Values, Items, Outcome, Status, Changes, Spans, LeaseLeft, Work, VotesCast, Settled, ManagerResult, LastSeq
]  # fmt: skip
Effect = Union[
    Dial, Close, Send, SetTimer, Using, AllRefused, DeliverCommitted, DeliverFailed, DeliverResponse,
    DeliverQueryFailed, DeliverEvent
]  # fmt: skip
