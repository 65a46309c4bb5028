"""Keep versions exact when one log entry writes a key more than once.

A key's version is the seq of the entry that last wrote it, so the writes of one entry would share a version. Only the
last of them is reported with it. The others are reported with the seq before, which the key can never have again.

The results of single-key puts are replicated, and :class:`Overwrites` revises them at the end of the entry. The
versions in transactions' results and in key events are chosen when a response is built, by a comparison with the key's
current value. If a later entry has written the key by then, neither number can match.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence

import attrs

from txvbcast.wire.kv import decode_result, encode_result
from txvbcast.wire.kv_values import StoredValue

#: Returns the version to report for a key's name and one of its current or past values.
VersionOf = Callable[[str, StoredValue], int]


def overwritten_version(seq: int) -> int:
    """Return the version of a write that its own log entry ``seq`` has replaced or deleted."""
    return seq - 1


@attrs.define(eq=False)
class Overwrites:
    """The writes of the current log entry that the same entry has replaced or deleted.

    :ivar seq: that entry, or None between entries and below ``EXACT_VERSIONS_LEVEL``.
    :ivar revisions: the revisions of those writes.
    """

    seq: int | None = None
    revisions: list[int] = attrs.field(factory=list)
    _puts: list[tuple[int, int, int]] = attrs.field(factory=list)  # first index, first revision and count of a series

    def begin(self, seq: int | None) -> None:
        """Record the writes of entry ``seq`` from now on, and forget those of any other."""
        if seq != self.seq:
            self.seq, self.revisions, self._puts = seq, [], []

    def add_puts(self, indices: Sequence[int], begin: int, ends: Iterable[int], revision: int) -> None:
        """Record consecutive single-key puts.

        :param indices: the flight index of each transaction of their run.
        :param begin: the offset of the first put in that run.
        :param ends: the offsets of the puts that failed, and the offset after the last put.
        :param revision: the revision of the first put that succeeded.
        """
        for end in ends:
            if end > begin:
                self._puts.append((indices[begin], revision, end - begin))
            revision, begin = revision + end - begin, end + 1

    def revise(self, indices: Sequence[int], results: list[bytes]) -> None:
        """Change the versions of the overwritten puts in the entry's results, which have these flight indices."""
        assert self.seq is not None
        revisions, revised = sorted(self.revisions), _RevisedResults(overwritten_version(self.seq))
        for index, first, count in self._puts:
            shift = bisect_left(indices, index) - first
            for revision in revisions[bisect_left(revisions, first) : bisect_left(revisions, first + count)]:
                results[revision + shift] = revised[results[revision + shift]]


class _RevisedResults(dict[bytes, bytes]):
    """Maps the result of a successful put to the same result with another version. Equal results share one object."""

    def __init__(self, version: int) -> None:
        self._version = version

    def __missing__(self, result: bytes) -> bytes:
        try:
            found = decode_result(result)
        except ValueError:  # a subclass of the manager has results of its own
            return result
        return self.setdefault(result, encode_result(found.ok, self._version, found.found_version, found.reason))
