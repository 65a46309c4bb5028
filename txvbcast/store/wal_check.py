"""Detect corruption in SQLite's write-ahead log (WAL) that SQLite would mistake for the end of the file.

Each frame's checksum continues from the previous frame's. SQLite stops at the first mismatch, because a crash may have
torn the last transaction. Every earlier transaction was durable, however. A mismatch in one of those is corruption, and
SQLite would silently discard all later transactions. SQLite documents the format under "WAL-mode File Format".
"""

import struct
import sys
import time
from array import array
from itertools import count
from pathlib import Path
from typing import IO, Final

from txvbcast.errors import CorruptStore
from txvbcast.store.directory import REPAIR_HINT

_HEADER = struct.Struct(">8I")  # magic, version, page size, checkpoint, two salts, two checksums
_FRAME = struct.Struct(">6I")  # page, pages of the database if it ends a transaction, two salts, two checksums
_MAGIC: Final = 0x377F0682  # plus 1 if the checksums use big-endian words
_MASK: Final = 0xFFFFFFFF
#: The delay before a second check, because a frame that is being written looks corrupt for a moment.
_RECHECK_DELAY_S: Final = 0.05


def check_wal(database: Path) -> None:
    """Check the write-ahead log of ``database``, if it has one. The node may be running.

    :raises CorruptStore: the file is corrupt before its last transaction.
    """
    path = database.with_name(f"{database.name}-wal")
    found = _first_corruption(path)
    if found is not None:
        time.sleep(_RECHECK_DELAY_S)
        if _first_corruption(path) == found:
            raise CorruptStore(f"{path} is corrupt at byte {found[1]}: later transactions are lost", remedy=REPAIR_HINT)


def _first_corruption(path: Path) -> tuple[tuple[int, int], int] | None:
    """Return the WAL's salts and the offset of its first corrupt frame, or None if there is none.

    A bad frame counts as corrupt only if a later transaction follows it. The salts change whenever SQLite reuses the
    file.
    """
    try:
        with path.open("rb") as file:
            return _find_corruption(file)
    except FileNotFoundError:
        return None


def _find_corruption(file: IO[bytes]) -> tuple[tuple[int, int], int] | None:
    header = file.read(_HEADER.size)
    if len(header) < _HEADER.size or not any(header):
        return None
    magic, _, page_bytes, _, salt1, salt2, *stored = _HEADER.unpack(header)
    is_foreign = (magic == _MAGIC) == (sys.byteorder == "big")  # written on a machine with the other byte order
    checksums = _checksum(header[:24], (0, 0), is_foreign)
    if magic not in (_MAGIC, _MAGIC + 1) or checksums != tuple(stored):
        return (salt1, salt2), 0
    corrupt_at = 0  # the first frame that does not match
    has_ended = False  # whether a transaction ends at or after that frame
    for offset in count(_HEADER.size, _FRAME.size + page_bytes):
        frame = file.read(_FRAME.size + page_bytes)
        if len(frame) < _FRAME.size + page_bytes:
            return None
        _, pages, *salts, checksum1, checksum2 = _FRAME.unpack_from(frame)
        now = _checksum(frame[_FRAME.size :], _checksum(frame[:8], checksums, is_foreign), is_foreign)
        checksums = (checksum1, checksum2)
        matches = salts == [salt1, salt2] and now == checksums
        if matches and has_ended:
            return (salt1, salt2), corrupt_at
        if not matches and not corrupt_at:
            corrupt_at = offset
        has_ended = has_ended or (corrupt_at > 0 and pages > 0 and salts == [salt1, salt2])
    return None


def _checksum(data: bytes, before: tuple[int, int], is_swapped: bool) -> tuple[int, int]:
    words = array("I", data)
    if is_swapped:
        words.byteswap()
    first, second = before
    for even, odd in zip(words[::2], words[1::2], strict=True):
        first = (first + even + second) & _MASK
        second = (second + odd + first) & _MASK
    return first, second
