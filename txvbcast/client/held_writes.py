"""Keep the Twisted client's writes from overtaking earlier calls that use the same keys.

A write waits for the results of the held reads whose keys it may change. While it waits, later calls that conflict with
it must not overtake it either. A call only ever waits for an earlier one, so there is no deadlock.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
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
    """

    def __init__(self, call_later: Callable[[float, Callable[[], None]], Callable[[], None]]) -> None:
        self._call_later = call_later
        self._writes: dict[int, HeldWrite] = {}
        self._size_bytes = 0
        self._reads = FootprintIndex()
        self._unsent = FootprintIndex()
        self._unfinished = FootprintIndex()
        self._waiters: dict[int, list[Callable[[], None]]] = {}  # by the call that they wait for
        self._woken: deque[Callable[[], None]] = deque()
        self._is_waking = False

    @property
    def may_hold(self) -> bool:
        """Whether there is any call for which a new write might have to wait."""
        return bool(self._reads or self._unsent)

    def blocker(self, number: int, footprint: Footprint) -> int:
        """Return a call for which a write must wait, or 0 if there is none."""
        return self._unsent.conflict_before(number, footprint) or self._reads.conflict_before(number, footprint)

    def protect(self, number: int, footprint: Footprint) -> None:
        """Make later writes to the keys of a read wait until :meth:`on_read_ended`."""
        if footprint.rm is not None:
            self._reads.add(number, footprint)

    def on_read_ended(self, number: int) -> None:
        """Send the writes that have waited only for this read."""
        self._reads.discard(number)
        self._wake(number)

    def start_read(self, number: int, footprint: Footprint, start: Callable[[], None]) -> None:
        """Call ``start`` once the earlier held writes to the keys of a read have ended."""
        if blocker := self._unfinished.conflict_before(number, footprint):
            self._waiters.setdefault(blocker, []).append(lambda: self.start_read(number, footprint, start))
        else:
            start()

    def hold(self, write: HeldWrite, timeout_s: float) -> None:
        """Send a write once it has no blocker, and fail it if it has no result within ``timeout_s`` from now.

        :raises Overloaded: too many writes are waiting.
        """
        if self._size_bytes + write.size_bytes > WAITING_BYTES_MAX:
            raise Overloaded(f"{len(self._writes)} writes of this client are waiting for earlier reads: await those")
        self._size_bytes += write.size_bytes + OVERHEAD_BYTES
        self._writes[write.number] = write
        self._unsent.add(write.number, write.footprint)
        self._unfinished.add(write.number, write.footprint)
        write.cancel_timer = self._call_later(timeout_s, lambda: self._on_timeout(write))
        self._advance(write)

    def withdraw(self, write: HeldWrite) -> None:
        """Drop a write unless it has been sent."""
        if not write.is_sent:
            self._remove(write)

    def send_all(self) -> None:
        """Send all writes in order, because the client is closing."""
        self._reads = FootprintIndex()
        for write in tuple(self._writes.values()):
            self._advance(write)

    def abandon(self) -> None:
        """Cancel all timers, after a fork."""
        for write in self._writes.values():
            write.cancel_timer()
        self._writes.clear()
        self._waiters.clear()

    def _advance(self, write: HeldWrite) -> None:
        if write.is_sent or write.number not in self._writes:
            return
        if blocker := self.blocker(write.number, write.footprint):
            self._waiters.setdefault(blocker, []).append(lambda: self._advance(write))
            return
        write.is_sent = True
        self._unsent.discard(write.number)
        maybeDeferred(write.send).addBoth(self._on_result, write)
        self._wake(write.number)

    def _on_result(self, result: Any, write: HeldWrite) -> None:
        self._remove(write)
        if not write.result.called:
            write.result.callback(result)

    def _on_timeout(self, write: HeldWrite) -> None:
        reason = "the write timed out after waiting for an earlier read of its keys"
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
            self._unsent.discard(write.number)
            self._unfinished.discard(write.number)
            self._wake(write.number)

    def _wake(self, number: int) -> None:
        """Check the calls that wait for call ``number`` again, without recursion."""
        self._woken.extend(self._waiters.pop(number, ()))
        if self._is_waking:
            return
        self._is_waking = True
        try:
            while self._woken:
                self._woken.popleft()()
        finally:
            self._is_waking = False
