"""Segments: the append-only files that hold log entries.

The database lists the valid segments, and the valid entries in each. Only the last segment may be **open**, which means
that it is valid up to its last complete write. Appending entries therefore takes one disk write and no database
transaction, which gives about 20 % more throughput than rows in SQLite. Everything here may raise :class:`OSError`.

A segment has one record per log entry, with unsigned big-endian integers:

======== ====================================================================================
bytes    field
======== ====================================================================================
8        the segment's mark; files are reused, and leftover records have a different mark
8        the seq of the entry
4        the index of the entry within its write, from 0
4        the number of entries in that write
8        the highest seq known to be committed
4        the length of the entry
4        the CRC-32 of the preceding 36 bytes, seeded with the record's offset in the file
variable the encoded entry
======== ====================================================================================

A segment is created as a sparse file of its full size, so a shorter file indicates corruption rather than a crash. The
database does not list the last entry of the open segment.
"""

import contextlib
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
from txvbcast.runtime.files import rewrite_and_sync, sync_directory
from txvbcast.runtime.paths import exists
from txvbcast.store import direct_io
from txvbcast.store.directory import REPAIR_HINT, OpenFiles
from txvbcast.wire.codec import encode_entry, is_intact_entry
from txvbcast.wire.messages import Entry

#: The subdirectory of the data directory that holds the segments.
DIRECTORY_NAME: Final = "segments"
#: The size at which a segment is full. Each segment is randomly up to a sixteenth smaller, so that nodes, which all
#: write the same data, start new segments at different times. Larger segments would write large values a few
#: percent faster, but free disk space in larger steps.
SEGMENT_BYTES: Final = 8 << 20

_MARK_BYTES: Final = 8
_FIELDS = struct.Struct(f"!{_MARK_BYTES}sQIIQI")
_HEADER_BYTES: Final = _FIELDS.size + 4


@attrs.frozen
class Segment:
    """A segment, as the database lists it.

    :ivar first: the seq of the first entry.
    :ivar mark: random bytes that identify this segment, and begin each of its records.
    :ivar last: the seq of the last valid entry, or None while the segment is open.
    """

    first: int
    mark: bytes
    last: int | None = None

    @property
    def name(self) -> str:
        """The name of the segment's file."""
        return f"{self.first}-{self.mark.hex()}"

    def path(self, data_dir: Path) -> Path:
        """Return the path of the segment's file."""
        return data_dir / DIRECTORY_NAME / self.name


def text_of(segments: Iterable[Segment]) -> str:
    """Serialize a list of segments for the ``meta`` table."""
    return " ".join(f"{segment.name}-{segment.last or ''}" for segment in segments)


@lru_cache(1)
def named(text: str) -> tuple[Segment, ...]:
    """Parse a list of segments that :func:`text_of` has serialized."""
    words = (word.split("-") for word in text.split())
    return tuple(Segment(int(first), bytes.fromhex(mark), int(last) if last else None) for first, mark, last in words)


class OpenSegment:
    """A new segment that is being appended to. It becomes valid once the database lists it.

    :param spare: an obsolete segment file to reuse. Its old records have another mark, so they are ignored.
    :ivar last: the seq of the last entry in the segment.
    :ivar files: detects that the file is deleted or replaced.
    """

    def __init__(self, data_dir: Path, first: int, spare: Path | None) -> None:
        self.segment = Segment(first, secrets.token_bytes(_MARK_BYTES))
        self.path = self.segment.path(data_dir)
        self.last = first - 1
        self._full_bytes = SEGMENT_BYTES - secrets.randbelow(SEGMENT_BYTES // 16)
        if not exists(self.path.parent):
            self.path.parent.mkdir(mode=0o700)
            sync_directory(data_dir)
        if spare is not None:
            spare.rename(self.path)
        self._file = direct_io.Appender(self.path)
        self.files = OpenFiles([self.path])

    def can_append(self, seq: int) -> bool:
        """Return whether ``seq`` is the next entry of this segment, and the segment is not full."""
        return seq == self.last + 1 and self._file.size < self._full_bytes

    def append(self, entries: Sequence[Entry], committed: int) -> None:
        """Durably append ``entries``. After a crash, either all of them are in the log or none is.

        :raises LocalProtocolError: an entry cannot be encoded.
        """
        parts: list[bytes] = []
        offset = self._file.size
        for index, entry in enumerate(entries):
            body = encode_entry(entry)
            fields = _FIELDS.pack(self.segment.mark, entry.seq, index, len(entries), committed, len(body))
            parts += fields, _checksum(fields, offset), body
            offset += _HEADER_BYTES + len(body)
        self._file.append(b"".join(parts))
        self.last += len(entries)

    def extend(self) -> int:
        """Extend the segment file to its full size, and return that size.

        If the file is later found to be shorter, it was truncated, and a torn write is ruled out. Only the segment's
        last write may go beyond this size.
        """
        self._file.extend(SEGMENT_BYTES)
        return SEGMENT_BYTES

    def sync_name(self) -> None:
        """Make the file's directory entry durable."""
        sync_directory(self.path.parent)

    def close(self) -> None:
        """Close the file."""
        self._file.close()


def _checksum(fields: bytes, offset: int) -> bytes:
    """Return the checksum of a record header.

    It depends on ``offset``, so that a header embedded in a payload is never valid.
    """
    return crc32(fields, offset & 0xFFFFFFFF).to_bytes(4, "big")


class RecordHeader(msgspec.Struct, frozen=True):
    """The header that precedes each entry in a segment.

    :ivar offset: the position of the header in the file.
    :ivar index: the position of this entry among those that were written together, from 0.
    :ivar count: the number of entries that were written together.
    :ivar committed: the node's committed seq at the time of the write.
    :ivar length: the size of the encoded entry in bytes.
    """

    offset: int
    seq: int
    index: int
    count: int
    committed: int
    length: int

    @property
    def end(self) -> int:
        """The file offset of the next record."""
        return self.offset + _HEADER_BYTES + self.length


def read(data_dir: Path, segment: Segment, first: int) -> Generator[tuple[RecordHeader, bytes]]:
    """Yield the header and the encoded entry of each record, starting at seq ``first``.

    :raises CorruptStore: a record is corrupt or missing.
    """
    path = segment.path(data_dir)
    with contextlib.closing(direct_io.FileWindow(path)) as file:
        yield from _SegmentReader(segment, path, file).records(first)


def last_record(data_dir: Path, segment: Segment) -> RecordHeader:
    """Return the header of the last valid record of an open segment.

    :raises CorruptStore: the segment is corrupt.
    """
    return _last_write(data_dir, segment)[1]


def _last_write(data_dir: Path, segment: Segment) -> tuple[RecordHeader, RecordHeader]:
    """Return the first and last record headers of the segment's last complete write."""
    found = None
    for header, _ in read(data_dir, segment, segment.first):
        if not header.index:
            first = header
        if header.index + 1 == header.count:
            found = first, header
    if found is None:  # the first write was durable before the database listed the segment
        raise CorruptStore(
            f"{segment.path(data_dir)}: the log is corrupt from entry {segment.first} on", remedy=REPAIR_HINT
        )
    return found


def recover(data_dir: Path, segment: Segment) -> RecordHeader:
    """Sync the last write of a segment that was not closed cleanly, and return the header of its last valid record.

    :raises CorruptStore: the segment is corrupt.
    """
    first, last = _last_write(data_dir, segment)
    rewrite_and_sync(segment.path(data_dir), first.offset, last.end)
    return last


@lru_cache(16)
def _recent_headers(mark: bytes) -> deque[RecordHeader]:
    """Return the cache of recently read record headers for the segment identified by ``mark``.

    It lets a sequential reader continue without searching the file.
    """
    return deque(maxlen=2)


@attrs.frozen
class _SegmentReader:
    """Reads one segment file. A running node may be appending to the file at the same time."""

    segment: Segment
    path: Path
    file: direct_io.FileWindow

    def records(self, first: int) -> Iterator[tuple[RecordHeader, bytes]]:
        """Yield the records from seq ``first`` on."""
        offset, seq = self._seek(first)
        last, latest = self.segment.last, _recent_headers(self.segment.mark)
        while last is None or seq <= last:
            record = self._record(offset, seq) or self._reread(offset, seq)
            if record is None:
                return
            if seq >= first:
                latest.append(record[0])
                yield record
            offset, seq = record[0].end, seq + 1

    def _reread(self, offset: int, seq: int) -> tuple[RecordHeader, bytes] | None:
        """Reread a record that was invalid, in case it was still being written.

        Return None if the segment ends before this record.

        :raises CorruptStore: the record is still invalid, although the database lists it or a later write follows it.
        """
        later = (header.seq - header.index > seq for header in self._headers(offset, self.file.size))
        was_complete = self.segment.last is not None or any(later)
        self.file.invalidate(offset)
        record = self._record(offset, seq)
        if record is None and was_complete:
            raise CorruptStore(f"{self.path}: entry {seq} of the log is corrupt at byte {offset}", remedy=REPAIR_HINT)
        return record

    def _seek(self, wanted: int) -> tuple[int, int]:
        """Return the offset and seq of entry ``wanted``, or of the first unreadable entry before it."""
        for known in tuple(_recent_headers(self.segment.mark)):
            if known.seq + 1 == wanted:
                return known.end, wanted
        low, high, seq = 0, self.file.size, self.segment.first
        while seq < wanted and high - low > direct_io.READ_BYTES:
            middle = (low + high) // 2
            header = next(self._headers(middle, min(high, middle + direct_io.READ_BYTES)), None)
            if header is not None and header.seq <= wanted:
                low, seq = header.offset, header.seq
            else:
                high = middle
        while seq < wanted and (header := self._header(low)) is not None:
            low, seq = header.end, seq + 1
        if seq < wanted:  # a corrupt header of an earlier entry must not hide this one
            later = (header for header in self._headers(low, self.file.size) if header.seq == wanted)
            return next(((header.offset, wanted) for header in later), (low, seq))
        return low, seq

    def _record(self, offset: int, seq: int) -> tuple[RecordHeader, bytes] | None:
        header = self._header(offset)
        if header is None or header.seq != seq:
            return None
        body = self.file.read(offset + _HEADER_BYTES, header.length)
        return (header, body) if is_intact_entry(body) else None

    def _headers(self, begin: int, end: int) -> Iterator[RecordHeader]:
        """Yield every valid header that starts in ``[begin, end)``, skipping any other bytes."""
        while (offset := self.file.find(self.segment.mark, begin, end)) >= 0:
            if (header := self._header(offset)) is not None:
                yield header
            begin = offset + 1

    def _header(self, offset: int) -> RecordHeader | None:
        data = self.file.read(offset, _HEADER_BYTES)
        fields = data[: _FIELDS.size]
        if not data.startswith(self.segment.mark) or data[_FIELDS.size :] != _checksum(fields, offset):
            return None
        return RecordHeader(offset, *_FIELDS.unpack(fields)[1:])
