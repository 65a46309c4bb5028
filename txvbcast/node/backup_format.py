"""A backup as bytes: what a cluster's log has led to at one seq.

It begins with a line that tells what it is.  Then come frames as the state on disk has them: a title, the runs of a
state byte by byte, the log behind that state, and an end with a digest.  ``docs/operations/backup-restore.md`` has
the format.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, TypeVar, Union

import msgspec
from zlib_ng.zlib_ng import crc32

from txvbcast.errors import StoreError
from txvbcast.node.snapshot_format import FRAMES, HEADER, DeltaHeader, Frame, Unpacker, check_order, pack_frame
from txvbcast.wire.codec import CorruptEntry, decode_entry
from txvbcast.wire.limits import FRAME_BYTES_MAX
from txvbcast.wire.messages import INTEGRITY_LEVEL, Entry

#: All versions have the same layout.  The number keeps older releases from misreading the content: version 2 may hold
#: data of feature level 7, and version 3 data of level 8.
VERSION: Final = 3
_FIRST_LINES: Final = tuple(b"txvbcast backup %d\n" % version for version in range(1, VERSION + 1))
#: Of a backup below feature level 8, which the previous release can restore.
FIRST_LINE: Final = _FIRST_LINES[1]
_FIRST_LINE_OF_ANY = re.compile(rb"txvbcast backup ([0-9]{1,9})\n")


class BackupHeader(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a backup is.

    :ivar seq: everything up to this entry of the log is in it, and nothing else.
    :ivar node_id: who has made it; members: the ids of all nodes that the cluster had.
    :ivar made_unix_s: when.
    :ivar state_bytes: how long the state is; 0: there is none, and the log is there from its beginning.
    :ivar without_quorum: no quorum confirmed that the node was up to date, so acknowledged writes may be missing.
    :ivar level: the cluster's feature level; 0 if an earlier release wrote the backup.
    """

    seq: int
    cluster_name: str
    cluster_id: str
    node_id: int
    members: tuple[int, ...]
    made_unix_s: float
    state_bytes: int
    without_quorum: bool = False
    level: int = 0


class LogChunk(msgspec.Struct, frozen=True, tag="log"):
    """Entries that follow each other, as a node keeps them."""

    entries: tuple[bytes, ...]


class Complete(msgspec.Struct, frozen=True, tag="complete"):
    """The end; ``sha256`` is that of all bytes before this frame."""

    sha256: bytes


Content = Union[BackupHeader, Frame, Entry, Complete]
_Read = TypeVar("_Read")


def pack(title: BackupHeader, state: Iterable[bytes], log: Iterable[tuple[bytes, ...]]) -> Iterator[bytes]:
    """A backup in pieces, which are as long as those of ``state`` and ``log``."""
    digest = hashlib.sha256()
    for part in _parts(title, state, log):
        digest.update(part)
        yield part
    yield pack_frame(Complete(digest.digest()))[0]


def _parts(title: BackupHeader, state: Iterable[bytes], log: Iterable[tuple[bytes, ...]]) -> Iterator[bytes]:
    first_line = _FIRST_LINES[-1] if title.level >= INTEGRITY_LEVEL else FIRST_LINE
    yield first_line + pack_frame(title)[0]
    yield from state
    for entries in log:
        yield pack_frame(LogChunk(entries))[0]


def unpack(pieces: Iterable[bytes]) -> Iterator[Content]:
    """All that is in a backup, checked, in order: its title, the frames of the state, the entries of the log, the end.

    :param pieces: of any size.
    :raises StoreError: it is no backup, it was damaged or cut off, or another version has written it.
    """
    return _Unpacking(pieces).read()


def mark_without_quorum(pieces: Iterable[bytes]) -> Iterator[bytes]:
    """Copy a backup, setting ``without_quorum`` in its title.

    :raises StoreError: as :func:`unpack`; the copy of a corrupt backup never gets a valid end.
    """
    parts: list[bytes] = []
    contents = _Unpacking(pieces, parts.append).read()
    title = next(contents)
    assert isinstance(title, BackupHeader)
    parts.clear()

    def body() -> Iterator[bytes]:
        for content in contents:
            yield from parts[:-1] if isinstance(content, Complete) else parts
            parts.clear()

    yield from pack(msgspec.structs.replace(title, without_quorum=True), body(), ())


class _Unpacking:
    """One backup that is read.

    :param on_read: receives the bytes as they are consumed; the final frame comes in one call.
    """

    def __init__(self, pieces: Iterable[bytes], on_read: Callable[[bytes], None] = lambda data: None) -> None:
        self._on_read = on_read
        self._pieces = iter(pieces)
        self._piece = memoryview(b"")  # what is left of the last one
        self._digest = hashlib.sha256()
        self._position = 0
        self._seq = 0

    def read(self) -> Iterator[Content]:
        """Everything."""
        self._read_first_line()
        title = self._frame(msgspec.msgpack.Decoder(BackupHeader))
        yield title
        yield from self._state(title.state_bytes)
        decoder: Any = msgspec.msgpack.Decoder(Union[LogChunk, Complete])
        while isinstance(found := self._frame(decoder), LogChunk):
            yield from self._entries(found)
        if self._seq != title.seq:
            raise self._damaged(f"it ends with entry {self._seq} of the log in place of {title.seq}")
        if self._some(1):
            raise self._damaged("something follows its end")
        yield found

    def _some(self, count: int) -> memoryview:
        """The next bytes, up to ``count``; none at the end."""
        while not self._piece:
            piece = next(self._pieces, None)
            if piece is None:
                break
            self._piece = memoryview(piece)
        data, self._piece = self._piece[:count], self._piece[count:]
        return data

    def _take(self, count: int) -> bytes:
        """The next bytes; fewer at the end."""
        data = bytearray()
        while len(data) < count and (some := self._some(count - len(data))):
            data += some
        return bytes(data)

    def _pass(self, data: bytes) -> None:
        """This was read, and is as it should be."""
        self._digest.update(data)
        self._position += len(data)
        self._on_read(data)

    def _read_first_line(self) -> None:
        line = self._take(len(FIRST_LINE))
        if line in _FIRST_LINES:
            self._pass(line)
            return
        if any(known.startswith(line) for known in _FIRST_LINES):
            raise self._damaged("it is cut off")
        other = _FIRST_LINE_OF_ANY.match(line + b"\n")
        if other is not None:
            reads = f"this program reads up to version {VERSION}; use the newer program"
            raise StoreError(f"it is a backup of version {int(other[1])}, and {reads}")
        raise StoreError("it is no backup of txvbcast, or its first line was damaged")

    def _frame(self, decoder: msgspec.msgpack.Decoder[_Read]) -> _Read:
        """The next one, if it is what it should be."""
        header = self._take(HEADER.size)
        if len(header) < HEADER.size:
            raise self._damaged("it is cut off")
        length, checksum = HEADER.unpack(header)
        if length > 2 * FRAME_BYTES_MAX:
            raise self._damaged(f"a frame of {length} bytes")
        body = self._take(length)
        if len(body) < length:
            raise self._damaged("it is cut off, or the length of a frame was damaged")
        if crc32(body) != checksum:
            raise self._damaged("the CRC-32 of a frame does not match")
        try:
            found = decoder.decode(body)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise self._damaged(str(error)) from error
        if isinstance(found, Complete) and found.sha256 != self._digest.digest():
            raise self._damaged("the SHA-256 of all before does not match")
        self._pass(header + body)
        return found

    def _state(self, size: int) -> Iterator[Frame]:
        unpacker = Unpacker(FRAMES)
        unpacker.position = self._position  # where errors are is counted from the beginning of the backup
        end = self._position + size
        while self._position < end:
            data = bytes(self._some(end - self._position))
            if not data:
                raise self._damaged("it is cut off")
            self._pass(data)
            for frame in unpacker.feed(data):
                if isinstance(frame, DeltaHeader):
                    check_order(frame, self._seq)
                    self._seq = frame.prefix.seq
                yield frame
        unpacker.finish()

    def _entries(self, piece: LogChunk) -> Iterator[Entry]:
        for data in piece.entries:
            self._seq += 1
            try:
                entry = decode_entry(data)
            except CorruptEntry as error:
                raise StoreError(
                    f"entry {self._seq} of the log was damaged before it was backed up: {error}"
                ) from error
            if entry.seq != self._seq:
                raise StoreError(f"entry {self._seq} of the log is missing: entry {entry.seq} is in its place")
            yield entry

    def _damaged(self, why: str) -> StoreError:
        return StoreError(f"the backup was damaged, at byte {self._position}: {why}")
