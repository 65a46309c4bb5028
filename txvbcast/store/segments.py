"""The files that hold the log's entries: they are only added to.  ``docs/operations/disk-space.md`` has the format.

The database names the segments that count, and the entries that count in each.  Only the last one may be **open**: it
counts as far as its writes are whole.  So to add entries takes one write of the disk, and none of the database.
Everything here may raise :class:`OSError`.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import struct
from collections import deque
from collections.abc import Generator, Iterable, Iterator, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Final

import attrs
import msgspec
from zlib_ng.zlib_ng import crc32

from txvbcast.errors import CorruptStore
from txvbcast.store import direct_io
from txvbcast.store.directory import START_ANEW, OpenFiles, sync_directory
from txvbcast.wire.codec import encode_entry, is_whole_entry
from txvbcast.wire.messages import Entry

#: Of the data directory.
DIRECTORY_NAME: Final = "segments"
#: A segment is full with so much in it, or up to a sixteenth less: nodes write the same, and begin another one at
#: different times.
SEGMENT_BYTES: Final = 8 << 20

_MARK_BYTES: Final = 8
_FIELDS = struct.Struct(f"!{_MARK_BYTES}sQIIQI")
_HEAD_BYTES: Final = _FIELDS.size + 4


@attrs.frozen
class Segment:
    """One as the database names it.

    :ivar mark: drawn for this segment; each record in it begins with that.
    :ivar first, last: the entries that count; ``last`` is None while it is open.
    """

    first: int
    mark: bytes
    last: int | None = None

    @property
    def name(self) -> str:
        """Of its file."""
        return f"{self.first}-{self.mark.hex()}"

    def path(self, data_dir: Path) -> Path:
        """Of its file."""
        return data_dir / DIRECTORY_NAME / self.name


def text_of(segments: Iterable[Segment]) -> str:
    """As the database has them."""
    return " ".join(f"{segment.name}-{segment.last or ''}" for segment in segments)


@lru_cache(1)
def named(text: str) -> tuple[Segment, ...]:
    """Those of which :func:`text_of` made that."""
    words = (word.split("-") for word in text.split())
    return tuple(Segment(int(first), bytes.fromhex(mark), int(last) if last else None) for first, mark, last in words)


class OpenSegment:
    """A new one, which counts once the database names it.

    :param spare: a file to use for it.  What that holds has another mark, and counts for nothing.
    :ivar last: the last entry in it.
    :ivar files: notices that somebody deletes it.
    """

    def __init__(self, data_dir: Path, first: int, spare: Path | None) -> None:
        self.segment = Segment(first, secrets.token_bytes(_MARK_BYTES))
        self.path = self.segment.path(data_dir)
        self.last = first - 1
        self._full_bytes = SEGMENT_BYTES - secrets.randbelow(SEGMENT_BYTES // 16)
        if not self.path.parent.exists():
            self.path.parent.mkdir(mode=0o700)
            sync_directory(data_dir)
        if spare is not None:
            spare.rename(self.path)
        self._file = direct_io.Appender(self.path)
        self.files = OpenFiles([self.path])

    def takes(self, seq: int) -> bool:
        """Whether that entry may come next."""
        return seq == self.last + 1 and self._file.size < self._full_bytes

    def append(self, entries: Sequence[Entry], committed: int) -> None:
        """Add entries, durably: after a crash all of them are there, or none.

        :raises LocalProtocolError: one cannot be encoded.
        """
        parts: list[bytes] = []
        offset = self._file.size
        for place, entry in enumerate(entries):
            body = encode_entry(entry)
            fields = _FIELDS.pack(self.segment.mark, entry.seq, place, len(entries), committed, len(body))
            parts += fields, _checksum(fields, offset), body
            offset += _HEAD_BYTES + len(body)
        self._file.append(b"".join(parts))
        self.last += len(entries)

    def extend(self) -> int:
        """Give the file its full size and return that size.  From then on, a shorter file cannot be a torn write.

        Every write but the segment's last one ends within that size.
        """
        self._file.extend(SEGMENT_BYTES)
        return SEGMENT_BYTES

    def sync_name(self) -> None:
        """Have the file found after a crash."""
        sync_directory(self.path.parent)

    def close(self) -> None:
        """Nothing more is added."""
        self._file.close()


def _checksum(fields: bytes, offset: int) -> bytes:
    """It holds in one place only: a copy of a record in somebody's payload is not taken for one."""
    return crc32(fields, offset & 0xFFFFFFFF).to_bytes(4, "big")


class RecordHeader(msgspec.Struct, frozen=True):
    """What stands before an entry.

    :ivar offset: in the file; length: of the entry.
    :ivar place, count: it is one of so many that were written together.
    :ivar committed: as far as the node knew then.
    """

    offset: int
    seq: int
    place: int
    count: int
    committed: int
    length: int

    @property
    def end(self) -> int:
        """Where the next one begins."""
        return self.offset + _HEAD_BYTES + self.length


def read(data_dir: Path, segment: Segment, first: int) -> Generator[tuple[RecordHeader, bytes], None, None]:
    """The encoded entries from ``first`` on.

    :raises CorruptStore: one was damaged, or is missing.
    """
    path = segment.path(data_dir)
    with contextlib.closing(direct_io.FileWindow(path)) as file:
        yield from _Reading(segment, path, file).records(first)


def last_record(data_dir: Path, segment: Segment) -> RecordHeader:
    """The last one that counts of an open segment.

    :raises CorruptStore: the segment was damaged.
    """
    return _last_write(data_dir, segment)[1]


def _last_write(data_dir: Path, segment: Segment) -> tuple[RecordHeader, RecordHeader]:
    """The first and the last record of the last write that is whole."""
    found = None
    for head, _ in read(data_dir, segment, segment.first):
        if not head.place:
            first = head
        if head.place + 1 == head.count:
            found = first, head
    if found is None:  # the first write was durable before the segment was named
        raise CorruptStore(f"{segment.path(data_dir)}: the log was damaged from entry {segment.first} on; {START_ANEW}")
    return found


def recover(data_dir: Path, segment: Segment) -> RecordHeader:
    """The last record that counts of a segment that was left open; it is durable afterwards.

    :raises CorruptStore: the segment was damaged.
    """
    first, last = _last_write(data_dir, segment)
    # The last life may have ended with a write that failed: what can be read of it may be in a cache only.
    with segment.path(data_dir).open("r+b") as file:
        file.seek(first.offset)
        data = file.read(last.end - first.offset)
        file.seek(first.offset)
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    return last


@lru_cache(16)
def _read_last(mark: bytes) -> deque[RecordHeader]:
    """In the segment with that mark.  Most readers go on where they were, and need not search."""
    return deque(maxlen=2)


@attrs.frozen
class _Reading:
    """One segment, which a node may be adding to."""

    segment: Segment
    path: Path
    file: direct_io.FileWindow

    def records(self, first: int) -> Iterator[tuple[RecordHeader, bytes]]:
        """From that entry on."""
        offset, seq = self._before(first)
        last, latest = self.segment.last, _read_last(self.segment.mark)
        while last is None or seq <= last:
            record = self._record(offset, seq) or self._look_again(offset, seq)
            if record is None:
                return
            if seq >= first:
                latest.append(record[0])
                yield record
            offset, seq = record[0].end, seq + 1

    def _look_again(self, offset: int, seq: int) -> tuple[RecordHeader, bytes] | None:
        """For a record that may just have been on its way; None: the segment ends before it.

        :raises CorruptStore: it was whole once, since the database says so, or another write was begun behind it.
        """
        later = (head.seq - head.place > seq for head in self._heads(offset, self.file.size))
        was_whole = self.segment.last is not None or any(later)
        self.file.forget(offset)
        record = self._record(offset, seq)
        if record is None and was_whole:
            raise CorruptStore(f"{self.path}: entry {seq} of the log was damaged, at byte {offset}; {START_ANEW}")
        return record

    def _before(self, wanted: int) -> tuple[int, int]:
        """Offset and seq of that entry, or of the first one before it that is not found."""
        for known in tuple(_read_last(self.segment.mark)):
            if known.seq + 1 == wanted:
                return known.end, wanted
        low, high, seq = 0, self.file.size, self.segment.first
        while seq < wanted and high - low > direct_io.READ_BYTES:
            middle = (low + high) // 2
            head = next(self._heads(middle, min(high, middle + direct_io.READ_BYTES)), None)
            if head is not None and head.seq <= wanted:
                low, seq = head.offset, head.seq
            else:
                high = middle
        while seq < wanted and (head := self._head(low)) is not None:
            low, seq = head.end, seq + 1
        return low, seq

    def _record(self, offset: int, seq: int) -> tuple[RecordHeader, bytes] | None:
        head = self._head(offset)
        if head is None or head.seq != seq:
            return None
        body = self.file.read(offset + _HEAD_BYTES, head.length)
        return (head, body) if is_whole_entry(body) else None

    def _heads(self, begin: int, end: int) -> Iterator[RecordHeader]:
        """Those that begin between the two, whatever else is there."""
        while (offset := self.file.find(self.segment.mark, begin, end)) >= 0:
            if (head := self._head(offset)) is not None:
                yield head
            begin = offset + 1

    def _head(self, offset: int) -> RecordHeader | None:
        data = self.file.read(offset, _HEAD_BYTES)
        fields = data[: _FIELDS.size]
        if not data.startswith(self.segment.mark) or data[_FIELDS.size :] != _checksum(fields, offset):
            return None
        return RecordHeader(offset, *_FIELDS.unpack(fields)[1:])
