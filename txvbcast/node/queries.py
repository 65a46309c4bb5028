"""Answer queries: reads of a resource manager through its own method, which write no log entry."""

import math
from collections.abc import Awaitable, Coroutine
from functools import partial
from traceback import extract_tb
from typing import Any, Final, Protocol

import attrs
from twisted.internet.defer import Deferred, fail, maybeDeferred
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast import errors
from txvbcast.config import ProtocolConfig
from txvbcast.core.view import ReplicaView
from txvbcast.node.manager_kinds import AdaptedManager
from txvbcast.node.managers.resource_managers import ResourceManagers
from txvbcast.node.submissions import Submissions
from txvbcast.runtime.clock import Clock, Timer
from txvbcast.wire import arguments

log = Logger("txvbcast.node.queries")

#: A larger result fails. It must fit into one response of the client protocol.
RESULT_BYTES_MAX: Final = 8 << 20
#: The limits for the queries that wait for one manager's database or run in it, and for their payloads. Many more
#: would not be answered within a default timeout. The values are rough choices.
PENDING_MAX: Final = 1024
PENDING_BYTES_MAX: Final = 64 << 20
#: The shortest interval between two warnings of a manager's failed queries, which any reader can cause.
LOG_INTERVAL_S: Final = 60.0
#: The text of a veto or an exception is cut to this length, because it may quote a whole payload.
REASON_CHARS_MAX: Final = 1000


class QueryHost(Protocol):
    """The parts of the driver that :class:`Queries` uses."""

    config: ProtocolConfig
    view: ReplicaView
    resource_managers: ResourceManagers
    submissions: Submissions
    halted: bool
    is_starting: bool

    @property
    def applied(self) -> int:
        """The seq of the last entry that the resource managers have applied."""

    @property
    def serves_local_reads(self) -> bool:
        """Whether this node may serve non-linearizable reads from its own data."""


@attrs.define(eq=False)
class _Query:
    """One call of :meth:`Queries.query`.

    :ivar awaited: the read barrier, or later the manager's call.
    :ivar timer: enforces the deadline after the barrier.
    """

    payload: bytes
    deadline_s: float
    result: Deferred[bytes] = attrs.field(init=False)
    awaited: Deferred[Any] | None = None
    timer: Timer | None = None


class Queries:
    """The queries of one node."""

    def __init__(self, host: QueryHost, clock: Clock) -> None:
        self._host = host
        adapted = host.resource_managers.adapted
        self._queryable = {rm: _ManagerQueries(host, each, clock) for rm, each in adapted.items() if each.is_queryable}

    def query(self, rm: str, payload: bytes, linearizable: bool = True, timeout_s: float = 5.0) -> Deferred[bytes]:
        """Pass a payload to a manager's ``query``; see :meth:`txvbcast.data_node.DataNode.query`."""
        try:
            rm, payload = arguments.text("rm", rm), arguments.data("payload", payload)
            timeout_s = arguments.seconds("the timeout", timeout_s)
            self._check(rm, payload)
        except TypeError, ValueError:
            return fail()
        return self._queryable[rm].begin(payload, linearizable, timeout_s)

    def _check(self, rm: str, payload: bytes) -> None:
        config, managers = self._host.config, self._host.resource_managers
        if config.witness:
            raise ValueError(f"node {config.node_id} is a witness and has no resource managers; use another node")
        if (manager := managers.adapted.get(rm)) is None:
            names = ", ".join(sorted(self._queryable))
            remedy = f"expected one of: {names}" if names else "no manager of this node answers queries"
            raise ValueError(f"unknown resource manager {rm!r}; {remedy}")
        if not manager.is_queryable:
            raise ValueError(f"resource manager {rm} answers no queries; {_remedy_for(manager)}")
        if len(payload) > config.limits.payload:
            raise ValueError(
                f"a payload of {len(payload)} bytes exceeds limits.payload ({config.limits.payload} bytes)"
            )

    def halt(self) -> None:
        """Fail the pending queries of a node that has halted."""
        for each in self._queryable.values():
            each.review()


def _remedy_for(manager: AdaptedManager) -> str:
    if manager.is_sql:
        return "its class must declare txvbcast.sql.IQueryableSqlManager, and define query(cursor, payload)"
    if manager.is_representative:
        return "it is external, so read the state of one of its instances"
    if manager.is_built_in:
        return "it is built in, so use its own requests, such as get for a key-value store"
    return "its class must declare txvbcast.interfaces.IQueryableResourceManager, and define query(payload)"


class _ManagerQueries:
    """The queries of one manager.

    A manager without a database is called as soon as the barrier has passed. Between two reactor turns it holds only
    whole transactions, because a sliced manager hides a partly applied entry. A manager with a database is called
    between two commits, except for an SQL manager, whose database isolates the query.
    """

    def __init__(self, host: QueryHost, manager: AdaptedManager, clock: Clock) -> None:
        self._host, self._manager, self._clock = host, manager, clock
        self._database = host.resource_managers.databases.calls.get(manager.name)
        self._open: dict[_Query, None] = {}
        self._pending: set[_Query] = set()  # those that have passed the barrier, and need the database
        self._pending_bytes = 0
        self._waiting: dict[_Query, None] = {}  # those of them that wait for a commit to end
        self._next_warning_s = -math.inf
        if self._database is not None:
            host.resource_managers.databases.listeners.append(self.review)

    def begin(self, payload: bytes, linearizable: bool, timeout_s: float) -> Deferred[bytes]:
        """Begin a query whose arguments are valid."""
        if obstacle := self._obstacle():
            return fail(errors.NoQuorum(obstacle))
        host, query = self._host, _Query(payload, self._clock.seconds() + timeout_s)
        query.result = Deferred(lambda _: self._forget(query))
        self._open[query] = None
        # A state that is ahead of this node's log may stem from another history, which the barrier would reveal.
        is_ahead = host.resource_managers.held_at_start[self._manager.name] > host.applied
        if linearizable or is_ahead or not host.serves_local_reads:
            query.awaited = host.submissions.read_barrier(timeout_s)
            query.awaited.addCallbacks(lambda _: self._admit(query), partial(self._end, query))
        else:
            self._admit(query)
        return query.result

    def review(self) -> None:
        """Fail the queries if the manager cannot be read, and otherwise call it for those that may now proceed."""
        if self._open and (obstacle := self._obstacle()):
            for query in reversed(tuple(self._open)):  # so that no queued one takes the place of a running one
                self._end(query, Failure(errors.NoQuorum(obstacle)))
        while self._waiting and not self._must_wait:
            query = next(iter(self._waiting))
            del self._waiting[query]
            self._call(query)

    def _obstacle(self) -> str:
        """Return why this node cannot answer now, or an empty string."""
        host, database = self._host, self._database
        if host.halted or host.is_starting:
            return errors.NODE_NOT_STARTED if host.is_starting else errors.NODE_STOPPED
        if database is None:
            return ""
        if not database.outage and (database.is_restoring or host.applied < host.view.log_begin):
            return f"the database of resource manager {self._manager.name} is being restored"
        return database.outage or database.refusal()

    @property
    def _must_wait(self) -> bool:
        return self._database is not None and not self._manager.is_sql and self._database.is_committing

    def _admit(self, query: _Query) -> None:
        if self._database is None:
            self._call(query)
        elif obstacle := self._obstacle():
            self._end(query, Failure(errors.NoQuorum(obstacle)))
        elif len(self._pending) >= PENDING_MAX or self._pending_bytes >= PENDING_BYTES_MAX:
            reason = f"resource manager {self._manager.name} has too many pending queries; try again later"
            self._end(query, Failure(errors.Overloaded(reason)))
        else:
            self._pending.add(query)
            self._pending_bytes += len(query.payload)
            query.timer = self._clock.callLater(max(0.0, query.deadline_s - self._clock.seconds()), self._expire, query)
            if self._must_wait:
                self._waiting[query] = None
            else:
                self._call(query)

    def _expire(self, query: _Query) -> None:
        reason = f"timed out while the query was waiting for the database of resource manager {self._manager.name}"
        self._end(query, Failure(errors.NoQuorum(reason)))

    def _call(self, query: _Query) -> None:
        query.awaited = maybeDeferred(self._invoke, query.payload)
        query.awaited.addBoth(self._on_returned, query)

    def _invoke(self, payload: bytes) -> Any:
        manager: Any = self._manager.original
        result = manager.txvbcast_query(payload) if self._manager.is_sql else manager.query(payload)
        if self._database is None and isinstance(result, Awaitable):
            if isinstance(result, Coroutine):
                result.close()
            raise TypeError(f"query() returned a {type(result).__name__}; it must return bytes synchronously")
        return result

    def _on_returned(self, outcome: object, query: _Query) -> None:
        if query not in self._open:
            return
        if obstacle := self._obstacle():  # a doubt may have arisen meanwhile
            self._end(query, Failure(errors.NoQuorum(obstacle)))
        elif isinstance(outcome, Failure):
            self._end(query, Failure(self._error_for(outcome)))
        elif not isinstance(outcome, bytes | bytearray | memoryview):
            self._end(query, Failure(self._abort(f"query() returned a {type(outcome).__name__}; it must return bytes")))
        elif len(result := bytes(outcome)) > RESULT_BYTES_MAX:
            reason = f"its result of {len(result)} bytes exceeds the limit of {RESULT_BYTES_MAX}; ask for less"
            self._end(query, Failure(self._abort(reason)))
        else:
            self._end(query, result)

    def _error_for(self, failure: Failure) -> errors.SubmissionError:
        error: Any = failure.value
        if isinstance(error, errors.Veto):
            return errors.Vetoed(_printable(str(error)), (self._host.config.node_id,))
        if self._manager.is_sql and isinstance(error, errors.NoQuorum):
            return error
        if self._manager.is_sql and isinstance(error, errors.Aborted):
            return self._abort(error.reason)
        place = "".join(f" at {each.filename}:{each.lineno}" for each in extract_tb(error.__traceback__)[-1:])
        aborted = self._abort(f"query() raised {type(error).__name__}: {failure.getErrorMessage()}", place)
        aborted.__cause__ = error
        return aborted

    def _abort(self, reason: str, place: str = "") -> errors.Aborted:
        """Return the error for a query that has failed by its own fault, and log it unless another just was."""
        rm, reason, now_s = self._manager.name, _printable(reason), self._clock.seconds()
        if now_s >= self._next_warning_s:
            self._next_warning_s = now_s + LOG_INTERVAL_S
            log.warn(
                "a query of resource manager {rm} failed{place}: {reason!r}; "
                "further failures are not logged for {interval_s:.0f} s",
                rm=rm, place=place, reason=reason, interval_s=LOG_INTERVAL_S,
            )  # fmt: skip
        return errors.Aborted(f"the query of resource manager {rm} failed: {reason}", (self._host.config.node_id,))

    def _end(self, query: _Query, outcome: bytes | Failure) -> None:
        if query in self._open:
            self._forget(query)
            query.result.callback(outcome)

    def _forget(self, query: _Query) -> None:
        del self._open[query]
        if query in self._pending:
            self._pending.remove(query)
            self._pending_bytes -= len(query.payload)
            self._waiting.pop(query, None)
        if query.timer is not None and query.timer.active():
            query.timer.cancel()
        if query.awaited is not None:
            query.awaited.cancel()


def _printable(reason: str) -> str:
    return reason[:REASON_CHARS_MAX].encode(errors="backslashreplace").decode()
