"""The transactions that external resource managers may still have to apply, in log order."""

from bisect import bisect_right
from collections.abc import Iterator, Sequence
from itertools import accumulate
from operator import attrgetter
from typing import Any, Final

from txvbcast.wire.external_messages import ExternalTx

#: Bytes counted for each transaction in addition to its payload.
TX_BYTES: Final = 300
#: Maximum number of obsolete transactions dropped per call; dropping all at once would stall the node.
DROP_BATCH: Final = 4
#: The list is trimmed once this many leading slots, and at least half of all slots, are empty.
EMPTY_MIN: Final = 10_000

_seq_of = attrgetter("seq")


class ExternalOutbox:
    """The committed transactions that an external resource manager's clients may not have applied yet.

    Its content depends only on the log, so it is the same on every node.
    """

    def __init__(self) -> None:
        self._kept: list[Any] = []  # slots before _first hold None
        self._ends: list[int] = [0]  # the cumulative size in bytes at each slot
        self._first = 0
        self._changed: dict[str, ExternalTx | None] = {}

    def add(self, tx: ExternalTx) -> None:
        """Append the next transaction of the log."""
        self._kept.append(tx)
        self._ends.append(self._ends[-1] + _size(tx))
        self._changed[_key(tx)] = tx

    def since(self, seq: int, applied: int, bytes_max: int) -> tuple[Sequence[ExternalTx], int]:
        """Return about ``bytes_max`` bytes of transactions after log entry ``seq``, and the last seq that they cover.

        The result covers whole log entries, and at least one entry if any exists.

        :param applied: the last entry to return. The outbox may already hold a part of the next one.
        """
        begin = self._offset_after(seq)
        end = bisect_right(self._ends, self._ends[begin] + bytes_max) - 1
        if end < len(self._kept):
            end = self._offset_after(self._kept[max(begin, end)].seq)
        complete = self._offset_after(applied)
        if end < complete:
            return self._kept[begin:end], self._kept[end - 1].seq
        return self._kept[begin:complete], max(seq, applied)

    def reaches(self, seq: int) -> bool:
        """Return whether the outbox is known to hold every transaction after log entry ``seq``."""
        return self._first < len(self._kept) and bool(self._kept[self._first].seq <= seq)

    def last_seq_up_to(self, seq: int) -> int:
        """Return the seq of the last kept transaction at or before log entry ``seq``, or 0."""
        end = self._offset_after(seq)
        return int(self._kept[end - 1].seq) if end > self._first else 0

    def count_after(self, seq: int) -> int:
        """Return the number of transactions after entry ``seq``."""
        return len(self._kept) - self._offset_after(seq)

    def bytes_after(self, seq: int) -> int:
        """Return the size in bytes of the transactions after entry ``seq``."""
        return self._ends[-1] - self._ends[self._offset_after(seq)]

    def drop(self, seq: int) -> None:
        """Drop up to DROP_BATCH transactions at or before log entry ``seq``.

        Dropping all at once would stall the node.
        """
        end = min(self._first + DROP_BATCH, self._offset_after(seq))
        for offset in range(self._first, end):
            self._changed[_key(self._kept[offset])] = None
            self._kept[offset] = None
        self._first = end
        if self._first >= max(EMPTY_MIN, len(self._kept) // 2):
            del self._kept[: self._first], self._ends[: self._first]
            self._first = 0

    def changed_rows(self) -> dict[str, ExternalTx | None]:
        """Return the rows that were added or dropped since the last call."""
        changed, self._changed = self._changed, {}
        return changed

    def all_rows(self) -> Iterator[tuple[str, ExternalTx]]:
        """Return all transactions in the outbox as rows, for a full snapshot."""
        return ((_key(tx), tx) for tx in self._kept[self._first :])

    def restore_rows(self, rows: dict[str, ExternalTx]) -> None:
        """Replace the outbox with ``rows``."""
        self._kept = [rows[key] for key in sorted(rows)]
        self._ends = list(accumulate(map(_size, self._kept), initial=0))
        self._first = 0
        self._changed = {}

    def _offset_after(self, seq: int) -> int:
        return bisect_right(self._kept, seq, lo=self._first, key=_seq_of)


def _key(tx: ExternalTx) -> str:
    """Return a transaction's row key. The keys sort in log order."""
    return f"{tx.seq:016x}.{tx.index:08x}"


def _size(tx: ExternalTx) -> int:
    return len(tx.payload) + TX_BYTES
