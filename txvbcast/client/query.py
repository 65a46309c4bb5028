"""One question to a node, or one wish to follow events."""

from __future__ import annotations

from typing import Union

import attrs

from txvbcast.client.event_cursor import EventCursor
from txvbcast.wire import client_messages as wire

Question = Union[
    wire.GetKeys, wire.ListKeys, wire.AskOutcome, wire.AskStatus, wire.AskChanges, wire.ReadSpans, wire.AskLease,
    wire.AskWork, wire.CastVotes,
]  # fmt: skip


@attrs.define(eq=False)
class Query:
    """A question, or a wish to follow events.

    :ivar deadline_s: when it is given up; None: never.
    :ivar begun: it was sent to a node.
    :ivar asked: on how many links it waits for an answer.
    :ivar progress: how far a follower has come.
    """

    ticket: int
    message: Question | wire.Follow
    deadline_s: float | None
    begun: bool = False
    asked: int = 0
    progress: EventCursor = attrs.field(factory=EventCursor)

    @property
    def awaited(self) -> bool:
        """Whether the node owes an answer; of events, changes and work there may be nothing to tell for long."""
        return not isinstance(self.message, (wire.Follow, wire.AskChanges, wire.AskWork))
