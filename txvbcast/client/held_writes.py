"""Keep the Twisted client's writes from overtaking earlier calls.

A write waits for the results of the held reads whose keys it may change, and later writes queue after it. A call only
ever waits for an earlier one. But a read may wait for a write whose vote the application gives only after it has
awaited another write. That one may therefore leave the queue early, unless it has a conflict.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from itertools import takewhile
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred, maybeDeferred

from txvbcast.client.footprints import Footprint, FootprintIndex
from txvbcast.client.session import WAITING_BYTES_MAX
from txvbcast.errors import Committed, NoQuorum, OutcomeUnknown, Overloaded

#: The memory that a held write needs besides its payload.
OVERHEAD_BYTES: Final = 1024


@attrs.define(eq=False)
class HeldWrite:
    """A write that has to wait.

    :ivar number: its position among the client's calls.
    :ivar send: submits it with its full timeout, because a node keeps only writes with equal timeouts in order.
    :ivar result: the caller's Deferred. Cancelling it does not withdraw the write.
    """

    number: int
    footprint: Footprint
    size_bytes: int
    request_id: str
    send: Callable[[], Deferred[Committed]]
    result: Deferred[Committed] = attrs.field(factory=Deferred)
    cancel_timer: Callable[[], None] = attrs.field(init=False)
    is_sent: bool = False


class HeldWrites:
    """The writes that wait, and the reads before and after them. Calls are identified by ascending numbers.

    :param call_later: schedules a function, and returns another that cancels it.
    :param need_turn: requests a call of :meth:`send_awaited` at the end of the reactor turn.
    """

    def __init__(
        self,
        call_later: Callable[[float, Callable[[], None]], Callable[[], None]],
        need_turn: Callable[[], None] = lambda: None,
    ) -> None:
        self._need_turn = need_turn
        self._call_later = call_later
        self._writes: dict[int, HeldWrite] = {}
        self._size_bytes = 0
        self._reads = FootprintIndex()
        self._unstarted_reads: set[int] = set()
        self._queue: OrderedDict[int, HeldWrite] = OrderedDict()  # the unsent writes
        self._awaited: set[int] = set()  # the unsent writes that the application awaits
        self._unsent = FootprintIndex()
        self._named = FootprintIndex()  # the unsent writes that name their keys
        self._unfinished = FootprintIndex()
        self._waiters: dict[int, list[Callable[[], None]]] = {}  # reads, by the write that they wait for
        self._woken: deque[Callable[[], None]] = deque()
        self._is_waking = False

    @property
    def may_hold(self) -> bool:
        """Whether there is any call for which a new write might have to wait."""
        return bool(self._reads or self._unsent)

    @property
    def has_unsent(self) -> bool:
        """Whether a new write has to queue, whatever its keys are."""
        return bool(self._queue)

    def blocker(self, number: int, footprint: Footprint) -> int:
        """Return an earlier call with which a write conflicts, or 0 if there is none."""
        return self._unsent.conflict_before(number, footprint) or self._reads.conflict_before(number, footprint)

    def protect(self, number: int, footprint: Footprint) -> None:
        """Make later writes to the keys of a read wait until :meth:`on_read_ended`."""
        if footprint.rm is not None:
            self._reads.add(number, footprint)
            self._unstarted_reads.add(number)

    def on_read_started(self, number: int) -> None:
        """Record that a read no longer waits for any write."""
        self._unstarted_reads.discard(number)

    def on_read_ended(self, number: int) -> None:
        """Send the writes that have waited only for this read."""
        self._reads.discard(number)
        self._unstarted_reads.discard(number)
        self._wake(number)

    def start_read(self, number: int, footprint: Footprint, start: Callable[[], None]) -> None:
        """Call ``start`` once the earlier held writes to the keys of a read have ended."""
        if blocker := self._unfinished.conflict_before(number, footprint):
            self._waiters.setdefault(blocker, []).append(lambda: self.start_read(number, footprint, start))
        else:
            start()

    def hold(self, write: HeldWrite, timeout_s: float) -> None:
        """Queue a write, and fail it if it has no result within ``timeout_s`` from now.

        :raises Overloaded: too many writes are waiting.
        """
        if self._size_bytes + write.size_bytes > WAITING_BYTES_MAX:
            raise Overloaded(f"{len(self._writes)} writes of this client are waiting for earlier reads: await those")
        self._size_bytes += write.size_bytes + OVERHEAD_BYTES
        self._writes[write.number] = self._queue[write.number] = write
        if write.footprint.names_keys:
            self._named.add(write.number, write.footprint)
        self._unsent.add(write.number, write.footprint)
        self._unfinished.add(write.number, write.footprint)
        write.cancel_timer = self._call_later(timeout_s, lambda: self._on_timeout(write))

    def on_awaited(self, write: HeldWrite) -> None:
        """Record that the application waits for a write."""
        if write.number in self._queue:
            self._awaited.add(write.number)
            self._need_turn()

    def send_awaited(self) -> None:
        """Let the awaited writes without a conflict overtake those whose reads still wait for an earlier write."""
        for write in self._queued_up_to(max(self._awaited, default=0)):
            read = self._reads.conflict_before(write.number, write.footprint)
            if read and read not in self._unstarted_reads:
                return
            if write.number in self._awaited and not self.blocker(write.number, write.footprint):
                self._send(write)

    def send_before(self, number: int, footprints: Iterable[Footprint], start_reads: Callable[[], None]) -> bool:
        """Send the writes that name the keys of a submission, which cannot wait. Return whether there were any.

        They overtake only what an awaited write would overtake. The other earlier writes are sent with them.

        :param start_reads: starts the reads that need not wait, so that they precede these writes.
        """
        named = [each for each in footprints if self._named.conflict_before(number, each)]
        if not named:
            return False
        start_reads()
        needed = [each for footprint in named for each in self._named.take_conflicts(number, footprint)]
        for each in needed:  # the list grows by the writes on which its members depend
            needed += self._unsent.take_conflicts(each, self._queue[each].footprint)
        forced, is_stalled = set(needed), False
        for write in self._queued_up_to(max(forced, default=0)):
            if write.number not in forced and not is_stalled:
                is_stalled = self._reads.conflict_before(write.number, write.footprint) in self._unstarted_reads
            if write.number in forced or not is_stalled:
                self._send(write)
        self._wake(number)
        return True

    def _queued_up_to(self, number: int) -> list[HeldWrite]:
        return list(takewhile(lambda write: write.number <= number, self._queue.values()))

    def withdraw(self, write: HeldWrite) -> None:
        """Drop a write unless it has been sent."""
        if not write.is_sent:
            self._remove(write)

    def send_all(self) -> None:
        """Send all writes in order, because the client is closing."""
        self._reads = FootprintIndex()
        for write in tuple(self._queue.values()):
            self._send(write)

    def abandon(self) -> None:
        """Cancel all timers, after a fork."""
        for write in self._writes.values():
            write.cancel_timer()
        self._writes.clear()
        self._queue.clear()
        self._awaited.clear()
        self._waiters.clear()

    def _advance(self) -> None:
        """Send the writes at the head of the queue that wait for no read."""
        while self._queue:
            write = next(iter(self._queue.values()))
            if self._reads.conflict_before(write.number, write.footprint):
                break
            self._send(write)
        if self._awaited:
            self._need_turn()

    def _send(self, write: HeldWrite) -> None:
        if write.number in self._queue:
            write.is_sent = True
            self._dequeue(write.number)
            maybeDeferred(write.send).addBoth(self._on_result, write)

    def _dequeue(self, number: int) -> None:
        self._queue.pop(number, None)
        for numbers in (self._unsent, self._named, self._awaited):
            numbers.discard(number)

    def _on_result(self, result: Any, write: HeldWrite) -> None:
        self._remove(write)
        if not write.result.called:
            write.result.callback(result)

    def _on_timeout(self, write: HeldWrite) -> None:
        cause = "read of its keys" if self._reads.conflict_before(write.number, write.footprint) else "call"
        reason = f"the write timed out after waiting for an earlier {cause}"
        self._remove(write)
        if write.result.called:
            return
        if write.is_sent:
            write.result.errback(OutcomeUnknown(reason, (), write.request_id))
        else:
            write.result.errback(NoQuorum(f"{reason}: nothing was sent"))

    def _remove(self, write: HeldWrite) -> None:
        if self._writes.pop(write.number, None) is not None:
            write.cancel_timer()
            self._size_bytes -= write.size_bytes + OVERHEAD_BYTES
            self._dequeue(write.number)
            self._unfinished.discard(write.number)
            self._wake(write.number)

    def _wake(self, number: int) -> None:
        """Check the queue and the reads that wait for call ``number`` again, without recursion."""
        self._woken.extend(self._waiters.pop(number, ()))
        self._woken.append(self._advance)
        if self._is_waking:
            return
        self._is_waking = True
        try:
            while self._woken:
                self._woken.popleft()()
        finally:
            self._is_waking = False
