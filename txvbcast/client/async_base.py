"""What the clients for event loops have in common: Twisted's, and asyncio's.

Both drive a session in the thread of their loop.  What a call gives is a **promise**: a Deferred, or a Future.
"""

from __future__ import annotations

import time
from abc import abstractmethod
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import attrs

from txvbcast.client import effects
from txvbcast.client.async_kv import AsyncKvCalls
from txvbcast.client.effects import Event
from txvbcast.client.failures import CallFailure, ClientClosed, Unreachable
from txvbcast.client.query import Question
from txvbcast.client.results import Outcomes
from txvbcast.client.session import Session
from txvbcast.client.session_driver import CLOSED, SessionDriver
from txvbcast.client.subscriptions import EventBuffer
from txvbcast.errors import Committed, SubmissionError
from txvbcast.security.tls_errors import explain
from txvbcast.wire import arguments
from txvbcast.wire import client_messages as wire
from txvbcast.wire.messages import Mode

#: Fires a promise with an answer, or an exception, unless its user has cancelled it.
Answer = Callable[[Any, object], None]


class AsyncLink(Protocol):
    """One connection to a node."""

    def send(self, message: wire.ToNode) -> None:
        """Write a message, at once: what is submitted one by one has been gathered before."""

    def hang_up(self) -> None:
        """Close the connection."""


@attrs.define(eq=False)
class Gathered:
    """Transactions that were submitted one by one in one turn of the loop.

    :ivar waiting: promises, by place.
    """

    rm: str
    mode: Mode
    timeout_s: float
    answer: Answer
    payloads: list[bytes] = attrs.field(factory=list)
    request_ids: list[str] = attrs.field(factory=list)
    waiting: list[Any] = attrs.field(factory=list)

    def on_committed(self, told: effects.DeliverCommitted) -> None:
        """Some are committed."""
        place, seq, index = told.place, told.seq, told.index
        for offset, result in enumerate(told.results):
            self.answer(self.waiting[place + offset], Committed(seq, index + offset, result))

    def on_failed(self, told: effects.DeliverFailed) -> None:
        """Some failed."""
        names: Sequence[str | None] = told.request_ids or (None,) * len(told.places)
        for place, name in zip(told.places, names, strict=True):
            self.answer(self.waiting[place], told.failure.error(name))


@attrs.define(eq=False)
class Many:
    """Transactions that were submitted together."""

    outcomes: Outcomes
    promise: Any
    answer: Answer

    def on_committed(self, told: effects.DeliverCommitted) -> None:
        """Some are committed."""
        self.outcomes.on_committed(told)
        self._look()

    def on_failed(self, told: effects.DeliverFailed) -> None:
        """Some failed."""
        self.outcomes.on_failed(told)
        self._look()

    def _look(self) -> None:
        if self.outcomes.complete:
            self.answer(self.promise, self.outcomes)


class Events:
    """Events as they come, for ``async for``; the client's ``events`` makes it.

    Ends when the client is closed.
    """

    def __init__(self, on_close: Callable[[], None], promise: Callable[[], Any], answer: Answer) -> None:
        self._on_close = on_close
        self._promise = promise
        self._answer = answer
        self._waiting = EventBuffer()
        self._next: Any = None

    def close(self) -> None:
        """Follow no longer.  To leave the loop does not do it."""
        self._on_close()
        self.end(ClientClosed(CLOSED))

    def add(self, event: Event) -> None:
        """The client's: one more."""
        self._waiting.add(event)
        self._wake()

    def end(self, error: SubmissionError) -> None:
        """The client's: there will be no more."""
        self._waiting.error = self._waiting.error or error
        self._wake()

    def _wake(self) -> None:
        waking, self._next = self._next, None
        if waking is not None:
            self._answer(waking, None)

    def __aiter__(self) -> Events:
        return self

    async def __anext__(self) -> Event:
        while True:
            try:
                event = self._waiting.take()
            except ClientClosed:
                raise StopAsyncIteration from None
            if event is not None:
                return event
            self._next = self._promise()
            await self._next


def _nothing() -> None:
    """There is nothing to cancel."""


class LoopClient(SessionDriver, AsyncKvCalls):
    """A client that an event loop drives.

    :param now_s: the loop's clock.
    """

    def __init__(self, session: Session, now_s: Callable[[], float]) -> None:
        self._links: dict[int, AsyncLink] = {}
        self._cancel_timer: Callable[[], None] = _nothing
        self._cancel_turn: Callable[[], None] | None = None
        self._gathering: dict[tuple[str, Mode, float, bool], Gathered] = {}
        self._submissions: dict[int, Gathered | Many] = {}
        self._unanswered: dict[int, int] = {}
        self._queries: dict[int, Any] = {}
        self._followers: dict[int, Events] = {}
        self._connecting: Any = None
        carry_out: dict[type, Callable[[Any], None]] = {
            effects.Dial: self._dial,
            effects.Close: self._hang_up,
            effects.Send: lambda effect: self._links[effect.link].send(effect.message),
            effects.SetTimer: self._set_timer,
            effects.Using: self._using,
            effects.AllRefused: lambda effect: self._cannot_connect(effect.reason),
            effects.DeliverCommitted: self._tell_committed,
            effects.DeliverFailed: self._tell_failed,
            effects.DeliverResponse: lambda effect: self._tell(effect.ticket, effect.answer),
            effects.DeliverQueryFailed: self._tell_query_failed,
            effects.DeliverEvent: self._tell_event,
        }
        super().__init__(session, now_s, carry_out)

    # --- for each event loop ----------------------------------------------------------------------

    @abstractmethod
    def _promise(self, on_cancel: Callable[[], None] = _nothing) -> Any:
        """What a call gives; ``on_cancel`` is called if its user does not want it any more."""

    @abstractmethod
    def _answer(self, promise: Any, answer: object) -> None:
        """Fire a promise with an answer, or an exception, unless its user has cancelled it."""

    @abstractmethod
    def _call_later(self, delay_s: float, call: Callable[[], None]) -> Callable[[], None]:
        """Call ``call`` in the loop's thread; what is returned cancels that, and may be called at any time."""

    @abstractmethod
    def _check_thread(self) -> None:
        """:raises RuntimeError: this is not the loop's thread."""

    @abstractmethod
    def _dial(self, effect: effects.Dial) -> None:
        """Connect."""

    @abstractmethod
    def _hang_up(self, effect: effects.Close) -> None:
        """Close a connection, or stop to dial."""

    # --- life -------------------------------------------------------------------------------------

    def _enter(self) -> None:
        """Something is wanted of a node; the first time in this process, connect."""
        if not self._started:
            self._start_session(self._followers)

    def _hang_up_all(self) -> None:
        if self._closed:
            return
        self._flush()
        self._closed = True
        self._carry_out(self._session.close(self._now_s(), CLOSED))
        self._cancel_timer()

    def _cannot_connect(self, reason: str) -> None:
        connecting, self._connecting = self._connecting, None
        if connecting is not None:
            self._hang_up_all()
            self._answer(connecting, Unreachable(f"no node takes this client: {reason}"))

    def _using(self, effect: effects.Using) -> None:
        connecting, self._connecting = self._connecting, None
        if connecting is not None:
            self._answer(connecting, self)

    # --- transactions -----------------------------------------------------------------------------

    def _submit_one(self, rm: str, payload: bytes, mode: Mode | str, timeout_s: float, request_id: str | None) -> Any:
        """What is submitted within one turn of the loop leaves in one message."""
        self._check_thread()
        one, wait_s = arguments.data("payload", payload), arguments.seconds("the timeout", timeout_s)
        names = () if request_id is None else (arguments.text("request_id", request_id),)
        key = (arguments.text("rm", rm), arguments.mode(mode), wait_s, request_id is not None)
        promise = self._promise()
        if self._closed:
            self._answer(promise, ClientClosed(CLOSED))
            return promise
        self._session.check_lengths(len(one), names)
        gathered = self._gathering.get(key)
        if gathered is None:
            gathered = self._gathering[key] = Gathered(*key[:3], self._answer)
            if self._cancel_turn is None:
                self._cancel_turn = self._call_later(0, self._flush)
        gathered.payloads.append(one)
        gathered.waiting.append(promise)
        gathered.request_ids.extend(names)
        return promise

    def _flush(self) -> None:
        """The turn is over, or something follows that must not come first: hand in what has gathered."""
        cancel_turn, self._cancel_turn = self._cancel_turn, None
        if cancel_turn is not None:
            cancel_turn()
        gathering, self._gathering = self._gathering, {}
        for gathered in gathering.values():
            names = gathered.request_ids or None
            try:
                self._submit(gathered, gathered.rm, gathered.payloads, gathered.mode, gathered.timeout_s, names)
            except ValueError as error:  # another node came into use in this turn, and takes less
                refused = CallFailure(wire.FailureKind.BAD_REQUEST, str(error))
                gathered.on_failed(effects.DeliverFailed(0, tuple(range(len(gathered.payloads))), refused))

    def _submit_together(
        self, rm: str, payloads: Sequence[bytes], mode: Mode | str, timeout_s: float, request_ids: Sequence[str] | None
    ) -> Any:
        self._check_thread()
        self._flush()
        promise = self._promise()
        if self._closed:
            self._answer(promise, ClientClosed(CLOSED))
            return promise
        data = arguments.many_data("payloads", payloads)
        many = Many(Outcomes(len(data)), promise, self._answer)
        self._submit(many, rm, data, arguments.mode(mode), timeout_s, request_ids)
        return promise

    def _submit(
        self,
        whom: Gathered | Many,
        rm: str,
        payloads: Sequence[bytes],
        mode: Mode,
        timeout_s: float,
        request_ids: Sequence[str] | None,
    ) -> None:
        self._enter()
        ticket = next(self._tickets)
        wanted = self._session.submit(self._now_s(), ticket, rm, payloads, mode, timeout_s, request_ids)
        self._submissions[ticket] = whom
        self._unanswered[ticket] = len(payloads)
        self._carry_out(wanted)

    def _tell_committed(self, effect: effects.DeliverCommitted) -> None:
        whom = self._submissions[effect.ticket]
        self._count(effect.ticket, len(effect.results))
        whom.on_committed(effect)

    def _tell_failed(self, effect: effects.DeliverFailed) -> None:
        whom = self._submissions[effect.ticket]
        self._count(effect.ticket, len(effect.places))
        whom.on_failed(effect)

    def _count(self, ticket: int, answered: int) -> None:
        self._unanswered[ticket] -= answered
        if not self._unanswered[ticket]:
            del self._unanswered[ticket], self._submissions[ticket]

    # --- questions --------------------------------------------------------------------------------

    def _ask(self, message: Question, timeout_s: float | None) -> Any:
        self._check_thread()
        if self._closed:
            promise = self._promise()
            self._answer(promise, ClientClosed(CLOSED))
            return promise
        self._enter()
        ticket = next(self._tickets)
        wanted = self._session.ask(self._now_s(), ticket, message, timeout_s)
        promise = self._queries[ticket] = self._promise(lambda: self._forget(ticket))
        self._carry_out(wanted)
        return promise

    def _payload_bytes_max(self) -> int:
        return self._session.payload_bytes_max

    def _forget(self, ticket: int) -> None:
        if self._queries.pop(ticket, None) is not None:
            self._carry_out(self._session.forget(self._now_s(), ticket))

    def _tell(self, ticket: int, answer: object) -> None:
        promise = self._queries.pop(ticket, None)
        if promise is not None:
            self._answer(promise, answer)

    def _tell_query_failed(self, effect: effects.DeliverQueryFailed) -> None:
        error = self._query_error(effect)
        follower = self._followers.pop(effect.ticket, None)
        if follower is not None:
            follower.end(error)
        else:
            self._tell(effect.ticket, error)

    # --- events -----------------------------------------------------------------------------------

    def events(self, after: int | None = None) -> Events:
        """What happens in the cluster, from now on; goes on by itself when the client changes over.

        :param after: begin with the first event that the node in use has numbered higher; 0: with all that it keeps.
        """
        self._check_thread()
        ticket = next(self._tickets)
        events = Events(lambda: self._unfollow(ticket), self._promise, self._answer)
        if self._closed:
            events.end(ClientClosed(CLOSED))
            return events
        self._enter()
        wanted = self._session.follow(self._now_s(), time.time(), ticket, after)
        self._followers[ticket] = events
        self._carry_out(wanted)
        return events

    def _tell_event(self, effect: effects.DeliverEvent) -> None:
        follower = self._followers.get(effect.ticket)
        if follower is not None:  # else it was closed by whoever was told something just before
            follower.add(effect.event)

    def _unfollow(self, ticket: int) -> None:
        if self._followers.pop(ticket, None) is not None:
            self._carry_out(self._session.forget(self._now_s(), ticket))

    # --- time and connections -----------------------------------------------------------------------

    def _set_timer(self, effect: effects.SetTimer) -> None:
        self._cancel_timer()
        self._cancel_timer = self._call_later(max(0.0, effect.at_s - self._now_s()), self._due)

    def _due(self) -> None:
        self._carry_out(self._session.due(self._now_s()))

    def on_lost(self, number: int, reason: str) -> None:
        """A connection is gone, or could not be made."""
        self._links.pop(number, None)
        self._carry_out(self._session.closed(self._now_s(), number, reason))

    def on_tls_failed(self, number: int, error: BaseException) -> None:
        """The same, because the node and this program do not agree on TLS."""
        self._links.pop(number, None)
        self._carry_out(self._session.refused(self._now_s(), number, explain(error)))
