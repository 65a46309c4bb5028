"""Labels: the resource manager and the request ID of each transaction in a flight.

The transactions of a client's batch have one resource manager and consecutive request numbers, so a single
:class:`~txvbcast.wire.messages.Label` describes many of them. The replication protocol only carries and slices labels.
They are interpreted when transactions are prepared or applied.
"""

import re
from bisect import bisect_left, bisect_right
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import accumulate, chain

import msgspec
from msgspec import UNSET

from txvbcast.wire.messages import INT64_MAX, Flight, Label

#: The placeholder resource manager for transactions whose label is missing or invalid. No real manager has this name.
NOBODY = ""
#: The pseudo resource manager that starts a corruption check. A transaction addressed to it changes nothing, but makes
#: every node checksum its data after that log entry.
CHECK_MARKER = "(corruption check)"
#: The payload of such a transaction for a check on demand, which compares databases.
CHECK_DATABASES = b"databases"
#: The payload if a periodic check is to compare them.
SCAN_DATABASES = b"scan"
#: The suffixes of any such payload if the check also compares the managers that provide only ``snapshot()``: all of
#: them, or those whose call is quick. Other checks call no ``snapshot()``.
WITH_ALL_PLAIN = b"+plain"
WITH_QUICK_PLAIN = b"+quick"
#: A resource manager's **internal name** is this prefix followed by its name. The ports reject internal names, so a
#: manager that receives a transaction under its internal name knows that a node created it.
INTERNAL_PREFIX = "(internal)"
#: The pseudo resource manager of a settlement, which only takes its request ID, so that no later attempt is applied.
SETTLEMENT = INTERNAL_PREFIX + "(settlement)"

#: The number in a request ID. It has at most 18 digits, so that it fits in a 63-bit integer.
_NUMBER = re.compile("[1-9][0-9]{0,17}")


class Request(msgspec.Struct, frozen=True):
    """A transaction's request ID, which ensures that a retried transaction is applied only once.

    :ivar session: the client's session ID, or the whole request ID if it is not numbered.
    :ivar number: the request number in that session; 0 if the request ID is not numbered.
    """

    session: str
    number: int = 0

    @property
    def text(self) -> str:
        """The request ID as a string: ``session#number``, or only the session if it is not numbered."""
        return f"{self.session}#{self.number}" if self.number else self.session

    @classmethod
    def parse(cls, text: str) -> Request:
        """Parse a request ID from its string form."""
        session, _, number = text.rpartition("#")
        if session and _NUMBER.fullmatch(number):
            return cls(session, int(number))
        return cls(text)


def label_of_one(rm: str, request_id: str | None, user: str = "", since: int | None = None) -> Label:
    """Return the :class:`Label` that carries one transaction's resource manager, request ID and user."""
    if request_id is None:
        return Label(1, rm)
    request = Request.parse(request_id)
    return Label(
        1,
        rm,
        request.session,
        request.number,
        user=user or UNSET,
        since=UNSET if since is None else since,
        chosen=True if request.number else UNSET,
    )


def is_deduplicated(label: Label) -> bool:
    """Return whether the labelled transactions are applied at most once, however often they are submitted."""
    return label.session is not None or label.forward_session is not UNSET


def may_be_chosen(label: Label) -> bool:
    """Return whether a caller may have chosen the label's request IDs. Only generated IDs have ``done``."""
    return label.session is not None and not label.done


class RequestIndex:
    """An index of the request IDs in ``labels``."""

    def __init__(self, labels: Sequence[Label]) -> None:
        self._longest = max((label.count for label in labels), default=1)
        self._ranges: dict[str | None, list[tuple[int, int, int]]] = {}
        for position, label in enumerate(labels):
            if label.session is not None:
                self._ranges.setdefault(label.session, []).append((label.first, label.first + label.count, position))
        for ranges in self._ranges.values():
            ranges.sort()

    def shared_with(self, others: Iterable[Label]) -> set[int]:
        """Return the positions of the indexed labels that have a request ID in common with any of ``others``."""
        found: set[int] = set()
        for other in others:
            if ranges := self._ranges.get(other.session):
                begin = bisect_left(ranges, (other.first - self._longest,))
                stop = bisect_left(ranges, (other.first + other.count,))
                found.update(position for _, end, position in ranges[begin:stop] if end > other.first)
        return found


def labels_without(flight: Flight, offsets: Collection[int]) -> Iterable[Label]:
    """Return the labels of a proposed flight, leaving out the transactions at ``offsets``."""
    if not offsets:
        return flight.labels
    kept = neighbours(offset for offset in range(len(flight.items)) if offset not in offsets)
    return chain.from_iterable(cut(flight.labels, kept))


def cut(labels: Sequence[Label], ranges: Iterable[range]) -> Iterator[tuple[Label, ...]]:
    """Split ``labels`` by transaction: for each range of offsets in ``ranges``, yield the labels that cover it."""
    ends = list(accumulate(label.count for label in labels))
    for offsets in ranges:
        offset, at = offsets.start, bisect_right(ends, offsets.start)
        found = []
        while offset < offsets.stop and at < len(labels):
            end = min(offsets.stop, ends[at])
            found.append(_part(labels[at], offset - ends[at] + labels[at].count, end - offset))
            offset, at = end, at + 1
        yield tuple(found)


def _part(label: Label, begin: int, count: int) -> Label:
    """Return ``label`` restricted to ``count`` of its transactions, starting at offset ``begin``."""
    if count == label.count:
        return label
    return msgspec.structs.replace(label, count=count, first=label.first + begin if label.first else 0)


def labels_of(flight: Flight) -> Sequence[Label]:
    """Return the labels (resource managers and request IDs) of a flight's transactions, excluding rejected ones."""
    unlabelled = len(flight.items)
    for label in flight.labels:
        if is_deduplicated(label) and not _is_valid(label):
            break
        unlabelled -= label.count
    else:
        if flight.indices is None and not unlabelled:
            return flight.labels  # the common case
    return tuple(_remaining_labels(flight))


def _remaining_labels(flight: Flight) -> Iterator[Label]:
    whole = (range(len(flight.items)),)
    ranges = whole if flight.indices is None else tuple(neighbours(flight.indices))
    labels = [label if _is_valid(label) else Label(label.count, NOBODY) for label in flight.labels]
    for offsets, found in zip(ranges, cut(labels, ranges), strict=True):
        yield from found
        unlabelled = len(offsets) - sum(label.count for label in found)
        if unlabelled:
            yield Label(unlabelled, NOBODY)


def _is_valid(label: Label) -> bool:
    if label.forward_session is not UNSET and (label.session is not None or not label.first):
        return False
    if not is_deduplicated(label):
        return True
    return label.first + label.count - 1 <= INT64_MAX if label.first and not label.chosen else label.count == 1


def neighbours(numbers: Iterable[int]) -> Iterator[range]:
    """Group ``numbers`` into maximal ranges of consecutive values."""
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
    """Yield the request ID of each labelled transaction, or None if it has none."""
    for label in labels:
        for offset in range(label.count):
            yield None if label.session is None else Request(label.session, label.first and label.first + offset)
