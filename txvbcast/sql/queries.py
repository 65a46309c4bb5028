"""Share a few connections among an SQL manager's queries, and end those that take too long.

The connections have threads of their own, so no vote or commit waits for a query. The node limits the queue.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred, DeferredList, TimeoutError, fail
from twisted.python.failure import Failure

from txvbcast.errors import NODE_STOPPED, Aborted, NoQuorum, SubmissionError, reason_of
from txvbcast.sql.cursor import Cursor
from txvbcast.sql.database import Database
from txvbcast.sql.query_connection import QueryConnection, QueryRun
from txvbcast.sql.query_gaps import QueryGaps
from txvbcast.sql.supervisor import STOP_S, TICK_S, Supervisor
from txvbcast.sql.worker import Worker

#: With one connection, a slow query would hold up all others. More would take the server's time from commits.
CONNECTIONS: Final = 2
#: The time limit of a running query, in ticks, so that a pause of the node does not count. It is below the default
#: timeout, so that a client learns the cause instead of repeating the query on another node.
LIMIT_TICKS: Final = 16
#: A thread is stuck if its query has not ended this long after it was abandoned.
STUCK_TICKS: Final = 4


@attrs.define(eq=False)
class _Lane:
    """A connection and its thread.

    :ivar query: the query that occupies the thread, also after it was abandoned.
    :ivar result: the Deferred of that query, until it ends or is abandoned.
    :ivar ticks: the time since the query began or was abandoned, or since the cleanup after it began.
    """

    connection: QueryConnection
    worker: Worker
    query: QueryRun | None = None
    result: Deferred[object] | None = None
    ticks: int = 0

    @property
    def is_stuck(self) -> bool:
        return bool(self.worker.pending) and self.result is None and self.ticks >= STUCK_TICKS


class QueryPool:
    """The queries of one database. It has no thread, connection or timer until the first one."""

    def __init__(
        self, reactor: Any, database: Database, supervisor: Supervisor, method: Callable[[Cursor, bytes], object]
    ) -> None:
        self._reactor, self._database, self._supervisor, self._method = reactor, database, supervisor, method
        self._lanes: list[_Lane] = []
        self._queue: dict[Deferred[object], bytes] = {}
        self._gaps = QueryGaps(database, supervisor, self._advance)
        self._timer: Any = None
        self._is_stopped = False
        supervisor.on_outage.add(self._on_outage)
        if database.session.readers_can_block:
            supervisor.on_lock.add(self._on_lock)

    def run(self, payload: bytes) -> Deferred[object]:
        """Return the method's result or exception. Cancelling the Deferred ends the query.

        It fails with NoQuorum if this database cannot answer, and with Aborted for a statement's error or the limit.
        """
        if self._is_stopped:
            return fail(NoQuorum(NODE_STOPPED))
        if self._supervisor.outage:
            return fail(self._unavailable(self._supervisor.outage))
        result: Deferred[object] = Deferred(self._cancel)
        self._queue[result] = payload
        self._advance()
        return result

    def _unavailable(self, reason: str) -> NoQuorum:
        return NoQuorum(f"cannot read the database of resource manager {self._database.name}: {reason}")

    def _advance(self) -> None:
        while self._queue and (lane := self._free_lane()):
            if not self._gaps.admits([each.ticks for each in self._lanes if each.result is not None]):
                break
            lane.result = next(iter(self._queue))
            lane.query, lane.ticks = QueryRun(self._queue.pop(lane.result)), 0
            lane.worker.run(partial(lane.connection.run, lane.query)).addBoth(self._on_ended, lane)
        is_busy = self._queue or any(lane.worker.pending for lane in self._lanes)
        if is_busy and self._timer is None and not self._is_stopped:
            self._timer = self._reactor.callLater(TICK_S, self._on_tick)

    def _free_lane(self) -> _Lane | None:
        free = next((lane for lane in self._lanes if not lane.worker.pending), None)
        if free is None and len(self._lanes) < CONNECTIONS:
            connection = QueryConnection(self._database, len(self._lanes), self._method)
            self._lanes.append(free := _Lane(connection, Worker(self._reactor, f"sql-{self._database.name}-query")))
        return free

    def _on_ended(self, outcome: Failure | None, lane: _Lane) -> None:
        query, result = lane.query, lane.result
        lane.query = lane.result = None
        if query is None or result is None:
            lane.ticks = 0
            self._advance()
            return
        self._gaps.note(lane.connection.log_pages)
        self._advance()
        if outcome is not None:
            result.errback(self._unavailable(reason_of(outcome.value)))
        elif query.error is not None:
            result.errback(Failure(query.error))
        else:
            result.callback(query.result)

    # --- ending queries early ---

    def _cancel(self, result: Deferred[object]) -> None:
        self._queue.pop(result, None)
        for lane in self._lanes:
            if lane.result is result:
                self._abandon(lane)

    def _abandon(self, lane: _Lane) -> Deferred[object]:
        """End a running query, and return its Deferred. The lane takes no other until the server has ended it too."""
        assert lane.query is not None and lane.result is not None
        result, lane.result, lane.ticks = lane.result, None, 0
        lane.query.abandon()
        lane.connection.sever()
        lane.worker.run(lane.connection.evict).addBoth(lambda _: self._advance())
        return result

    def _on_tick(self) -> None:
        self._timer = None
        self._gaps.on_tick()
        ended: dict[Deferred[object], SubmissionError] = {}
        for lane in self._lanes:
            lane.ticks += 1
            if lane.query is not None and lane.result is None:
                lane.connection.sever()  # it has no effect while the thread connects, or between SQLite's statements
                if lane.ticks == STUCK_TICKS:
                    Worker(self._reactor, f"sql-{self._database.name}-release").stop(lane.connection.release)
            elif lane.worker.pending and lane.ticks >= LIMIT_TICKS:
                if lane.query is None:
                    lane.connection.sever()
                elif lane.query.cursor is None:
                    ended[self._abandon(lane)] = self._unavailable("it does not respond")
                else:
                    reason = f"it exceeded the time limit of {LIMIT_TICKS * TICK_S:g} s; ask for less, or add an index"
                    ended[self._abandon(lane)] = Aborted(reason)
        if sum(lane.is_stuck for lane in self._lanes) == CONNECTIONS:
            ended |= {each: self._unavailable("earlier queries cannot be ended") for each in self._take_queue()}
        self._advance()
        _fail(ended)

    def _take_queue(self) -> list[Deferred[object]]:
        queue, self._queue = self._queue, {}
        return list(queue)

    def _abandon_all(self) -> list[Deferred[object]]:
        return [self._abandon(lane) for lane in self._lanes if lane.result is not None]

    def _on_lock(self) -> None:
        """End the running queries, because an ``ALTER TABLE`` that waits for one blocks all later statements."""
        _fail({each: self._unavailable("a transaction has met a lock") for each in self._abandon_all()})

    def _on_outage(self) -> None:
        """Also close the idle connections, so that an operator can replace the database."""
        ended = self._take_queue() + self._abandon_all()
        for lane in self._lanes:
            if not lane.worker.pending and not self._is_stopped:
                lane.ticks = 0
                lane.worker.run(lane.connection.close).addBoth(lambda _: self._advance())
        _fail({each: self._unavailable(self._supervisor.outage) for each in ended})

    async def stop(self) -> None:
        """Fail all queries, and disconnect."""
        if self._is_stopped:
            return
        self._is_stopped = True
        if self._timer is not None:
            self._timer.cancel()
        _fail({each: NoQuorum(NODE_STOPPED) for each in self._take_queue() + self._abandon_all()})
        if not self._lanes:
            return
        closed: Deferred[Any] = Deferred()  # a timeout of a worker's own Deferred would skip the call
        DeferredList([lane.worker.stop(lane.connection.close) for lane in self._lanes]).chainDeferred(closed)
        with suppress(TimeoutError):
            await closed.addTimeout(STOP_S, self._reactor)
        for lane in self._lanes:
            lane.connection.sever()


def _fail(errors: dict[Deferred[object], SubmissionError]) -> None:
    for result, error in errors.items():
        if not result.called:  # the callback of one may cancel another
            result.errback(error)
