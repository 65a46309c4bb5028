"""Choose the results that a full deduplication table drops, and record which sessions it has forgotten.

Both decide what is applied from ``SAFE_EVICTION_LEVEL`` on, so they depend only on what a snapshot holds.
"""

from collections import OrderedDict
from collections.abc import Iterable, Iterator, Mapping
from heapq import heappop, heappush
from itertools import chain, repeat

from txvbcast.node.managers.dedup_sessions import ClientRequests

#: A session is large above this fraction of the limit on results. That is twice what a connection may have outstanding,
#: so a client that acknowledges its results does not become large.
LARGE_DIVISOR = 16


class SessionSeqs:
    """The seq at which each session has last had one kind of event, such as its eviction.

    A full table evicts all the time. The names let it refuse only the requests that such an event may concern.

    :param limit: the number of names to keep.
    :ivar seqs: the seq of each event by the session's name, oldest first.
    :ivar unnamed: the seq of the latest event whose name is no longer kept, or 0.
    """

    def __init__(self, limit: int, unnamed: int = 0, seqs: Iterable[tuple[str, int]] = ()) -> None:
        self._limit = limit
        self.unnamed = unnamed
        self.seqs = OrderedDict(seqs)

    def add(self, name: str, seq: int) -> None:
        """Record a session's event at entry ``seq``."""
        self.seqs[name] = seq
        self.seqs.move_to_end(name)
        if len(self.seqs) > self._limit:
            _, self.unnamed = self.seqs.popitem(last=False)

    def latest(self, name: str) -> int:
        """Return the latest seq at which a session may have had the event, or 0. It never decreases."""
        return self.seqs.get(name, self.unnamed)

    def coming_unnamed(self) -> Iterator[int]:
        """Yield an upper bound for :attr:`unnamed` after each of the next events, for as many as the list holds."""
        return chain(repeat(self.unnamed, self._limit - len(self.seqs)), self.seqs.values())


class EvictionOrder:
    """The order in which sessions give up results: large ones by size, then the others by the age of their results.

    Size alone would let the last results of departed clients fill the table, and leave an active client only a few.

    :param sessions: the table's sessions, by name.
    :ivar large: the number of results above which a session is large.
    :ivar changed: the sessions whose rank may have changed. They are ranked only once the table is full.
    """

    def __init__(self, sessions: Mapping[str, ClientRequests], results_max: int, sessions_max: int) -> None:
        self._sessions = sessions
        self._reserved = max(1, results_max // sessions_max)
        self.large = max(self._reserved, results_max // LARGE_DIVISOR)
        self._heap: list[tuple[int, str]] = []  # includes outdated ranks
        self.changed = set(sessions)

    def pop(self) -> tuple[str, int] | None:
        """Return the next session with the most results that it gives up in this turn, or None if none can."""
        if len(self._heap) > 2 * len(self._sessions):
            self._heap, self.changed = [], set(self._sessions)
        for name in self.changed:
            if (rank := self._rank(name)) is not None:
                heappush(self._heap, (rank, name))
        self.changed.clear()
        while self._heap:
            rank, name = heappop(self._heap)
            if rank == self._rank(name):
                self.changed.add(name)
                session = self._sessions[name]
                if session.count > self.large:
                    return name, session.count - self.large
                return name, min(session.count - self._reserved, session.lowest_numbered.count)
        return None

    def coming(self) -> Iterator[tuple[str, int, int]]:
        """Yield sessions that can give up results, with how many, and a seq that no such result exceeds.

        Those of large sessions come first, with the seq 0, because their age does not matter.
        """
        for name, session in self._sessions.items():
            if session.count > self.large:
                yield name, session.count - self.large, 0
        for name, session in self._sessions.items():
            if self._reserved < session.count <= self.large:
                yield name, session.count - self._reserved, max(session.seqs)

    def _rank(self, name: str) -> int | None:
        session = self._sessions.get(name)
        if session is None or session.count <= self._reserved:
            return None
        return -session.count if session.count > self.large else session.lowest_numbered.seq
