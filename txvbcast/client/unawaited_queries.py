"""Hold back the Twisted client's queries that nobody awaits yet.

An application may create a write and a read together, and then await one after the other. The read must see the write
if that was created first, and otherwise must not; see :mod:`txvbcast.client.held_writes`.
"""

import math
from collections import deque
from collections.abc import Callable, Reversible
from functools import partial
from typing import Final

import attrs
from twisted.internet.defer import Deferred

from txvbcast.client import footprints
from txvbcast.client.held_writes import HeldWrites
from txvbcast.client.query import QueryMessage
from txvbcast.wire import client_messages as wire

#: The queries that follow earlier writes. A lease renewal must not wait, and a write may need the vote of ``serve``.
_READS: Final = (
    wire.GetKeys,
    wire.ListKeys,
    wire.ReadSpans,
    wire.AskOutcome,
    wire.Settle,
    wire.AskStatus,
    wire.AskManager,
    wire.AskLastSeq,
)


def release(gate: Deferred[None]) -> None:
    """Let the query that waits for ``gate`` start, unless it has started or was cancelled."""
    if not gate.called:
        gate.callback(None)


@attrs.define(eq=False)
class _Query:
    """A query that starts when ``gate`` fires.

    :ivar footprint: the keys of a read, once later writes have to wait for it.
    """

    number: int
    message: QueryMessage
    has_queued_writes: bool
    gate: Deferred[None]
    footprint: footprints.Footprint | None = None


class UnawaitedQueries:
    """The queries that wait for the end of the reactor turn, or for earlier writes, whose timeouts limit the wait.

    :param writes: a live view of the tickets of the client's outstanding submissions, in ascending order.
    :param held: the writes that wait for these queries in turn.
    """

    def __init__(self, writes: Reversible[int], held: HeldWrites) -> None:
        self._writes = writes
        self._held = held
        self._new: list[_Query] = []
        self._unprotected: list[_Query] = []
        self._reads: deque[tuple[int, _Query]] = deque()  # each with the last ticket that it follows

    def add(self, number: int, message: QueryMessage, gate: Deferred[None], has_queued_writes: bool) -> None:
        """Fire ``gate`` when ``message`` is due.

        :param number: the query's position among the client's calls.
        :param has_queued_writes: whether earlier writes are waiting for the end of this reactor turn too.
        """
        query = _Query(number, message, has_queued_writes, gate)
        self._new.append(query)
        if isinstance(message, _READS):
            self._unprotected.append(query)

    def protect_reads(self) -> None:
        """Make later writes wait for the new reads that nobody has awaited yet."""
        for query in self._unprotected:
            if not query.gate.called:
                query.footprint = footprints.of_query(query.message)
                self._held.protect(query.number, query.footprint)
        self._unprotected.clear()

    def end_turn(self, send_writes: Callable[[], None]) -> None:
        """Start this reactor turn's queries and writes, except for the reads that have to wait."""
        if not self._new:
            send_writes()
            return
        self.protect_reads()
        new, self._new = self._new, []
        try:
            self._start_all(new, send_writes)
        except BaseException:  # the next turn starts the rest
            self._new[:0] = new
            raise

    def _start_all(self, new: list[_Query], send_writes: Callable[[], None]) -> None:
        for query in new:
            if query.gate.called:
                continue
            if query.has_queued_writes:
                send_writes()
            if self._writes and query.footprint is not None:
                self._reads.append((next(reversed(self._writes)), query))
            else:
                self._start(query)
        send_writes()

    def on_write_ended(self) -> None:
        """Start the reads whose earlier writes have all ended."""
        while self._reads and self._reads[0][0] < next(iter(self._writes), math.inf):
            self._start(self._reads.popleft()[1])

    def _start(self, query: _Query) -> None:
        if query.footprint is None:
            release(query.gate)
        else:
            self._held.start_read(query.number, query.footprint, partial(release, query.gate))
