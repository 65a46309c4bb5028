"""What was asked before: the answers that are kept so that a repeat takes effect once.

The window is part of the replicated state: it follows from the log alone, so it is the same on every
node at the same seq.  A numbered session says with each request how far its client has heard
the answers; those are forgotten.  Both bounds drop what has not been used for longest.

Clients count without gaps and send many requests at a time, so answers are kept by the range: what is
asked side by side costs one object, however many they are.

Beside each answer stands what was asked: for the latest entries the payloads themselves, since most clients say soon
that they have the answers, then a digest of each.  It tells a repeat from another transaction that was given a used
name by mistake.  It decides only what that client hears, never what is performed, so nodes that keep no digests, or
other ones, have the same replicated state.

The window goes to disk with the state, in rows of some hundred answers, while entries are performed.  So a session is
copied before it changes, once after each :meth:`RequestWindow.rows`.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right, insort
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from operator import attrgetter
from weakref import ref

import attrs
import msgspec
from zlib_ng.zlib_ng import crc32

from txvbcast.errors import Aborted, Committed, OutcomeUnknown
from txvbcast.interfaces import Row
from txvbcast.wire.labels import Request
from txvbcast.wire.messages import Label

#: How many answers are remembered, those of all sessions together.
ANSWERS_MAX = 65_536
#: How many sessions are.
SESSIONS_MAX = 10_000
#: The payloads of the latest entries are kept as they are up to so many bytes, each counted with what its object takes.
PAYLOADS_BYTES_MAX = 1 << 20
_OBJECT_BYTES = 40
#: A row on disk has about so many answers.
ROW_ANSWERS = 500

_FORGOTTEN = "it was asked before, and so long ago that what came of it is not remembered"


class Payloads(msgspec.Struct, eq=False, weakref=True):
    """What the transactions of one entry asked for: the payloads, or digests in their stead.

    :ivar begin: the place in the entry of the first of them.
    """

    items: Sequence[bytes]
    digests: Sequence[int] = ()
    begin: int = 0

    def shorten(self, digest: Callable[[bytes], int]) -> None:
        """Keep the digests alone."""
        if self.items:
            self.digests, self.items = array("q", map(digest, self.items)), ()


_NO_PAYLOADS = Payloads(())


class RequestRange(msgspec.Struct, eq=False):
    """Requests of one session whose numbers follow each other, side by side in one entry.

    :ivar first: the number of the first of ``count``; it stands in the place ``index`` of the entry ``seq``.
    :ivar rm: whom they were for.
    :ivar results: those of ``count`` places from ``index`` on; None while the entry is being performed.
    :ivar asked: what all transactions of the entry asked for.
    """

    first: int
    count: int
    index: int
    rm: str
    seq: int = 0
    results: Sequence[bytes] | None = None
    asked: Payloads = msgspec.field(default_factory=lambda: _NO_PAYLOADS)

    @property
    def end(self) -> int:
        """The number behind its last one."""
        return self.first + self.count

    def answer(self, number: int) -> Committed | None:
        """What the request of that number led to, if it is one of these and performed."""
        place = number - self.first
        if self.results is None or place >= self.count:
            return None
        return Committed(self.seq, self.index + place, self.results[place])

    def holds(self, number: int, rm: str, digest: int) -> bool:
        """Whether the request of that number, which is one of these, asked for the same."""
        place = self.index + number - self.first
        return (self.rm, self.asked.digests[place - self.asked.begin]) == (rm, digest)

    def drop(self, count: int) -> None:
        """Forget the first ones."""
        self.first += count
        self.index += count
        self.count -= count
        if self.results is not None:
            self.results = self.results[count:]

    def copy(self) -> RequestRange:
        """Another one that says the same."""
        return RequestRange(self.first, self.count, self.index, self.rm, self.seq, self.results, self.asked)

    def row(self, digest: Callable[[bytes], int]) -> Row:
        """As it goes to disk."""
        self.asked.shorten(digest)
        begin = self.index - self.asked.begin
        digests = tuple(self.asked.digests[begin : begin + self.count])
        return self.first, self.count, self.index, self.rm, self.seq, tuple(self.results or ()), digests

    @classmethod
    def of(cls, row: Row) -> RequestRange:
        """From what :meth:`row` gave."""
        first, count, index, rm, seq, results, digests = row
        return cls(first, count, index, rm, seq, results, Payloads((), digests, index))


_first = attrgetter("first")


@attrs.define(eq=False)
class ClientRequests:
    """The requests of one client.

    :ivar floor: numbers from 1 to this are over: they are never performed any more.
    :ivar ranges: what is kept above it, in the order of their numbers; and first of all the number 0, which stands
        by itself.
    :ivar count: how many requests these are.
    :ivar cut: how often the window had gone to disk when this object was made.
    """

    floor: int = 0
    ranges: list[RequestRange] = attrs.field(factory=list)
    count: int = 0
    cut: int = 0

    def copy(self, cut: int) -> ClientRequests:
        """Another one that may change; the ranges are in both."""
        return ClientRequests(self.floor, list(self.ranges), self.count, cut)

    def find(self, number: int) -> RequestRange | None:
        """The range in which the request of that number is."""
        at = bisect_right(self.ranges, number, key=_first) - 1
        return self.ranges[at] if at >= 0 and number < self.ranges[at].end else None

    def knows(self, number: int) -> bool:
        """Whether the log holds the request of that number, or it is over."""
        return 0 < number <= self.floor or self.find(number) is not None

    def knows_none_of(self, piece: RequestRange) -> bool:
        """Whether all of ``piece`` is new for the simplest reason: it lies above all there was."""
        top = self.ranges[-1].end if self.ranges else 0
        return piece.first >= max(top, self.floor + 1)

    def add(self, piece: RequestRange) -> None:
        """Keep what is not known."""
        insort(self.ranges, piece, key=_first)
        self.count += piece.count

    def raise_floor(self, floor: int) -> None:
        """The numbers up to this are over."""
        self.floor = max(self.floor, floor)
        begin = 1 if self.ranges and not self.ranges[0].first else 0
        end = bisect_right(self.ranges, self.floor, lo=begin, key=_first)
        over, self.ranges[begin:end] = self.ranges[begin:end], ()
        for piece in over:
            self.count -= piece.count
        if over and (last := over[-1]).first + last.count > self.floor + 1:
            if last.results is not None:  # else it is new, and in no other session object
                last = last.copy()
            last.drop(self.floor + 1 - last.first)
            self.ranges.insert(begin, last)
            self.count += last.count

    def drop_lowest(self, count: int) -> None:
        """Make room; what is forgotten is not performed again."""
        while count:
            lowest = self.ranges[0]
            number = lowest.first + min(count, lowest.count) - 1
            count -= number + 1 - lowest.first
            if number:
                self.raise_floor(number)
            else:
                self.count -= 1
                del self.ranges[0]


class DedupTable:
    """The requests that the log has answered lately, and their answers.

    :param digest: tells the payloads of two transactions apart; the same on every node.
    """

    def __init__(self, digest: Callable[[bytes], int] = crc32) -> None:
        self._digest = digest
        self._cuts = 0
        self._recent: deque[tuple[int, ref[Payloads]]] = deque()  # with their bytes
        self._recent_bytes = 0
        self._sessions: OrderedDict[str, ClientRequests] = OrderedDict()
        self._kept = 0
        self._taken: list[RequestRange] = []

    def rows(self) -> Iterator[tuple[str, Row]]:
        """All sessions as they are now, the one that was used last at the end; read while more is taken."""
        self._cuts += 1
        return self._rows(tuple(self._sessions.items()))

    def _rows(self, sessions: Iterable[tuple[str, ClientRequests]]) -> Iterator[tuple[str, Row]]:
        number, count, parts = 0, 0, list[Row]()
        for name, session in sessions:
            for piece in session.ranges or (None,):
                parts.append((name, session.floor, None if piece is None else piece.row(self._digest)))
                count += 1 if piece is None else piece.count
                if count >= ROW_ANSWERS:
                    yield str(number), tuple(parts)
                    number, count, parts = number + 1, 0, []
        if parts:
            yield str(number), tuple(parts)

    def restore_rows(self, rows: Mapping[str, Row]) -> None:
        """Know what :meth:`rows` gave, and nothing else."""
        self._sessions = OrderedDict()
        for name, floor, piece in chain.from_iterable(rows.values()):
            session = self._sessions.setdefault(name, ClientRequests(floor, cut=self._cuts))
            if piece is not None:
                session.ranges.append(RequestRange.of(piece))
                session.count += session.ranges[-1].count
        self._kept = sum(session.count for session in self._sessions.values())
        self._recent.clear()
        self._recent_bytes = 0

    def repeats(self, labels: Iterable[Label]) -> frozenset[int]:
        """The places of those that the log has answered, though the answers may be forgotten."""
        places: list[int] = []
        for name, _, piece in _ranges(labels):
            session = self._sessions.get(name)
            if session is not None and not session.knows_none_of(piece):
                numbers = range(piece.first, piece.end)
                places += [place for place, number in enumerate(numbers, piece.index) if session.knows(number)]
        return frozenset(places)

    def answer(self, request: Request) -> Committed | None:
        """What ``request`` led to; None if that is not known here, or not any more."""
        session = self._sessions.get(request.session)
        found = session.find(request.number) if session is not None else None
        return found.answer(request.number) if found is not None else None

    def answer_again(self, request: Request, rm: str, payload: bytes) -> Committed | Aborted | OutcomeUnknown:
        """What the client of a repeat hears."""
        earlier = self.answer(request)
        if earlier is None:
            return OutcomeUnknown(_FORGOTTEN)
        found = self._sessions[request.session].find(request.number)
        assert found is not None  # it has the answer
        found.asked.shorten(self._digest)
        if not found.holds(request.number, rm, self._digest(payload)):
            return Aborted(
                f"the request id {request.text!r} is that of another transaction, committed at seq {earlier.seq}, "
                f"index {earlier.index}; use an id of its own for each transaction"
            )
        return earlier

    def take(self, labels: Iterable[Label]) -> frozenset[int]:
        """Note the requests of an entry that is about to be performed; the places of those that are repeats.

        :param labels: of all of its transactions.
        """
        repeats: list[int] = []
        for name, done, piece in _ranges(labels):
            session = self._session(name)
            before = session.count
            if session.knows_none_of(piece):
                self._add(session, piece)
            else:
                repeats += self._add_unknown(session, piece)
            if done > session.floor:
                session.raise_floor(done)
            self._kept += session.count - before
        return frozenset(repeats)

    def keep(self, seq: int, results: Sequence[bytes], payloads: Sequence[bytes]) -> None:
        """The answers to what was taken, in the places where they stand; then the bounds are kept.

        :param payloads: in the same places.
        """
        asked = Payloads(payloads)
        for piece in self._taken:
            piece.seq, piece.asked = seq, asked
            piece.results = results[piece.index : piece.index + piece.count]
        self._taken.clear()
        self._shrink()
        self._keep_payloads(asked)

    def _keep_payloads(self, asked: Payloads) -> None:
        size = sum(map(len, asked.items)) + _OBJECT_BYTES * len(asked.items)
        self._recent.append((size, ref(asked)))
        self._recent_bytes += size
        while self._recent_bytes > PAYLOADS_BYTES_MAX:
            size, reference = self._recent.popleft()
            self._recent_bytes -= size
            oldest = reference()
            if oldest is not None:  # some of its answers are still kept
                oldest.shorten(self._digest)

    def _add(self, session: ClientRequests, piece: RequestRange) -> None:
        session.add(piece)
        self._taken.append(piece)

    def _add_unknown(self, session: ClientRequests, piece: RequestRange) -> Iterator[int]:
        """Keep what is new of ``piece``, one by one; the places of the rest."""
        for place in range(piece.count):
            if session.knows(piece.first + place):
                yield piece.index + place
            else:
                self._add(session, RequestRange(piece.first + place, 1, piece.index + place, piece.rm))

    def _session(self, name: str) -> ClientRequests:
        session = self._sessions.get(name)
        if session is None:
            session = self._sessions[name] = ClientRequests(cut=self._cuts)
        else:
            session = self._own(name, session)
            self._sessions.move_to_end(name)
        return session

    def _own(self, name: str, session: ClientRequests) -> ClientRequests:
        """The session, or a copy of it: what is on its way to disk does not change."""
        if session.cut != self._cuts:
            session = self._sessions[name] = session.copy(self._cuts)
        return session

    def _shrink(self) -> None:
        # Not while an entry is performed: what was found to be a repeat stays one to its end.
        while self._kept > ANSWERS_MAX or len(self._sessions) > SESSIONS_MAX:
            name, session = next(iter(self._sessions.items()))
            surplus = self._kept - ANSWERS_MAX
            if len(self._sessions) > SESSIONS_MAX or session.count <= surplus:
                self._kept -= session.count
                del self._sessions[name]
            else:
                self._own(name, session).drop_lowest(surplus)
                self._kept -= surplus


def _ranges(labels: Iterable[Label]) -> Iterator[tuple[str, int, RequestRange]]:
    """What has a name: the session, how far its client has heard the answers, and the numbers."""
    index = 0
    for label in labels:
        if label.session is not None:
            yield label.session, label.done, RequestRange(label.first, label.count, index, label.rm)
        index += label.count
