"""The state of one outstanding query or event subscription."""

from typing import Union

import attrs

from txvbcast.client.effects import Event
from txvbcast.client.event_cursor import EventCursor
from txvbcast.wire import client_messages as wire

QueryMessage = Union[
    wire.GetKeys, wire.ListKeys, wire.AskOutcome, wire.AskStatus, wire.AskChanges, wire.ReadSpans, wire.AskLease,
    wire.AskWork, wire.CastVotes, wire.Settle, wire.AskManager, wire.AskLastSeq,
]  # fmt: skip


class Barrier(wire.GetKeys, frozen=True):
    """A linearizable read that only one member may answer; see :mod:`txvbcast.client.barriers`.

    :ivar member: that member's name or ID.
    """

    member: str | int


@attrs.define(eq=False)
class Query:
    """An outstanding query or event subscription.

    :ivar deadline_s: the time at which it fails, or None for no limit.
    :ivar begun: whether it has been sent to a node.
    :ivar asked: the number of links on which it is waiting for a response.
    :ivar retry_s: the time at which it is sent again because a node had no quorum, or None.
    :ivar replays_until_s: the wall-clock time before which a subscription's events are history that it asked for.
    :ivar progress: a subscription's position in the event stream.
    :ivar latest: the last event that was passed on, and the position before it.
    """

    ticket: int
    message: QueryMessage | wire.Follow
    deadline_s: float | None
    begun: bool = False
    asked: int = 0
    retry_s: float | None = None
    replays_until_s: float = 0.0
    progress: EventCursor = attrs.field(factory=EventCursor)
    latest: tuple[Event, EventCursor] | None = None

    @property
    def awaited(self) -> bool:
        """Whether the node should respond promptly.

        This is false for subscriptions and long polls, which may stay silent.
        """
        return not isinstance(self.message, (wire.Follow, wire.AskChanges, wire.AskWork))
