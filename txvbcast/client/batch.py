"""The state of submitted transactions, and of the attempts to commit them.

A **batch** holds the transactions of one submit call. They share a resource manager and a mode, and are numbered
consecutively. An **attempt** is a part of a batch that was sent over one link. After a failover, the client resends
unanswered transactions under the same numbers, so a batch may have several attempts.
"""

from collections.abc import Iterator
from typing import Final

import attrs

from txvbcast.client.failures import CallFailure
from txvbcast.wire.messages import Mode

# The states of a transaction, as stored in ``Batch.states``.
QUEUED: Final = 0
SENT: Final = 1
HELD: Final = 2
REPORTED: Final = 3


@attrs.define(eq=False)
class Batch:
    """The transactions of one submit call.

    :ivar payloads: the payload of each transaction, dropped once its outcome has been reported.
    :ivar payload_bytes: the total size of the remaining payloads.
    :ivar first: the sequence number that the client assigned to the first transaction, or 0 if the caller supplied
        ``request_ids``.
    :ivar states: the state of each transaction: QUEUED, SENT over the current connection, HELD for a retry because it
        failed while an earlier attempt may still commit it, or REPORTED to the caller.
    :ivar doubts: one byte per transaction, set to 1 if it is in doubt: it was sent and may commit, but no response to
        that attempt will arrive.
    :ivar unreported: the number of transactions whose outcome has not been reported.
    :ivar failures: the latest failure of each HELD transaction, by offset.
    :ivar attempts: the transmissions of this batch for which responses are still outstanding.
    :ivar since: a seq that was committed before the first attempt, or None until that attempt.
    :ivar sinces: the seqs that replace ``since``, by offset: a later one if the earlier attempts had no effect, and an
        earlier one for the offsets in ``resubmitted``.
    :ivar resubmitted: the offsets whose request ID has had an unknown outcome in an earlier batch.
    :ivar overlapped: the offsets that were aborted while another attempt was open. The two may have vetoed each other.
    :ivar with_reads: the offsets of the key-value transactions whose reads should arrive with their commits.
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
    unreported: int
    failures: dict[int, CallFailure] = attrs.field(factory=dict)
    attempts: list[Attempt] = attrs.field(factory=list)
    since: int | None = None
    sinces: dict[int, int] = attrs.field(factory=dict)
    resubmitted: set[int] = attrs.field(factory=set)
    overlapped: set[int] = attrs.field(factory=set)
    with_reads: frozenset[int] = frozenset()

    def since_of(self, start: int, end: int) -> int:
        """Return a seq up to which no attempt has committed any transaction from ``start`` up to ``end``."""
        since = self.since or 0
        return min(self.sinces.get(offset, since) for offset in range(start, end)) if self.sinces else since

    def in_state(self, state: int, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yield the start and end of each range of transactions in ``state`` between ``start`` and ``end``."""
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
        """Set the state of the transactions from ``start`` up to ``end``."""
        self.states[start:end] = bytes((state,)) * (end - start)

    def drop_payloads(self, offset: int, count: int) -> int:
        """Free the payloads of ``count`` completed transactions starting at ``offset``, and return their total size."""
        if count == self.unreported:
            size, self.payloads = self.payload_bytes, []
        else:
            end = offset + count
            size = sum(map(len, self.payloads[offset:end]))
            self.payloads[offset:end] = [b""] * count
        self.payload_bytes -= size
        return size

    def may_commit(self, offset: int, besides: Attempt | None = None) -> bool:
        """Return whether an attempt other than ``besides`` may still commit the transaction at ``offset``."""
        return bool(self.doubts[offset]) or any(each.waits(offset) for each in self.attempts if each is not besides)

    @property
    def first_unreported(self) -> int:
        """The offset of the first transaction without a reported outcome. The batch must have such a transaction."""
        return min(offset for state in (QUEUED, SENT, HELD) if (offset := self.states.find(state)) >= 0)


@attrs.define(eq=False)
class Attempt:
    """One transmission of consecutive transactions of a batch over one connection.

    :ivar start: the batch offset of its first transaction.
    :ivar waiting: one byte per transaction, set to 1 until the node has responded for that transaction.
    """

    number: int
    batch: Batch
    start: int
    waiting: bytearray

    def waits(self, offset: int) -> bool:
        """Return whether this attempt is waiting for an answer to the transaction at batch offset ``offset``."""
        return 0 <= offset - self.start < len(self.waiting) and bool(self.waiting[offset - self.start])

    @property
    def end(self) -> int:
        """The batch offset just after this attempt's last transaction."""
        return self.start + len(self.waiting)
