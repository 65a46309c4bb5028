"""Look up seqs in a list that holds a whole log. After a gap, an entry's index no longer follows from its seq."""

from bisect import bisect_right
from collections.abc import Sequence
from operator import attrgetter

from txvbcast.wire.messages import INT64_MAX, Entry

_seq = attrgetter("seq")


def last_seq(log: Sequence[Entry]) -> int:
    """Return the seq of the last entry, or 0 if there is none."""
    return log[-1].seq if log else 0


def count_upto(log: Sequence[Entry], seq: int) -> int:
    """Return the number of entries up to ``seq``, which is also the index of the next one."""
    return bisect_right(log, seq, key=_seq)


def between(log: Sequence[Entry], after: int, last: int = INT64_MAX) -> list[Entry]:
    """Return the entries after seq ``after``, up to seq ``last``."""
    return list(log[count_upto(log, after) : count_upto(log, last)])


def entry_at(log: Sequence[Entry], seq: int) -> Entry | None:
    """Return the entry with this seq, or None if it lies in a gap or after the end."""
    count = count_upto(log, seq)
    return log[count - 1] if count and log[count - 1].seq == seq else None


def requested(log: Sequence[Entry], first: int, last: int) -> list[Entry]:
    """Return the entries that answer a read from ``first`` to ``last``. A seq in a gap stands for the next entry."""
    return list(log[count_upto(log, first - 1) : count_upto(log, last - 1) + 1]) if first <= last else []
