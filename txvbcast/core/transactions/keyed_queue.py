"""The order of a rival queue: find the oldest transactions whose keys are free, without reading the backlog of a key.

A transaction that meets a busy key moves to that key's **lane**. Only the oldest transaction of each lane is examined
again, so the work for a flight does not depend on how many wait behind it.
"""

from collections import Counter
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from heapq import heappop, heappush
from typing import Final, NamedTuple

import attrs

from txvbcast.core.base.effects import RivalTraits, SubmissionSlice
from txvbcast.core.transactions.queued_submission import QueuedSubmission
from txvbcast.wire.messages import Label

#: One search moves at most this many transactions from one lane to another. Without a limit, a backlog on several keys
#: could move for every flight. With a much lower one, flights would miss transactions. The value is a rough choice.
MOVES_MAX: Final = 128

#: Returns the keys for which a transaction must wait.
BusyKeys = Callable[[SubmissionSlice], Collection[Hashable]]


def traits_of(tx_slice: SubmissionSlice) -> RivalTraits:
    """Return the traits of a transaction that belongs to a rival queue."""
    assert tx_slice.traits is not None
    return tx_slice.traits


class _Rank(NamedTuple):
    """A transaction's position in the order. One that returns to the queue gets its former position.

    :ivar serial: tells apart the stays of a transaction in the queue.
    """

    is_ordinary: bool
    ticket: int
    offset: int
    serial: int


@attrs.define(eq=False)
class RivalQueue:
    """The single transactions of one rival queue.

    A transaction that is removed stays in the heaps as a rank without a member, until those are the majority.

    :ivar tickets: the number of transactions of each submission.
    """

    tickets: Counter[int] = attrs.field(factory=Counter)
    _members: dict[_Rank, QueuedSubmission] = attrs.field(factory=dict)
    _of_peers: set[_Rank] = attrs.field(factory=set)
    _requests: dict[str, Counter[int]] = attrs.field(factory=dict)  # the numbers in each client session
    _deadlines: list[tuple[float, _Rank]] = attrs.field(factory=list)
    _candidates: list[_Rank] = attrs.field(factory=list)  # has the head of every lane
    _lanes: dict[Hashable, list[_Rank]] = attrs.field(factory=dict)
    _heads: dict[_Rank, Hashable] = attrs.field(factory=dict)  # the lane from which a candidate comes
    _serial: int = 0
    _removed: int = 0
    _next_taken: set[tuple[int, int]] = attrs.field(factory=set)  # the tickets and offsets that were taken as next

    def __len__(self) -> int:
        return len(self._members)

    def __iter__(self) -> Iterator[QueuedSubmission]:
        return iter(self._members.values())

    def add(self, waiting: QueuedSubmission, is_next: bool = False) -> None:
        """Add a transaction, in order of age unless it ``is_next``."""
        self._serial += 1
        tx_slice, label = waiting.tx_slice, waiting.labels[0]
        rank = _Rank(not is_next, tx_slice.ticket, tx_slice.offset, self._serial)
        self._members[rank] = waiting
        heappush(self._candidates, rank)
        heappush(self._deadlines, (waiting.deadline_s, rank))
        self.tickets[tx_slice.ticket] += 1
        if traits_of(tx_slice).peer:
            self._of_peers.add(rank)
        if label.session is not None:
            if label.session not in self._requests:
                self._requests[label.session] = Counter()
            self._requests[label.session][label.first] += 1

    def put_back(self, unsent: Iterable[QueuedSubmission]) -> None:
        """Add the transactions again that :meth:`take` has just returned, but that did not fit in the flight.

        They come next, because a backlog of large payloads would fill the following flight too. Only one batch at a
        time moves to the front. Otherwise a stream of large payloads could starve the oldest transaction.
        """
        ahead = self._next_taken
        for waiting in unsent:
            self.add(waiting, is_next=not ahead or (waiting.tx_slice.ticket, waiting.tx_slice.offset) in ahead)

    def labels_among(self, asked: Iterable[Label]) -> Iterator[Label]:
        """Yield a label for each request ID in ``asked`` that a queued transaction has."""
        for label in asked:
            if label.session is not None and (queued := self._requests.get(label.session)):
                numbers = range(label.first, label.first + label.count)
                for number in numbers if label.count < len(queued) else queued:
                    if number in numbers and number in queued:
                        yield Label(1, label.rm, label.session, number)

    # --- searching -------------------------------------------------------------------

    @property
    def first(self) -> QueuedSubmission:
        """The first transaction, whether or not its keys are free."""
        return self._members[next(self._search(lambda tx_slice: (), {}))]

    def has_free(self, busy_keys: BusyKeys) -> bool:
        """Return whether :meth:`take` would find a transaction."""
        closed: dict[Hashable, None] = {}
        found = next(self._search(busy_keys, closed), None)
        self._reopen(closed)
        return found is not None

    def take(self, busy_keys: BusyKeys, used: set[Hashable], count_max: int) -> list[QueuedSubmission]:
        """Remove and return the oldest transactions without a busy key.

        :param used: gets the keys of each transaction that is taken, before the next one is examined.
        """
        taken: list[QueuedSubmission] = []
        closed: dict[Hashable, None] = {}
        self._next_taken = set()
        for rank in self._search(busy_keys, closed):
            heappop(self._candidates)
            if not rank.is_ordinary:
                self._next_taken.add((rank.ticket, rank.offset))
            self._reopen(self._lane_of(rank))
            taken.append(self._remove(rank))
            used.update(traits_of(taken[-1].tx_slice).keys)
            if len(taken) == count_max:
                break
        self._reopen(closed)
        self._compact()
        return taken

    def _search(self, busy_keys: BusyKeys, closed: dict[Hashable, None]) -> Iterator[_Rank]:
        """Yield the first candidate whenever it has no busy key. The caller must remove it before it continues.

        :param closed: gets the lanes that are left without a head. The caller must reopen them at the end.
        """
        moves = 0
        while self._candidates:
            rank, busy = self._candidates[0], None
            if (waiting := self._members.get(rank)) is not None:
                busy = busy_keys(waiting.tx_slice)
                if not busy:
                    yield rank
                    continue
            lane = self._lane_of(heappop(self._candidates))
            if busy:
                # The order of a set differs between processes, and a simulation must not depend on it.
                key = lane[0] if lane and lane[0] in busy else min(busy, key=repr)
                heappush(self._lanes.setdefault(key, []), rank)
                closed[key] = None
                moves += len(lane)
                if lane and (key == lane[0] or moves > MOVES_MAX):
                    closed[lane[0]] = None
                    continue
            self._reopen(lane)

    def _lane_of(self, rank: _Rank) -> tuple[Hashable, ...]:
        """Return the key of the lane whose head a former candidate was, if any."""
        return (self._heads.pop(rank),) if rank in self._heads else ()

    def _reopen(self, keys: Iterable[Hashable]) -> None:
        """Make the oldest transaction in each of these lanes a candidate."""
        for key in keys:
            if lane := self._lanes.get(key):
                rank = heappop(lane)
                heappush(self._candidates, rank)
                self._heads[rank] = key
                if not lane:
                    del self._lanes[key]

    # --- removing --------------------------------------------------------------------

    def remove_overdue(self, now_s: float) -> list[QueuedSubmission]:
        """Remove and return the transactions whose deadline has passed."""
        late = []
        while self._deadlines and self._deadlines[0][0] <= now_s:
            if (rank := heappop(self._deadlines)[1]) in self._members:
                late.append(rank)
        return self._remove_all(late)

    def remove_of_peers(self) -> list[QueuedSubmission]:
        """Remove and return the transactions that peers have forwarded."""
        return self._remove_all(self._of_peers)

    def remove_all(self) -> list[QueuedSubmission]:
        """Remove and return all transactions, in order."""
        return self._remove_all(self._members)

    def _remove_all(self, ranks: Iterable[_Rank]) -> list[QueuedSubmission]:
        removed = [self._remove(rank) for rank in sorted(ranks)]
        self._compact()
        return removed

    def _remove(self, rank: _Rank) -> QueuedSubmission:
        waiting = self._members.pop(rank)
        self._removed += 1
        self._of_peers.discard(rank)
        _decrement(self.tickets, rank.ticket)
        if (session := waiting.labels[0].session) is not None:
            _decrement(self._requests[session], waiting.labels[0].first)
            if not self._requests[session]:
                del self._requests[session]
        return waiting

    def _compact(self) -> None:
        if self._removed > len(self._members):
            self._candidates, self._lanes, self._heads, self._removed = sorted(self._members), {}, {}, 0
            self._deadlines = sorted([(each.deadline_s, rank) for rank, each in self._members.items()])


def _decrement(counter: Counter[int], key: int) -> None:
    if left := counter.pop(key) - 1:
        counter[key] = left
