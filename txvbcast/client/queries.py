"""Questions that are not answered yet, and the events that are followed.

A question changes nothing, so it is simply asked again when the client changes over to another
node; the first answer counts.

**Events.**  Every node numbers what it sees by itself, and begins anew when it starts.  What all of them see,
the log and the epochs put in order.  So whoever follows events goes on, after a change, with what the other node
keeps and lies behind the place that was reached; :mod:`txvbcast.client.event_cursor` keeps that.
"""

from __future__ import annotations

import json
from typing import Any, Final

import msgspec

from txvbcast.client import effects
from txvbcast.client.effects import DeliverEvent, DeliverQueryFailed, DeliverResponse, Effect, Send
from txvbcast.client.event_cursor import EventCursor, EventDetails
from txvbcast.client.failures import CallFailure
from txvbcast.client.link import NodeLink
from txvbcast.client.query import Query, Question
from txvbcast.errors import RemoteProtocolError
from txvbcast.wire import client_messages as wire
from txvbcast.wire.client_messages import FailureKind

#: Questions that may be unanswered.
QUERIES_MAX: Final = 1024
#: Type numbers of questions that nodes of an earlier version do not understand: they would hang up.
_LATER: Final[dict[type, int]] = {
    cls: number for number, cls in wire.CLIENT_OPCODES.items() if number > wire.FIRST_NEWEST
}
_EARLIER: Final = "runs an older version, which does not know of this; start every node with the newest one"


class Queries:
    """All questions of a client, and what it follows.

    :param out: where effects go.
    """

    def __init__(self, out: list[Effect]) -> None:
        self._out = out
        self._open: dict[int, Query] = {}
        self._number = 0

    def ask(self, now_s: float, ticket: int, message: Question, timeout_s: float | None, link: NodeLink | None) -> None:
        """Ask, now or as soon as a node is there."""
        if len(self._open) >= QUERIES_MAX:
            reason = f"{len(self._open)} queries of this client are not answered yet"
            self._out.append(DeliverQueryFailed(ticket, CallFailure(FailureKind.OVERLOADED, reason)))
            return
        self._begin(now_s, Query(ticket, message, None if timeout_s is None else now_s + timeout_s), link)

    def follow(self, now_s: float, wall_s: float, ticket: int, after: int | None, link: NodeLink | None) -> None:
        """Follow events until ``forget``."""
        progress = EventCursor(told_s=wall_s if after is None else 0.0)
        self._begin(now_s, Query(ticket, wire.Follow(1, after, wire.Place()), None, progress=progress), link)

    def _begin(self, now_s: float, query: Query, link: NodeLink | None) -> None:
        self._open[query.ticket] = query
        if link is not None:
            self._send(now_s, query, link)

    def _send(self, now_s: float, query: Query, link: NodeLink) -> None:
        if type(query.message) in _LATER and link.newest < _LATER[type(query.message)]:
            self._fail(query, f"node {link.node_id} {_EARLIER}", FailureKind.ABORTED)
            return
        self._number += 1
        message: Any = msgspec.structs.replace(query.message, query=self._number)
        if query.deadline_s is not None and hasattr(message, "timeout_ms"):
            message = msgspec.structs.replace(message, timeout_ms=max(1, round(1000 * (query.deadline_s - now_s))))
        if query.awaited and link.idle:
            link.busy_s = now_s
        query.begun = True
        query.asked += 1
        link.queries[self._number] = query
        self._out.append(Send(link.number, message))

    def forget(self, ticket: int, link: NodeLink | None) -> None:
        """Nobody listens any more."""
        query = self._open.pop(ticket, None)
        if query is not None and link is not None:
            self._unfollow(link, query)

    def _unfollow(self, link: NodeLink, *unwanted: Query) -> None:
        """Let the node tell no more events to these."""
        for number, query in tuple(link.queries.items()):
            if query in unwanted and not query.awaited:
                del link.queries[number]
                query.asked -= 1
                self._out.append(Send(link.number, wire.Unfollow(number)))

    # --- links come and go -----------------------------------------------------------------------

    def use(self, now_s: float, link: NodeLink) -> None:
        """This link is in use from now on."""
        for query in tuple(self._open.values()):
            if isinstance(query.message, wire.Follow) and query.begun:
                query.message = wire.Follow(1, 0, query.progress.move())
            self._send(now_s, query, link)

    def leave(self, link: NodeLink) -> None:
        """This link is not in use any more: answers to questions still count, events will come from elsewhere."""
        self._unfollow(link, *link.queries.values())

    def on_lost(self, link: NodeLink) -> None:
        """This link answers nothing any more."""
        for query in link.queries.values():
            query.asked -= 1
        link.queries.clear()

    # --- what nodes answer -----------------------------------------------------------------------

    def on_answer(self, link: NodeLink, message: effects.Answer) -> None:
        """The answer to a question."""
        query = link.queries.pop(message.query, None)
        if query is not None and self._open.pop(query.ticket, None) is not None:
            self._out.append(DeliverResponse(query.ticket, message))

    def on_failed(self, link: NodeLink, message: wire.QueryFailed) -> None:
        """A question that this node does not answer; another one may."""
        query = link.queries.pop(message.query, None)
        if query is None:
            return
        query.asked -= 1
        if query.asked == 0 and self._open.pop(query.ticket, None) is not None:
            self._out.append(DeliverQueryFailed(query.ticket, CallFailure(message.kind, message.reason)))

    def on_following(self, link: NodeLink, message: wire.Following) -> None:
        """The node says from where on it tells events."""
        query = link.queries.get(message.query)
        if query is not None:
            query.progress.on_following(message)

    def on_event(self, link: NodeLink, message: wire.Event) -> None:
        """Something happened.

        :raises RemoteProtocolError: it is not told in the way that was agreed on.
        """
        query = link.queries.get(message.query)
        if query is None:
            return
        event = _event(link, message)
        if query.progress.on_event(event):
            self._out.append(DeliverEvent(query.ticket, event))

    # --- time --------------------------------------------------------------------------------------

    def next_s(self) -> float | None:
        """When to look again."""
        return min((query.deadline_s for query in self._open.values() if query.deadline_s is not None), default=None)

    def on_time(self, now_s: float, link: NodeLink | None) -> None:
        """Give up what is late."""
        late = [query for query in self._open.values() if query.deadline_s is not None and now_s >= query.deadline_s]
        for query in late:
            self._fail(query, "no node has answered in time")
        if late and link is not None:
            self._unfollow(link, *late)

    def close(self, reason: str) -> None:
        """Tell everybody."""
        for query in tuple(self._open.values()):
            self._fail(query, reason)

    def _fail(self, query: Query, reason: str, kind: FailureKind = FailureKind.NO_QUORUM) -> None:
        del self._open[query.ticket]
        self._out.append(DeliverQueryFailed(query.ticket, CallFailure(kind, reason)))


def _event(link: NodeLink, message: wire.Event) -> effects.Event:
    try:
        document: dict[str, Any] = json.loads(message.document)
        msgspec.convert(document, EventDetails)
        return effects.Event(
            link.node_id, document["id"], document["time_s"], document["kind"], document, message.missed
        )
    except (ValueError, msgspec.MsgspecError) as error:
        raise RemoteProtocolError(f"node {link.node_id} tells an event that is none: {error!r}") from error
