"""Recognize the request IDs that callers have chosen, after the deduplication table has dropped their records.

Each such ID leaves a **fingerprint**: a hash of the ID, and one byte that describes its record. Fingerprints are kept
in the order of their creation, in immutable rows, so a delta snapshot needs only the latest rows. A million Python
objects would be too large, so an index of byte strings finds an ID's row. Both take 15 bytes per ID.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from hashlib import blake2b
from struct import Struct
from typing import Final

from txvbcast.interfaces import Row
from txvbcast.runtime.steps import Steps
from txvbcast.wire.messages import INT64_MAX

#: The last byte of the fingerprint of an ID that was settled as not applied.
SETTLED_MARK: Final = 0

_HASH_BYTES: Final = 9
#: The start of a hash selects a bucket of the index, and the next bytes are its tag there.
_FINGERPRINT: Final = Struct("!H2s6x")
_BUCKET_SHIFT: Final = 4
#: An element of a bucket: a tag, and the low bits of the number of a row that has it.
_POINTER: Final = Struct("!2sH")
_ROW_MASK: Final = 0xFFFF
_ROW_FINGERPRINTS: Final = 250
#: The number of rows that one step of loading a snapshot indexes.
STEP_ROWS = 16


def hash_of(request_id: str) -> bytes:
    """Return the part of a fingerprint that identifies its request ID."""
    return blake2b(request_id.encode(), digest_size=_HASH_BYTES).digest()


class Fingerprints:
    """The fingerprints of the latest request IDs.

    :param limit: the number of fingerprints to keep. Older ones are dropped a row at a time.
    :ivar horizon: the latest seq at which an ID was added or forgotten that has no fingerprint here, or 0.
    """

    def __init__(self, limit: int, horizon: int) -> None:
        self.horizon = horizon
        self._row_size = max(1, min(_ROW_FINGERPRINTS, limit // 4))
        self._limit = limit
        self._rows: list[tuple[int, bytes]] = []  # each with the seq of its latest fingerprint
        self._index: defaultdict[int, bytearray] = defaultdict(bytearray)
        self._begin = self._end = 0  # positions among all fingerprints that were ever added
        self._saved = range(0)  # the positions that the latest snapshot holds

    def add(self, request_id: str, mark: int, seq: int) -> None:
        """Add a request ID at entry ``seq``. ``mark`` is the byte that :meth:`find` returns."""
        fingerprint = hash_of(request_id) + bytes((mark,))
        number, offset = divmod(self._end, self._row_size)
        self._rows.append((seq, self._rows.pop()[1] + fingerprint if offset else fingerprint))
        self._add_to_index(number, fingerprint)
        self._end += 1
        if self._end - self._begin >= self._limit + self._row_size:
            self.horizon, oldest = self._rows.pop(0)
            self._begin += self._row_size
            for key, _ in _FINGERPRINT.iter_unpack(oldest):
                del self._index[key >> _BUCKET_SHIFT][: _POINTER.size]

    def horizon_after(self, count: int) -> int:
        """Return what :attr:`horizon` will be after ``count`` more fingerprints, or INT64_MAX if they decide that."""
        dropped = (self._end + count - self._begin - self._limit) // self._row_size
        if dropped <= 0:
            return self.horizon
        return self._rows[dropped - 1][0] if dropped < len(self._rows) else INT64_MAX

    def _add_to_index(self, number: int, fingerprints: bytes) -> None:
        index, pack, number = self._index, _POINTER.pack, number & _ROW_MASK
        for key, tag in _FINGERPRINT.iter_unpack(fingerprints):
            index[key >> _BUCKET_SHIFT] += pack(tag, number)

    def find(self, request_id: str) -> int | None:
        """Return the mark of a request ID, or None if it has no fingerprint."""
        if not self._rows:
            return None
        hashed = hash_of(request_id)
        key, tag = _FINGERPRINT.unpack(hashed + b"\0")
        bucket, at = self._index.get(key >> _BUCKET_SHIFT, b""), -1
        while (at := bucket.find(tag, at + 1)) >= 0:
            if at % _POINTER.size == 0:
                _, number = _POINTER.unpack_from(bucket, at)
                _, row = self._rows[(int(number) - self._begin // self._row_size) & _ROW_MASK]
                if (found := row.find(hashed)) >= 0 and found % _FINGERPRINT.size == 0:
                    return row[found + _HASH_BYTES]
        return None

    def all_rows(self) -> list[tuple[str, Row | None]]:
        """Return the rows of a full snapshot."""
        return self._rows_of(range(self._begin, self._end))

    def changed_rows(self) -> list[tuple[str, Row | None]]:
        """Return the rows that were added, extended or dropped since the last call. A dropped row is None."""
        saved, self._saved = self._saved, range(self._begin, self._end)
        dropped = self._numbers(range(saved.start, min(saved.stop, self._begin)))
        added = range(max(saved.stop, self._begin), self._end)
        return [*((str(number), None) for number in dropped), *self._rows_of(added)]

    def _numbers(self, positions: range) -> Iterable[int]:
        return range(positions[0] // self._row_size, positions[-1] // self._row_size + 1) if positions else ()

    def _rows_of(self, positions: range) -> list[tuple[str, Row | None]]:
        first = self._begin // self._row_size
        return [(str(number), self._rows[number - first]) for number in self._numbers(positions)]

    def load(self, rows: Mapping[str, Row]) -> Steps[None]:
        """Fill a new object with the rows of a snapshot, in short steps."""
        numbers = sorted(map(int, rows))
        self._begin = self._end = numbers[0] * self._row_size if numbers else 0
        for number in numbers:
            seq, fingerprints = rows[str(number)]
            self._rows.append((seq, fingerprints))
            self._add_to_index(number, fingerprints)
            self._end += len(fingerprints) // _FINGERPRINT.size
            if len(self._rows) % STEP_ROWS == 0:
                yield
        self._saved = range(self._begin, self._end)
