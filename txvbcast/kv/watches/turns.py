"""Share a node's delivery work fairly among watches, and make the writers that cause too much of it wait."""

from collections import deque
from collections.abc import Iterable, Iterator
from heapq import heapify, heappop, heappush
from itertools import count

import attrs
from twisted.internet.defer import Deferred

from txvbcast.kv.watches.cursor import ENTRY, REVISION, Unit
from txvbcast.wire.kv_values import KeyEvent


class FairQueue[T]:
    """A queue in which an item waits until each of the others has had as much work as its own turn takes.

    This is self-clocked fair queueing. Since one round of many costly items takes long, an item can also get a
    head start. Head starts also advance the queue's clock, so they cannot starve the other items.

    :ivar waiting: the items, each with the number of its entry in the heap.
    """

    def __init__(self) -> None:
        self.waiting: dict[T, int] = {}
        self._heap: list[tuple[float, int, T]] = []
        self._numbers = count()
        self._now = 0.0

    def add(self, item: T, work: float) -> None:
        """Queue ``item`` for a turn of about ``work``, unless it is already waiting. Negative work is a head start."""
        if item not in self.waiting:
            number = self.waiting[item] = next(self._numbers)
            heappush(self._heap, (self._now + work, number, item))

    def remove(self, item: T) -> None:
        """Remove an item that is waiting. Its entry stays in the heap until such entries are the majority."""
        del self.waiting[item]
        if len(self._heap) > 2 * len(self.waiting):
            self._heap = [entry for entry in self._heap if self.waiting.get(entry[2]) == entry[1]]
            heapify(self._heap)

    def pop(self) -> T:
        """Remove and return the item whose turn it is."""
        while True:
            due, number, item = heappop(self._heap)
            if self.waiting.get(item) == number:
                self._now = due if due >= self._now else self._now + 1
                self.remove(item)
                return item


@attrs.define(eq=False)
class _Debt:
    work: int
    writers: list[Deferred[None]] = attrs.field(factory=list)


class WriterDebts:
    """The delivery work for which the responses to writes wait.

    The writers of this node claim a debt in the reactor turn in which their entry is applied. The other debts lapse,
    because a watch must not slow down the log.

    :ivar unclaimed: the debts of this reactor turn, by the revisions and seqs that have caused them.
    :ivar claimed: the debts for which writers wait, oldest first.
    """

    def __init__(self) -> None:
        self.unclaimed: dict[tuple[Unit, int], _Debt] = {}
        self.claimed: deque[_Debt] = deque()
        self._paid = 0

    def add(self, events: Iterable[KeyEvent], work: int) -> None:
        """Record that the writers of ``events`` owe ``work`` together."""
        debt = _Debt(work)
        self.unclaimed |= {(unit, unit.number_of(event)): debt for event in events for unit in (REVISION, ENTRY)}

    def claim(self, unit: Unit, number: int) -> Deferred[None] | None:
        """Return a Deferred that fires when the write with this revision or seq has paid, if it owes any work."""
        debt = self.unclaimed.get((unit, number))
        if debt is None:
            return None
        if not debt.writers:
            self.claimed.append(debt)
        debt.writers.append(Deferred())
        return debt.writers[-1]

    def pay(self, work: int) -> None:
        """Record that the node has done ``work``."""
        if self.claimed:
            self._paid += work

    def settle(self, is_idle: bool) -> Iterator[Deferred[None]]:
        """End the reactor turn, and yield the writers that may continue.

        :param is_idle: whether the node has nothing to deliver. If so, the remaining events wait for their clients, and
            all debts are forgiven. New debts last another turn, in which the reactor may drain the full streams.
        """
        is_idle = is_idle and not self.unclaimed
        self.unclaimed.clear()
        while self.claimed and (is_idle or self._paid >= self.claimed[0].work):
            debt = self.claimed.popleft()
            self._paid = max(0, self._paid - debt.work) if self.claimed else 0
            yield from debt.writers
