"""Whose the transactions are that travel together, as far as they are not answered.

A row of shares, each with the place of its first transaction among all that travel, rising.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate

from txvbcast.core.effects import SubmissionSlice

Unanswered = list[tuple[int, SubmissionSlice]]


def placed(shares: Sequence[SubmissionSlice]) -> Unanswered:
    """All of ``shares``, one behind the other."""
    return list(zip(accumulate([share.count for share in shares], initial=0), shares, strict=False))


def count(unanswered: Unanswered) -> int:
    """How many transactions these are."""
    return sum([share.count for _, share in unanswered])


def take(unanswered: Unanswered, begin: int, end: int) -> Unanswered:
    """Remove the transactions from the place ``begin`` up to ``end``; those of them that were not answered."""
    start = 0
    while start < len(unanswered) and _end(*unanswered[start]) <= begin:
        start += 1
    stop = start
    taken: Unanswered = []
    left: Unanswered = []
    while stop < len(unanswered) and unanswered[stop][0] < end:
        first, share = unanswered[stop]
        cut = (first, max(first, begin), min(_end(first, share), end), _end(first, share))
        before, found, behind = (_part(first, share, *piece) for piece in zip(cut, cut[1:], strict=False))
        taken += found
        left += before + behind
        stop += 1
    unanswered[start:stop] = left
    return taken


def _end(first: int, share: SubmissionSlice) -> int:
    return first + share.count


def _part(first: int, share: SubmissionSlice, begin: int, end: int) -> Unanswered:
    return [(begin, share.part(begin - first, end - first))] if begin < end else []
