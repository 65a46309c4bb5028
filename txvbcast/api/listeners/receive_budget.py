"""Room for requests of which only a part has come: what a port holds of them, all together, has a bound.

A large request needs room before it is read on.  If there is none its connection is not read from, and TCP holds its
client back, until another request is complete or given up.  Whoever has room and sends nothing gives it up while others
wait for it.
"""

from __future__ import annotations

from typing import Any, Final, Protocol

from txvbcast.runtime.sockets import READ_BYTES

#: What there is room for.  By default, a request that is no larger than one look at its connection brings needs none.
BUDGET_BYTES: Final = 64 * 1024 * 1024

#: For how long a request that has room may stand still while others wait.
STILL_S: Final = 2.0


class BudgetWaiter(Protocol):
    """A connection with a request of which only a part has come."""

    def on_budget_available(self) -> None:
        """There is room now: read on."""

    def on_stalled(self) -> None:
        """Others wait for the room, and nothing has come for a while: leave."""


class ReceiveBudget:
    """Shared by all connections of a port.

    :param reactor: provides IReactorTime.
    :param small_bytes: a request that is no larger needs no room.
    """

    def __init__(self, reactor: Any, bytes_max: int = BUDGET_BYTES, small_bytes: int = READ_BYTES) -> None:
        self._reactor = reactor
        self._small_bytes = small_bytes
        self._free_bytes = bytes_max
        self._inside: dict[BudgetWaiter, int] = {}
        self._waiting: dict[BudgetWaiter, int] = {}  # in the order in which they came
        self._still: set[BudgetWaiter] = set()  # those of whom nothing has come since the last look
        self._next_look: Any = None  # an IDelayedCall while others wait

    def enter(self, who: BudgetWaiter, size_bytes: int) -> bool:
        """Make room for a request, unless there is some for it already.

        :param size_bytes: of all of it; no more than a port has room for.
        :return: False: there is none now; ``who`` is told when there is.
        """
        if size_bytes <= self._small_bytes or who in self._inside:
            return True
        if self._waiting or size_bytes > self._free_bytes:
            self._waiting[who] = size_bytes
            self._watch()
            return False
        self._take(who, size_bytes)
        return True

    def heard(self, who: BudgetWaiter) -> None:
        """More of its request has come."""
        self._still.discard(who)

    def leave(self, who: BudgetWaiter) -> None:
        """The request is complete, or given up."""
        self._waiting.pop(who, None)
        self._still.discard(who)
        self._free_bytes += self._inside.pop(who, 0)
        while self._waiting:
            first, size_bytes = next(iter(self._waiting.items()))
            if size_bytes > self._free_bytes:
                return
            del self._waiting[first]
            self._take(first, size_bytes)
            first.on_budget_available()
        if self._next_look is not None:
            self._next_look.cancel()
            self._next_look = None

    def _watch(self) -> None:
        if self._waiting and self._next_look is None:
            self._still = set(self._inside)
            self._next_look = self._reactor.callLater(STILL_S, self._look)

    def _look(self) -> None:
        self._next_look = None
        for who in tuple(self._still):
            who.on_stalled()
        self._watch()

    def _take(self, who: BudgetWaiter, size_bytes: int) -> None:
        self._inside[who] = size_bytes
        self._free_bytes -= size_bytes
