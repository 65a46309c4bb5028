"""The transactions that programs may still have to perform, in the order of the log."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import Any, Final

from txvbcast.wire.external_messages import ExternalTx

#: What a transaction takes besides its payload.
TX_BYTES: Final = 300
#: So many that nobody needs are dropped at a time: all in one go would take long.
DROPPED_AT_ONCE: Final = 4
#: The list is cut when so many places at its beginning are empty, and half of all are.
EMPTY_MIN: Final = 10_000

_seq_of = attrgetter("seq")


class ExternalBacklog:
    """Those of one resource manager.  What is dropped when follows from the log alone."""

    def __init__(self) -> None:
        self._kept: list[Any] = []  # with None in the places before the first
        self._ends: list[int] = [0]  # how many bytes there are up to each of them
        self._first = 0
        self._changed: dict[str, ExternalTx | None] = {}

    def add(self, tx: ExternalTx) -> None:
        """The next one of the log."""
        self._kept.append(tx)
        self._ends.append(self._ends[-1] + _size(tx))
        self._changed[_key(tx)] = tx

    def since(self, seq: int, bytes_max: int) -> Sequence[ExternalTx]:
        """Those behind entry ``seq``: whole entries of about so many bytes, and one at least."""
        begin = self._place_behind(seq)
        end = bisect_right(self._ends, self._ends[begin] + bytes_max) - 1
        if end < len(self._kept):
            end = self._place_behind(self._kept[max(begin, end)].seq)
        return self._kept[begin:end]

    @property
    def newest_seq(self) -> int:
        """Of the last one, 0 without any."""
        return self._kept[-1].seq if self._kept else 0

    def reaches(self, seq: int) -> bool:
        """Whether for certain nothing behind entry ``seq`` was dropped."""
        return self._first < len(self._kept) and bool(self._kept[self._first].seq <= seq)

    def bytes_behind(self, seq: int) -> int:
        """How much there is behind entry ``seq``."""
        return self._ends[-1] - self._ends[self._place_behind(seq)]

    def drop(self, seq: int) -> None:
        """Those up to entry ``seq`` are not needed any more: let go of some of them."""
        end = min(self._first + DROPPED_AT_ONCE, self._place_behind(seq))
        for place in range(self._first, end):
            self._changed[_key(self._kept[place])] = None
            self._kept[place] = None
        self._first = end
        if self._first >= max(EMPTY_MIN, len(self._kept) // 2):
            del self._kept[: self._first], self._ends[: self._first]
            self._first = 0

    def changed_rows(self) -> dict[str, ExternalTx | None]:
        """What was added or dropped since the last call."""
        changed, self._changed = self._changed, {}
        return changed

    def all_rows(self) -> Iterator[tuple[str, ExternalTx]]:
        """Return all transactions that are kept now."""
        return ((_key(tx), tx) for tx in self._kept[self._first :])

    def restore_rows(self, rows: dict[str, ExternalTx]) -> None:
        """Replace all by ``rows``."""
        self._kept = [rows[key] for key in sorted(rows)]
        self._ends = list(accumulate(map(_size, self._kept), initial=0))
        self._first = 0
        self._changed = {}

    def _place_behind(self, seq: int) -> int:
        return bisect_right(self._kept, seq, lo=self._first, key=_seq_of)


def _key(tx: ExternalTx) -> str:
    """Names the row; the order of the names is that of the log."""
    return f"{tx.seq:016x}.{tx.index:08x}"


def _size(tx: ExternalTx) -> int:
    return len(tx.payload) + TX_BYTES
