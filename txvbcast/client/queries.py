"""Track a client's outstanding queries and event subscriptions.

Queries are idempotent, so they are resent after a failover, and the first response counts. A query that a node rejects
for lack of a quorum moves to another node. If there is none, watches and subscriptions wait and are retried.

Each node numbers its events independently and restarts the numbering when it starts. Cluster-wide events are also
ordered by the log and by epochs. After a failover, a subscription therefore resumes with the new node's retained events
that come after the position reached so far, which :mod:`txvbcast.client.event_cursor` tracks.
"""

import copy
import json
from collections.abc import Callable
from typing import Any, Final

import msgspec

from txvbcast.client import effects
from txvbcast.client.effects import DeliverEvent, DeliverQueryFailed, DeliverResponse, Effect, Send
from txvbcast.client.event_cursor import EventCursor, EventDetails
from txvbcast.client.failures import CallFailure
from txvbcast.client.link import NodeLink
from txvbcast.client.query import Query, QueryMessage
from txvbcast.errors import RemoteProtocolError
from txvbcast.events import as_event
from txvbcast.wire import client_messages as wire
from txvbcast.wire.client_messages import FailureKind
from txvbcast.wire.limits import QUERIES_MAX

#: The delay before a watch or subscription is sent again to a node that has no quorum.
NO_QUORUM_RETRY_S: Final = 0.5
#: The type numbers of queries that a node may not support. Such a node would close the connection.
_NEWER_QUERIES: Final[dict[type, int]] = {
    cls: number for number, cls in wire.CLIENT_OPCODES.items() if number > wire.FIRST_NEWEST
}
_OLDER_VERSION: Final = "runs an older version, which does not support this request; upgrade every node"


class Queries:
    """All outstanding queries and event subscriptions of a client.

    :param out: the list to which effects are appended.
    :param timeout_reason: returns the reason with which a query fails at its deadline.
    """

    def __init__(
        self, out: list[Effect], timeout_reason: Callable[[], str] = lambda: "no node responded in time"
    ) -> None:
        self._out = out
        self._timeout_reason = timeout_reason
        self._open: dict[int, Query] = {}
        self._number = 0

    @property
    def is_empty(self) -> bool:
        """Whether no query or subscription is open."""
        return not self._open

    def ask(
        self, now_s: float, ticket: int, message: QueryMessage, timeout_s: float | None, link: NodeLink | None
    ) -> None:
        """Send a query now, or as soon as a node is available."""
        if len(self._open) >= QUERIES_MAX:
            reason = f"this client already has {len(self._open)} outstanding queries"
            self._out.append(DeliverQueryFailed(ticket, CallFailure(FailureKind.OVERLOADED, reason)))
            return
        self._begin(now_s, Query(ticket, message, None if timeout_s is None else now_s + timeout_s), link)

    def subscribe(self, now_s: float, wall_s: float, ticket: int, after: int | None, link: NodeLink | None) -> None:
        """Subscribe to events until :meth:`forget` is called."""
        progress = EventCursor(last_event_s=wall_s if after is None else 0.0)
        query = Query(ticket, wire.Follow(1, after, wire.Place()), None, progress=progress)
        query.replays_until_s = 0.0 if after is None else wall_s
        self._begin(now_s, query, link)

    def find(self, ticket: int) -> Query:
        """Return an open query or subscription."""
        return self._open[ticket]

    def resume(self, subscription: Query, delivered: effects.Event | None) -> None:
        """Take over an earlier session's subscription, to be sent when a node is available.

        :param delivered: the last event that has reached the subscriber.
        """
        if subscription.latest is not None and subscription.latest[0] is not delivered:
            subscription.progress, subscription.latest = subscription.latest[1], None
        subscription.asked, subscription.retry_s = 0, None
        self._open[subscription.ticket] = subscription

    def _begin(self, now_s: float, query: Query, link: NodeLink | None) -> None:
        self._open[query.ticket] = query
        if link is not None:
            self._send(now_s, query, link)

    def _send(self, now_s: float, query: Query, link: NodeLink) -> None:
        if type(query.message) in _NEWER_QUERIES and link.newest < _NEWER_QUERIES[type(query.message)]:
            self._fail(query, f"node {link.node_id} {_OLDER_VERSION}", FailureKind.BAD_REQUEST)
            return
        if isinstance(query.message, wire.AskManager) and len(query.message.payload) > link.payload_bytes_max:
            size, limit = len(query.message.payload), link.payload_bytes_max  # the node might close the connection
            self._fail(
                query, f"a payload of {size} bytes exceeds limits.payload ({limit} bytes)", FailureKind.BAD_REQUEST
            )
            return
        self._number += 1
        message: Any = msgspec.structs.replace(query.message, query=self._number)
        if query.deadline_s is not None and hasattr(message, "timeout_ms"):
            message = msgspec.structs.replace(message, timeout_ms=max(1, round(1000 * (query.deadline_s - now_s))))
        if isinstance(message, wire.AskWork):
            message = msgspec.structs.replace(message, guest=link.is_guest)
        if query.awaited and link.idle:
            link.busy_s = now_s
        query.begun, query.retry_s = True, None
        query.asked += 1
        link.queries[self._number] = query
        self._out.append(Send(link.number, message))

    def forget(self, ticket: int, link: NodeLink | None) -> None:
        """Cancel a query or subscription."""
        query = self._open.pop(ticket, None)
        if query is not None and link is not None:
            self._unsubscribe(link, query)

    def _unsubscribe(self, link: NodeLink, *unwanted: Query) -> None:
        """Tell the node on ``link`` to cancel the subscriptions and long polls in ``unwanted``."""
        for number, query in tuple(link.queries.items()):
            if query in unwanted and not query.awaited:
                del link.queries[number]
                query.asked -= 1
                self._out.append(Send(link.number, wire.Unfollow(number)))

    # --- link changes ----------------------------------------------------------------------------

    def use(self, now_s: float, link: NodeLink) -> None:
        """Resend all open queries and subscriptions on ``link``, after the client has switched to that connection."""
        for query in tuple(self._open.values()):
            self._resend(now_s, query, link)

    def _resend(self, now_s: float, query: Query, link: NodeLink) -> None:
        if isinstance(query.message, wire.Follow) and query.begun:
            query.message = wire.Follow(1, 0, query.progress.move())
        self._send(now_s, query, link)

    def leave(self, link: NodeLink) -> None:
        """Cancel the subscriptions on a connection that the client has switched away from.

        Responses to the queries that are outstanding on that connection are still accepted.
        """
        self._unsubscribe(link, *link.queries.values())

    def on_lost(self, link: NodeLink) -> None:
        """Stop expecting responses on a lost link."""
        for query in link.queries.values():
            query.asked -= 1
        link.queries.clear()

    # --- responses -------------------------------------------------------------------------------

    def on_answer(self, link: NodeLink, message: effects.Answer) -> None:
        """Deliver the response to a query, unless another node has already answered it."""
        query = link.queries.pop(message.query, None)
        if query is not None and self._open.pop(query.ticket, None) is not None:
            self._out.append(DeliverResponse(query.ticket, message))

    def on_failed(self, link: NodeLink, message: wire.QueryFailed) -> None:
        """Fail a query, unless it is still outstanding on another link."""
        query = link.queries.pop(message.query, None)
        if query is None:
            return
        query.asked -= 1
        if query.asked == 0 and self._open.pop(query.ticket, None) is not None:
            failure = CallFailure(message.kind, message.reason, code=message.code or "", is_veto=bool(message.veto))
            self._out.append(DeliverQueryFailed(query.ticket, failure))

    def on_no_quorum(self, now_s: float, link: NodeLink, message: wire.QueryFailed, may_retry: bool) -> None:
        """Keep a query for another attempt after the node on ``link`` has rejected it for lack of a quorum.

        Without ``may_retry``, as when there is no other node to ask, a query that expects a prompt response fails.
        """
        query = link.queries.get(message.query)
        if query is None or query.awaited and not may_retry:
            self.on_failed(link, message)
            return
        del link.queries[message.query]
        query.asked -= 1
        if not query.asked:
            query.retry_s = now_s + NO_QUORUM_RETRY_S

    def on_following(self, link: NodeLink, message: wire.Following) -> None:
        """Record the position at which the node starts a subscription's event stream."""
        query = link.queries.get(message.query)
        if query is not None:
            query.progress.on_following(message)

    def on_event(self, link: NodeLink, message: wire.Event) -> bool:
        """Deliver an event to its subscriber, unless it is a duplicate.

        :return: whether the event says that the node has just lost its quorum.
        :raises RemoteProtocolError: the event is malformed.
        """
        query = link.queries.get(message.query)
        if query is None:
            return False
        event, progress = _event(link, message), copy.copy(query.progress)  # an exception must not leave half a step
        if not progress.on_event(event):
            query.progress = progress
            return False
        query.latest, query.progress = (event, query.progress), progress
        self._out.append(DeliverEvent(query.ticket, event))
        return as_event(event.document)["kind"] == "quorum_lost" and event.time_s >= query.replays_until_s

    # --- time --------------------------------------------------------------------------------------

    def next_s(self) -> float | None:
        """Return the time of the earliest deadline or retry, or None if there is none."""
        times = (time_s for query in self._open.values() for time_s in (query.deadline_s, query.retry_s))
        return min((time_s for time_s in times if time_s is not None), default=None)

    def is_renewal_overdue(self, now_s: float, link: NodeLink) -> bool:
        """Return whether a lease request on ``link`` has just reached its deadline.

        A node holds such a request while it cannot reach a master, so another node may do better.
        """
        return any(
            isinstance(query.message, wire.AskLease) and query.ticket in self._open and now_s >= query.deadline_s
            for query in link.queries.values()
            if query.deadline_s is not None
        )

    def on_time(self, now_s: float, link: NodeLink | None) -> None:
        """Fail the queries whose deadline has passed, and resend those whose retry is due."""
        late = [query for query in self._open.values() if query.deadline_s is not None and now_s >= query.deadline_s]
        for query in late:
            self._fail(query, self._timeout_reason())
        if late and link is not None:
            self._unsubscribe(link, *late)
        for query in tuple(self._open.values()):
            if query.retry_s is not None and now_s >= query.retry_s:
                query.retry_s = None  # without a link, it is sent as soon as there is one
                if link is not None:
                    self._resend(now_s, query, link)

    def close(self, reason: str) -> None:
        """Fail all open queries and subscriptions with ``reason``."""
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
        raise RemoteProtocolError(f"node {link.node_id} sent a malformed event: {error!r}") from error
