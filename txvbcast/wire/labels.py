"""Whose the transactions of a flight are, and what their clients call them.

A client's batch has one resource manager and numbers without a gap, so this is said once for many
transactions, by a :class:`~txvbcast.wire.messages.Label`.  The protocol carries and cuts labels; only the nodes that
prepare or perform the transactions heed them.
"""

from __future__ import annotations

import re
from bisect import bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate

import msgspec

from txvbcast.wire.messages import U64_MAX, Flight, Label

#: No resource manager has this name: it stands where a flight says nothing of an item, or nothing that makes sense.
NOBODY = ""
#: A transaction for this name changes nothing. It makes every node checksum its data after the entry.
CHECK_MARKER = "(corruption check)"

#: At most 18 digits: all of them are numbers that a label holds.
_NUMBER = re.compile("[1-9][0-9]{0,17}")


class Request(msgspec.Struct, frozen=True):
    """A client's name for a transaction, so that a repeat takes effect once.

    :ivar session: who names it; a request id that is not numbered is a session of its own.
    :ivar number: its number there, 0 where transactions are not numbered.
    """

    session: str
    number: int = 0

    @property
    def text(self) -> str:
        """As people and interfaces write it: ``session#number``, or the session alone."""
        return f"{self.session}#{self.number}" if self.number else self.session

    @classmethod
    def parse(cls, text: str) -> Request:
        """The request that ``text`` names."""
        session, _, number = text.rpartition("#")
        if session and _NUMBER.fullmatch(number):
            return cls(session, int(number))
        return cls(text)


def label_of_one(rm: str, request_id: str | None) -> Label:
    """Of a transaction that stands by itself."""
    if request_id is None:
        return Label(1, rm)
    request = Request.parse(request_id)
    return Label(1, rm, request.session, request.number)


def cut(labels: Sequence[Label], pieces: Iterable[range]) -> Iterator[tuple[Label, ...]]:
    """The labels of each of ``pieces``, which are ranges of the places that ``labels`` speak of."""
    ends = list(accumulate(label.count for label in labels))
    for piece in pieces:
        place, at = piece.start, bisect_right(ends, piece.start)
        found = []
        while place < piece.stop and at < len(labels):
            end = min(piece.stop, ends[at])
            found.append(_part(labels[at], place - ends[at] + labels[at].count, end - place))
            place, at = end, at + 1
        yield tuple(found)


def _part(label: Label, begin: int, count: int) -> Label:
    """``label`` for ``count`` of its transactions, from the one in the place ``begin`` on."""
    if count == label.count:
        return label
    return msgspec.structs.replace(label, count=count, first=label.first + begin if label.first else 0)


def labels_of(flight: Flight) -> Sequence[Label]:
    """Of all items that ``flight`` still has, in their order."""
    labels, count = flight.labels, len(flight.items)
    if flight.indices is None and sum([label.count for label in labels]) == count and all(map(_makes_sense, labels)):
        return labels  # as it mostly is
    return tuple(_labels_of_the_rest(flight))


def _labels_of_the_rest(flight: Flight) -> Iterator[Label]:
    whole = (range(len(flight.items)),)
    pieces = whole if flight.indices is None else tuple(neighbours(flight.indices))
    labels = [label if _makes_sense(label) else Label(label.count, NOBODY) for label in flight.labels]
    for piece, found in zip(pieces, cut(labels, pieces), strict=True):
        yield from found
        unlabelled = len(piece) - sum(label.count for label in found)
        if unlabelled:
            yield Label(unlabelled, NOBODY)


def _makes_sense(label: Label) -> bool:
    if label.session is None:
        return True
    return label.first + label.count - 1 <= U64_MAX if label.first else label.count == 1


def neighbours(numbers: Iterable[int]) -> Iterator[range]:
    """The numbers as ranges, each as long as one follows the other."""
    begin = end = 0
    for number in numbers:
        if number != end:
            if begin < end:
                yield range(begin, end)
            begin = number
        end = number + 1
    if begin < end:
        yield range(begin, end)


def requests(labels: Iterable[Label]) -> Iterator[Request | None]:
    """What the client of each single transaction calls it; None: it has no name."""
    for label in labels:
        for place in range(label.count):
            yield None if label.session is None else Request(label.session, label.first and label.first + place)
