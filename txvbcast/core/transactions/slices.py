"""Map the transactions in a flight (a proposed batch) back to the client submissions that still await results.

``Unanswered`` is a list of (offset in the flight, submission slice) pairs, in ascending order of offset.
"""

from collections.abc import Sequence

from txvbcast.core.base.effects import Effect, ReplyAborted, ReplyUnknown, SubmissionSlice

Unanswered = list[tuple[int, SubmissionSlice]]


def placed(tx_slices: Sequence[SubmissionSlice]) -> Unanswered:
    """Concatenate ranges of submitted transactions, and return an (offset, range) pair for each."""
    found, offset = [], 0
    for tx_slice in tx_slices:
        found.append((offset, tx_slice))
        offset += tx_slice.count
    return found


def count(unanswered: Unanswered) -> int:
    """Return the number of transactions in ``unanswered``."""
    return sum([tx_slice.count for _, tx_slice in unanswered])


def take(unanswered: Unanswered, begin: int, end: int) -> Unanswered:
    """Remove and return the unanswered transactions at offsets from ``begin`` up to, but excluding, ``end``."""
    start = 0
    while start < len(unanswered) and _end(*unanswered[start]) <= begin:
        start += 1
    stop = start
    taken: Unanswered = []
    left: Unanswered = []
    while stop < len(unanswered) and unanswered[stop][0] < end:
        first, tx_slice = unanswered[stop]
        cut = (first, max(first, begin), min(_end(first, tx_slice), end), _end(first, tx_slice))
        before, found, after = (_part(first, tx_slice, *bounds) for bounds in zip(cut, cut[1:], strict=False))
        taken += found
        left += before + after
        stop += 1
    unanswered[start:stop] = left
    return taken


def failures(tx_slices: Sequence[SubmissionSlice], reason: str, no_quorum: bool = False) -> list[Effect]:
    """Return the replies for transactions that this node gives up without asking for their other attempts.

    NoQuorum describes only this attempt, but Aborted would also deny earlier ones.
    """
    replies: list[Effect] = []
    if aborted := tuple(each for each in tx_slices if no_quorum or not each.has_chosen_ids):
        replies.append(ReplyAborted(aborted, reason, no_quorum=no_quorum))
    if len(aborted) < len(tx_slices):
        reason += "; another attempt with the same request ID may commit"
        replies.append(ReplyUnknown(tuple(each for each in tx_slices if each.has_chosen_ids), reason))
    return replies


def _end(first: int, tx_slice: SubmissionSlice) -> int:
    return first + tx_slice.count


def _part(first: int, tx_slice: SubmissionSlice, begin: int, end: int) -> Unanswered:
    return [(begin, tx_slice.part(begin - first, end - first))] if begin < end else []
