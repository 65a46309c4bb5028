"""Transactions that were handed in together, and the attempts to get them answered.

A **batch** is what the user handed in at once: transactions of one resource manager and mode, with
numbers side by side.  An **attempt** is a part of a batch as it was sent over one link.  When a
client changes over to another node it sends what is unanswered again, under the same numbers, so
a batch may have several attempts.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

import attrs

from txvbcast.client.failures import CallFailure
from txvbcast.wire.messages import Mode

# What becomes of a transaction, as bytes of ``Batch.states``.
WAITS: Final = 0
SENT: Final = 1
HELD: Final = 2
TOLD: Final = 3


@attrs.define(eq=False)
class Batch:
    """What was handed in at once.

    :ivar payloads: empty where the transaction is told; payload_bytes: of all of them.
    :ivar first: the number of its first transaction; 0 if it has ``request_ids`` instead.
    :ivar states: of each transaction: waits to be sent, sent over the link in use, held back (failed in doubt), told.
    :ivar doubts: 1 for each transaction with an attempt that may commit it although nobody will ever say so.
    :ivar failures: the latest failure of those in state "held".
    :ivar attempts: those that are not answered in full.
    """

    ticket: int
    rm: str
    mode: Mode
    deadline_s: float
    payloads: list[bytes]
    payload_bytes: int
    first: int
    request_ids: tuple[str, ...] | None
    states: bytearray
    doubts: bytearray
    untold: int
    failures: dict[int, CallFailure] = attrs.field(factory=dict)
    attempts: list[Attempt] = attrs.field(factory=list)

    def in_state(self, state: int, start: int, end: int) -> Iterator[tuple[int, int]]:
        """The runs of transactions in this state between ``start`` and ``end``."""
        states = self.states
        while (start := states.find(state, start, end)) >= 0:
            stop = start + 1
            if states.count(state, start, end) == end - start:
                stop = end
            else:
                while stop < end and states[stop] == state:
                    stop += 1
            yield start, stop
            start = stop

    def set_state(self, state: int, start: int, end: int) -> None:
        """Put a run of transactions into a state."""
        self.states[start:end] = bytes((state,)) * (end - start)

    def drop_payloads(self, place: int, count: int) -> int:
        """Forget those of a run that is told; how many bytes they were."""
        if count == self.untold:
            size, self.payloads = self.payload_bytes, []
        else:
            end = place + count
            size = sum(map(len, self.payloads[place:end]))
            self.payloads[place:end] = [b""] * count
        self.payload_bytes -= size
        return size

    def may_commit(self, place: int) -> bool:
        """Whether an attempt may yet commit it, as far as anybody knows."""
        return bool(self.doubts[place]) or any(attempt.waits(place) for attempt in self.attempts)

    @property
    def first_untold(self) -> int:
        """The lowest place that is not told; there must be one."""
        return min(place for state in (WAITS, SENT, HELD) if (place := self.states.find(state)) >= 0)


@attrs.define(eq=False)
class Attempt:
    """A part of a batch as it was sent over one link.

    :ivar start: the place in its batch of its first transaction.
    :ivar waiting: 1 for each of its transactions that the node has not answered.
    """

    number: int
    batch: Batch
    start: int
    waiting: bytearray

    def waits(self, place: int) -> bool:
        """Whether the transaction at that place of the batch is part of it and not answered."""
        return 0 <= place - self.start < len(self.waiting) and bool(self.waiting[place - self.start])

    @property
    def end(self) -> int:
        """The place in its batch behind its last transaction."""
        return self.start + len(self.waiting)
