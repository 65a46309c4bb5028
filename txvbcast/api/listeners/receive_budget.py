"""Limit the total memory that a port spends on partially received requests.

A large request must reserve budget before more of it is read.  If none is available, its connection is paused, and TCP
holds the client back until another request completes or is abandoned.  A request that stalls loses its reservation if
others are waiting.
"""

from typing import Any, Final, Protocol

from twisted.logger import Logger

from txvbcast.runtime.sockets import READ_BYTES

log = Logger()

#: The memory that one port may spend on partially received requests. By default, a request that fits in a single socket
#: read needs no reservation.
BUDGET_BYTES: Final = 64 * 1024 * 1024

#: How long a request that has reserved memory may stall while other requests are waiting for memory.
STALL_S: Final = 2.0


class BudgetWaiter(Protocol):
    """A connection with a partially received request."""

    def on_budget_available(self) -> None:
        """Resume reading the request, because memory has now been reserved for it."""

    def on_stalled(self) -> None:
        """Abandon a stalled request and release its memory, because other requests are waiting for that memory."""


class ReceiveBudget:
    """The memory budget for partial requests, shared by all connections of a port.

    :param reactor: provides IReactorTime.
    :param bytes_max: the size of the budget.
    :param small_bytes: requests up to this size need no reservation.
    """

    def __init__(self, reactor: Any, bytes_max: int = BUDGET_BYTES, small_bytes: int = READ_BYTES) -> None:
        self._reactor = reactor
        self._small_bytes = small_bytes
        self._free_bytes = bytes_max
        self._reserved: dict[BudgetWaiter, int] = {}
        self._waiting: dict[BudgetWaiter, int] = {}  # in order of arrival
        self._stalled: set[BudgetWaiter] = set()  # those that have received nothing since the last check
        self._next_check: Any = None  # an IDelayedCall while others wait

    def enter(self, waiter: BudgetWaiter, size_bytes: int) -> bool:
        """Reserve memory for a partially received request, unless it already has a reservation.

        :param size_bytes: the request's full size, which must not exceed the whole budget.
        :return: False if the request has to wait; ``waiter.on_budget_available`` is called later.
        """
        if size_bytes <= self._small_bytes or waiter in self._reserved:
            return True
        if self._waiting or size_bytes > self._free_bytes:
            self._waiting[waiter] = size_bytes
            self._watch()
            return False
        self._take(waiter, size_bytes)
        return True

    def mark_active(self, waiter: BudgetWaiter) -> None:
        """Record that more of a request has arrived, so that it does not count as stalled."""
        self._stalled.discard(waiter)

    def leave(self, waiter: BudgetWaiter) -> None:
        """Release the memory reserved for a completed or abandoned request, and assign it to waiting requests."""
        self._waiting.pop(waiter, None)
        self._stalled.discard(waiter)
        self._free_bytes += self._reserved.pop(waiter, 0)
        while self._waiting:
            first, size_bytes = next(iter(self._waiting.items()))
            if size_bytes > self._free_bytes:
                return
            del self._waiting[first]
            self._take(first, size_bytes)
            with log.failuresHandled("unexpected error while resuming a request"):
                first.on_budget_available()
        if self._next_check is not None:
            self._next_check.cancel()
            self._next_check = None

    def _watch(self) -> None:
        if self._waiting and self._next_check is None:
            self._stalled = set(self._reserved)
            self._next_check = self._reactor.callLater(STALL_S, self._check_stalled)

    def _check_stalled(self) -> None:
        self._next_check = None
        for waiter in tuple(self._stalled):
            with log.failuresHandled("unexpected error while abandoning a stalled request"):
                waiter.on_stalled()
        self._watch()

    def _take(self, waiter: BudgetWaiter, size_bytes: int) -> None:
        self._reserved[waiter] = size_bytes
        self._free_bytes -= size_bytes
