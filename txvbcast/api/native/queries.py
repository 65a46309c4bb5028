"""What a client asks besides transactions: keys, outcomes, the status, events.

An answer can be much larger than its question.  So while a client does not read, no query is
answered: the questions wait here, of which there is a bounded number, and are answered from
what is true when the client goes on reading.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final, Protocol

import attrs
import msgspec
from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.python.failure import Failure

from txvbcast import errors
from txvbcast.api import interfaces
from txvbcast.api.native.external_managers import ExternalManagerHost, ExternalManagerQueries
from txvbcast.api.native.kv import KeyQueries, WatchedKv, ask_lease, read_spans
from txvbcast.api.native.permissions import check_query, lasting
from txvbcast.kv.cooperative import sort_cooperatively
from txvbcast.security.access import Access, AuthContext
from txvbcast.wire import client_messages as m
from txvbcast.wire.client_messages import FailureKind, ToClient
from txvbcast.wire.limits import TIMEOUT_MS_MAX
from txvbcast.wire.messages import LeaseTime

#: Queries that may be unanswered on one connection.
QUERIES_MAX: Final = 1024

#: Queries that may follow the events on one connection.
FOLLOWERS_MAX: Final = 16

#: For so long a node that is behind tries to perform what another one has told of, before it tells events.
FOLLOW_S: Final = 5.0

#: Keys of one query.
KEYS_MAX: Final = 10_000

#: The values in one answer have about so many bytes at most.
ANSWER_BYTES_MAX: Final = 8 * 1024 * 1024

#: How much of a client's own words goes into a text.
_QUOTED_CHARS_MAX: Final = 80

_KINDS: Final[dict[type[errors.SubmissionError], FailureKind]] = {
    errors.Aborted: FailureKind.ABORTED,
    errors.OutcomeUnknown: FailureKind.OUTCOME_UNKNOWN,
    errors.Overloaded: FailureKind.OVERLOADED,
    errors.NoQuorum: FailureKind.NO_QUORUM,
    errors.Forbidden: FailureKind.FORBIDDEN,
}


def kind_of(error: errors.SubmissionError) -> FailureKind:
    """The word on the wire for the class of ``error``."""
    return _KINDS[type(error)]


class QueryNode(Protocol):
    """The driver, as far as queries use it; see there for duties and errors."""

    @property
    def applied(self) -> int:
        """The last seq that this node has performed."""

    @property
    def events(self) -> interfaces.EventSource:
        """What happened in the cluster, as this node saw it."""

    @property
    def absences(self) -> interfaces.AbsenceControl:
        """The absences announced here."""

    def outcome(self, request_id: str) -> errors.Committed | None:
        """What became of a transaction with that ``request_id``, if it is known."""

    @property
    def serves_local_reads(self) -> bool:
        """Whether a read may skip the read barrier."""

    def read_barrier(self, timeout_s: float = 5.0) -> Deferred[int]:
        """Fires when a read here is linearizable."""

    def status(self) -> dict[str, Any]:
        """What ``GET /v1/status`` shows."""


#: Queries that say how long they may take.
_TIMED: Final = (m.GetKeys, m.ListKeys, m.ReadSpans, m.AskLease)


class _BadRequest(Exception):
    """The query cannot be answered, whoever is asked; the text says why."""


@attrs.define
class _Subscriber:
    """:ivar told: the last event that it was told of, by this node's count.

    :ivar due: older ones, which are still to be told to it.
    """

    told: int
    due: deque[interfaces.Event] = attrs.field(factory=deque)


class QueryHandler:
    """Those of one connection.

    :param say: sends an answer; :meth:`hold` may be called in the middle of it.
    :param life: names the life of this node in which it numbers its events.
    :param who: says who asks.
    """

    def __init__(
        self,
        node: QueryNode,
        key_values: Mapping[str, WatchedKv],
        served: Mapping[str, ExternalManagerHost],
        say: Callable[[ToClient], None],
        life: str,
        access: Access,
        who: Callable[[], AuthContext],
    ) -> None:
        self._node = node
        self._access = access
        self._who = who
        self._allowed: dict[int, Callable[[], None]] = {}  # ends what each query is allowed for as long as it waits
        self._life = life
        self._key_values = key_values
        self._served = served
        self._say = say
        self._held = False
        self._barriers: dict[int, Deferred[Any]] = {}
        self._due: deque[Any] = deque()  # those that could be answered, if the client read
        self._followers: dict[int, _Subscriber] = {}
        self._keys = KeyQueries(self._ready)
        self._programs = ExternalManagerQueries(self._ready)
        self._answers: dict[type, Callable[[Any], ToClient | None]] = {
            m.GetKeys: self._get_keys,
            m.ListKeys: self._list_keys,
            m.AskOutcome: self._ask_outcome,
            m.AskStatus: self._ask_status,
            m.Follow: self._follow,
            m.Unfollow: self._unfollow,
            m.AskChanges: lambda query: self._keys.ask_changes(self._store(query.rm), query, self._node.applied),
            m.ReadSpans: lambda query: read_spans(self._store(query.rm), query, self._node.applied),
            m.AskLease: self._ask_lease,
            m.AskWork: self._ask_work,
            m.CastVotes: self._cast_votes,
        }

    # --- what the connection tells ---------------------------------------------------------

    def ask(self, query: Any) -> None:
        """Answer ``query``, now or later."""
        if len(self._barriers) + len(self._due) >= QUERIES_MAX:
            reason = f"{QUERIES_MAX} queries are unanswered on this connection, more may not be"
            self._say(m.QueryFailed(query.query, FailureKind.OVERLOADED, reason))
        elif isinstance(query, _TIMED) and query.timeout_ms > TIMEOUT_MS_MAX:
            reason = f"the timeout is {query.timeout_ms} ms, it must be at most {TIMEOUT_MS_MAX}"
            self._say(m.QueryFailed(query.query, FailureKind.BAD_REQUEST, reason))
        elif isinstance(query, m.ListKeys | m.ReadSpans):
            is_linearizable = isinstance(query, m.ReadSpans) or self._needs_barrier(query)
            barrier = self._node.read_barrier(query.timeout_ms / 1000) if is_linearizable else succeed(0)
            self._wait(query, barrier.addCallback(self._arrange, query.rm))
        elif isinstance(query, m.GetKeys) and self._needs_barrier(query):
            self._wait(query, self._node.read_barrier(query.timeout_ms / 1000))
        elif self._is_behind(query):
            self._wait(query, self._node.read_barrier(FOLLOW_S))
        else:
            self._ready(query)

    def hold(self) -> None:
        """Answer nothing for now."""
        self._held = True

    def go_on(self) -> None:
        """Answer what has become due, and whatever comes, until :meth:`hold`."""
        self._held = False
        while self._due and not self._held:
            self._answer(self._due.popleft())
        for query in tuple(self._followers):
            self._tell_events(query)

    def on_standby(self) -> None:
        """The client uses another node."""
        self._programs.leave()

    def on_event(self, event: interfaces.Event) -> None:
        """Something happened on the node."""
        for query in tuple(self._followers):
            self._tell_events(query, event)

    def close(self) -> None:
        """Nobody waits for an answer any more."""
        self._held = True
        for query in tuple(self._allowed):
            self._let_go(query)
        self._followers.clear()
        self._due.clear()
        self._keys.close()
        self._programs.leave()
        for barrier in tuple(self._barriers.values()):
            barrier.cancel()

    # --- when a query is answered ----------------------------------------------------------

    def _wait(self, query: Any, barrier: Deferred[Any]) -> None:
        """First let the node apply what was committed before the question, or do what else it takes."""
        self._barriers[query.query] = barrier
        barrier.addCallbacks(self._passed, self._not_passed, (query,), errbackArgs=(query,))

    def _arrange(self, _: object, rm: str) -> Deferred[Any] | None:
        """Put the keys of a store in order."""
        store = self._key_values.get(rm)
        return sort_cooperatively(store.kv) if store is not None else None

    def _passed(self, _: object, query: Any) -> None:
        del self._barriers[query.query]
        if isinstance(query, m.Follow) and query.place is not None and self._is_behind(query):
            # The position is from a log that the cluster has lost, so every retained event is new to the client.
            query = msgspec.structs.replace(query, place=m.Place(seq=1, inactive=query.place.inactive))
        self._ready(query)

    def _not_passed(self, failure: Failure, query: Any) -> None:
        del self._barriers[query.query]
        if failure.check(CancelledError):
            return
        if isinstance(query, m.Follow):
            self._ready(query)  # that there is no quorum is among the events
            return
        if isinstance(query, m.AskChanges):  # a watch outlasts the loss of the quorum: the client asks again
            assert query.first is not None
            self._say(m.Changes(query.query, query.first, told=query.told))
            return
        error = failure.value
        assert isinstance(error, errors.SubmissionError)
        self._say(m.QueryFailed(query.query, kind_of(error), error.reason))

    def _ready(self, query: Any) -> None:
        if self._held:
            self._due.append(query)
        else:
            self._answer(query)

    def _answer(self, query: Any) -> None:
        auth = self._who()
        if not auth.may_everything:
            self._answer_named(query, auth)
            return
        answer = self._find(query)
        if answer is not None:
            self._say(answer)

    def _find(self, query: Any) -> ToClient | None:
        try:
            return self._answers[type(query)](query)
        except _BadRequest as error:
            return m.QueryFailed(query.query, FailureKind.BAD_REQUEST, str(error))

    # --- who may ask -----------------------------------------------------------------------

    def _answer_named(self, query: Any, auth: AuthContext) -> None:
        """Answer somebody who may not do everything."""
        self._let_go(query.query)
        try:
            check_query(self._access, auth, query, self._key_values)
        except errors.Forbidden as error:
            self._lose(query.query, error)
            return
        answer, allowed = self._find(query), lasting(query)
        if answer is not None:
            self._say(answer)
        elif allowed is not None:
            self._allowed[query.query] = self._access.hold(auth, *allowed, partial(self._lose, query.query))

    def _let_go(self, query: int) -> None:
        self._allowed.pop(query, _nothing)()

    def _lose(self, query: int, error: errors.Forbidden) -> None:
        """Whoever has asked that may not be answered."""
        self._forget(query)
        self._say(m.QueryFailed(query, FailureKind.FORBIDDEN, error.reason))

    # --- keys and values -------------------------------------------------------------------

    def _store(self, name: str) -> WatchedKv:
        store = self._key_values.get(name)
        if store is None:
            known = ", ".join(self._key_values) or "none"
            raise _BadRequest(
                f"no key-value store of this node is named {name[:_QUOTED_CHARS_MAX]!r}; there are: {known}"
            )
        return store

    def _get_keys(self, query: m.GetKeys) -> ToClient:
        if len(query.keys) > KEYS_MAX:
            raise _BadRequest(f"the query names {len(query.keys)} keys, it must be at most {KEYS_MAX}: ask in parts")
        get = self._store(query.rm).kv.get
        found = [get(key) or (b"", 0) for key in query.keys]
        total_bytes = sum(len(value) for value, _ in found)
        if total_bytes > ANSWER_BYTES_MAX and len(found) > 1:
            raise _BadRequest(
                f"the values have {total_bytes} bytes, an answer of more than one holds {ANSWER_BYTES_MAX}: "
                "ask for fewer keys at a time"
            )
        return m.Values(query.query, self._node.applied, tuple(m.Value(*each) for each in found))

    def _list_keys(self, query: m.ListKeys) -> ToClient:
        count_max = min(query.limit, KEYS_MAX)
        listed = self._store(query.rm).kv.items(query.prefix, query.after, count_max + 1)
        items: list[m.Item] = []
        room_bytes = ANSWER_BYTES_MAX
        for key, value, version in listed:
            if len(items) == count_max or room_bytes <= 0:
                return m.Items(query.query, self._node.applied, tuple(items), more=True)
            items.append(m.Item(key, value, version))
            room_bytes -= len(value)
        return m.Items(query.query, self._node.applied, tuple(items), more=False)

    def _ask_lease(self, query: m.AskLease) -> ToClient | None:
        told = ask_lease(self._store(query.rm), query)
        if isinstance(told, m.QueryFailed):
            return told
        self._barriers[query.query] = told
        told.addCallbacks(self._lease_told, self._not_passed, (query,), errbackArgs=(query,))
        return None

    def _lease_told(self, time: LeaseTime, query: m.AskLease) -> None:
        del self._barriers[query.query]
        self._say(m.LeaseLeft(query.query, time.full_s, time.left_ms))

    # --- programs that serve ---------------------------------------------------------------

    def _manager(self, name: str) -> ExternalManagerHost:
        served = self._served.get(name)
        if served is None:
            known = ", ".join(self._served) or "none"
            raise _BadRequest(
                f"no resource manager of this node that programs serve is named {name[:_QUOTED_CHARS_MAX]!r}; there "
                f"are: {known} (those of 'plugin: program' in its configuration)"
            )
        return served

    def _ask_work(self, query: m.AskWork) -> ToClient | None:
        served, applied = self._manager(query.rm), self._node.applied
        if query.applied > applied:
            raise _BadRequest(
                f"the program has performed the log up to entry {query.applied}, and the log ends with {applied}: the "
                "state is that of another cluster, or of a time after the backup from which this one was restored; "
                "let the program begin anew, with applied_seq 0"
            )
        return self._programs.ask_work(served, query, applied)

    def _cast_votes(self, query: m.CastVotes) -> ToClient:
        self._manager(query.rm).manager.cast(query.life, query.votes)
        return m.VotesCast(query.query)

    # --- outcomes and status ---------------------------------------------------------------

    def _ask_outcome(self, query: m.AskOutcome) -> ToClient:
        found = self._node.outcome(query.request_id)
        if found is None:
            return m.Outcome(query.query, 0, 0, b"")
        if len(found.result) > ANSWER_BYTES_MAX:
            raise _BadRequest(
                f"it is committed at seq {found.seq}, index {found.index}, but its result has {len(found.result)} "
                f"bytes, and no more than {ANSWER_BYTES_MAX} can be told"
            )
        return m.Outcome(query.query, found.seq, found.index, found.result)

    def _ask_status(self, query: m.AskStatus) -> ToClient:
        return m.Status(query.query, msgspec.json.encode(self._node.status()))

    # --- events ----------------------------------------------------------------------------

    def _follow(self, query: m.Follow) -> ToClient | None:
        if len(self._followers) >= FOLLOWERS_MAX:
            raise _BadRequest(f"{FOLLOWERS_MAX} queries follow the events on this connection: end one first")
        self._followers[query.query] = self._begin(query)
        self._tell_events(query.query)
        return None

    def _begin(self, query: m.Follow) -> _Subscriber:
        """Find out from where on a follower is told, and let it know if it wants to."""
        log, place = self._node.events, query.place
        follower = _Subscriber(log.newest_id if query.after is None else max(0, query.after))
        if place is None:
            return follower
        if not place.seq:
            place = self._newest_place() if query.after is None else m.Place(seq=1)
        elif place.life == self._life:
            follower = _Subscriber(place.event)
        else:
            follower = _Subscriber(log.newest_id, deque(_behind(log, place)))
        event = follower.due[0]["id"] - 1 if follower.due else follower.told
        self._say(m.Following(query.query, msgspec.structs.replace(place, life=self._life, event=event)))
        return follower

    def _newest_place(self) -> m.Place:
        """Before it lies everything that has happened."""
        epochs = (e["epoch"] + 1 for e in reversed(self._node.events.since(0)) if e["kind"] == "master_changed")
        members = self._node.status()["members"]
        inactive = tuple(member["node_id"] for member in members if member["standing"] == "inactive")
        return m.Place(seq=self._node.applied + 1, epoch=next(epochs, 0), inactive=inactive)

    def _needs_barrier(self, query: m.GetKeys | m.ListKeys) -> bool:
        return query.linearizable or not self._node.serves_local_reads

    def _is_behind(self, query: Any) -> bool:
        """Whether this node has still to perform what the client knows of by another one."""
        if isinstance(query, m.AskWork):
            return query.applied > self._node.applied
        if isinstance(query, m.AskChanges):
            return query.first is not None and self._node.applied + 1 < query.first
        place = query.place if isinstance(query, m.Follow) else None
        return place is not None and self._node.applied + 1 < place.seq

    def _unfollow(self, query: m.Unfollow) -> ToClient | None:
        self._forget(query.query)
        if query.query in self._barriers:
            self._barriers[query.query].cancel()
        return None

    def _forget(self, query: int) -> None:
        """Nothing more is told to that one."""
        self._let_go(query)
        self._followers.pop(query, None)
        self._keys.forget(query)
        self._programs.forget(query)

    def _tell_events(self, query: int, latest: interfaces.Event | None = None) -> None:
        """Tell a follower what it has not heard yet; ``latest`` saves the look into the log."""
        log, follower = self._node.events, self._followers[query]
        while follower.due and self._hears(query):
            self._say(_message(query, follower.due.popleft()))
        if not self._hears(query):
            return
        if latest is not None and latest["id"] == follower.told + 1:
            follower.told = latest["id"]
            self._say(_message(query, latest))
            return
        if follower.told > log.newest_id:  # the number is of an earlier life of this node
            follower.told = 0
        missed = max(0, log.oldest_id - follower.told - 1)
        for event in log.since(follower.told):
            if not self._hears(query):
                return
            follower.told = event["id"]
            self._say(_message(query, event, missed))
            missed = 0

    def _hears(self, query: int) -> bool:
        """Whether a follower may be told something; every event may turn this into no."""
        return not self._held and query in self._followers


def _nothing() -> None:
    pass


def _message(query: int, event: interfaces.Event, missed: int = 0) -> m.Event:
    return m.Event(query, msgspec.json.encode(event), missed)


def _behind(log: interfaces.EventSource, place: m.Place) -> list[interfaces.Event]:
    """The kept events that other nodes have too, as far as they lie behind ``place``.

    A member's absence may be announced before the log speaks of it: such an event is as new as the next one about
    that member, and the last one is new.
    """
    found = []
    is_next_new: dict[int, bool] = {}
    for event in reversed(log.since(0)):
        if event["kind"] == "master_changed":
            is_new = event["epoch"] >= place.epoch
        elif "standing" not in event:
            continue  # only this node's own
        elif "seq" in event:
            is_new = is_next_new[event["node_id"]] = event["seq"] >= place.seq
        else:
            is_new = event["standing"] == "inactive" and is_next_new.get(event["node_id"], True)
            is_next_new[event["node_id"]] = is_new
        if is_new:
            found.append(event)
    return _untold(reversed(found), set(place.inactive))


def _untold(events: Iterable[interfaces.Event], inactive: set[int]) -> list[interfaces.Event]:
    """Without those that say of a member that it is inactive when that was the last that was told of it."""
    found = []
    for event in events:
        if event.get("standing") == "inactive" and event["node_id"] in inactive:
            continue
        if event.get("standing") == "inactive":
            inactive.add(event["node_id"])
        elif "standing" in event:
            inactive.discard(event["node_id"])
        found.append(event)
    return found
