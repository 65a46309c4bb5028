"""The calls that a driver has accepted and not completed.

An exception from outside, such as Ctrl-C, can stop a session in the middle of an update. These records are kept apart
from the session, so that the driver can replace it and still complete every call. Completing a call twice is harmless.
"""

from collections.abc import Callable, Sequence
from typing import Protocol

import attrs

from txvbcast.client.effects import Answer, DeliverCommitted, DeliverFailed, Event
from txvbcast.client.query import Query, QueryMessage
from txvbcast.client.results import Outcomes
from txvbcast.client.subscriptions import EventBuffer
from txvbcast.client.transactions import Numbering
from txvbcast.errors import SubmissionError

Report = DeliverCommitted | DeliverFailed


class OpenSubmission:
    """The transactions of one submit call.

    :ivar numbering: the session's state just before it got them, or None until then.
    :ivar reports: the outcomes so far.
    :ivar unanswered: the number of transactions without an outcome.
    """

    def __init__(self, ticket: int, count: int, request_ids: Sequence[str] | None) -> None:
        self.ticket = ticket
        self.count = self.unanswered = count
        self.request_ids = request_ids
        self.numbering: Numbering | None = None
        self.reports: list[Report] = []

    def add(self, report: Report) -> None:
        """Record the outcome of some transactions."""
        self.reports.append(report)
        self.unanswered -= len(report.results if isinstance(report, DeliverCommitted) else report.places)

    def deliver(self, report: Report) -> None:
        """Pass on a report that has just been added. By default, the caller polls :attr:`unanswered`."""

    def outcomes(self) -> Outcomes:
        """Return all outcomes. The submission must be complete."""
        outcomes = Outcomes(self.count)
        for report in self.reports:
            if isinstance(report, DeliverCommitted):
                outcomes.on_committed(report)
            else:
                outcomes.on_failed(report)
        return outcomes

    def unreported(self) -> tuple[int, ...]:
        """Return the offsets of the transactions that no report names."""
        places = set(range(self.count))
        for report in self.reports:
            if isinstance(report, DeliverCommitted):
                places.difference_update(range(report.place, report.place + len(report.results)))
            else:
                places.difference_update(report.places)
        return tuple(sorted(places))

    def reopen(self) -> list[Report]:
        """Remove and return the reports, to be added and delivered again."""
        reports, self.reports, self.unanswered = self.reports, [], self.count
        return reports


@attrs.define(eq=False)
class OpenQuery:
    """A query that is waiting for its response.

    :ivar timeout_s: None for no limit.
    :ivar deadline_s: the time at which the timeout ends, once the query was sent.
    :ivar on_answer: receives :attr:`answer`. Without it, the caller polls that attribute.
    """

    ticket: int
    message: QueryMessage
    timeout_s: float | None
    deadline_s: float | None = None
    on_answer: Callable[[object], None] | None = None
    answer: Answer | SubmissionError | None = None


class Subscriber(Protocol):
    """The receiver of a subscription's events."""

    def add(self, event: Event) -> None:
        """Queue an event for the application."""

    def end(self, error: SubmissionError) -> None:
        """End the subscription with ``error``."""


@attrs.define(eq=False)
class OpenSubscription:
    """A subscription to cluster events.

    :ivar buffer: the queue that ``subscriber`` fills.
    :ivar query: the session's record, with the position in the event stream. If it is None, the stream starts anew.
    """

    subscriber: Subscriber
    buffer: EventBuffer
    query: Query | None = None
