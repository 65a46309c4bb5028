"""Hold back the Twisted client's queries that nobody awaits yet.

An application may create a write and a read together, and then await one after the other. The read must see the write.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Reversible
from typing import Final

from twisted.internet.defer import Deferred

from txvbcast.client.query import QueryMessage
from txvbcast.wire import client_messages as wire

#: The queries that follow earlier writes. A lease renewal must not wait, and a write may need the vote of ``serve``.
_READS: Final = (wire.GetKeys, wire.ListKeys, wire.ReadSpans, wire.AskOutcome, wire.AskStatus)


def release(gate: Deferred[None]) -> None:
    """Let the query that waits for ``gate`` start, unless it has started or was cancelled."""
    if not gate.called:
        gate.callback(None)


class UnawaitedQueries:
    """The queries that wait for the end of the reactor turn, or for earlier writes, whose timeouts limit the wait.

    :param writes: a live view of the tickets of the client's outstanding submissions, in ascending order.
    """

    def __init__(self, writes: Reversible[int]) -> None:
        self._writes = writes
        self._new: list[tuple[Deferred[None], QueryMessage, bool]] = []
        self._reads: deque[tuple[int, Deferred[None]]] = deque()  # each with the last ticket that it follows

    def add(self, message: QueryMessage, has_queued_writes: bool) -> Deferred[None]:
        """Return a Deferred that fires when ``message`` is due.

        :param has_queued_writes: whether earlier writes are waiting for the end of this reactor turn too.
        """
        gate: Deferred[None] = Deferred()
        self._new.append((gate, message, has_queued_writes))
        return gate

    def end_turn(self, send_writes: Callable[[], None]) -> None:
        """Start this reactor turn's queries and writes, except for the reads that have to wait."""
        new, self._new = self._new, []
        for gate, message, has_queued_writes in new:
            if gate.called:
                continue
            if has_queued_writes:
                send_writes()
            if self._writes and isinstance(message, _READS):
                self._reads.append((next(reversed(self._writes)), gate))
            else:
                release(gate)
        send_writes()

    def on_write_ended(self) -> None:
        """Start the reads whose earlier writes have all ended."""
        while self._reads and self._reads[0][0] < next(iter(self._writes), math.inf):
            release(self._reads.popleft()[1])

    def clear(self) -> None:
        """Abandon all queries."""
        self._new.clear()
        self._reads.clear()
