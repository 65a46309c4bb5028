"""The write-ahead log of SQLite: finds damage that SQLite takes for its end.

Each frame has a checksum that goes on from the one before.  At the first that does not match SQLite stops reading,
since a crash may have cut the last transaction off.  But what another transaction follows was durable: there it is
damage, and all behind it would be lost without a word.  SQLite describes the format on its page "WAL-mode File Format".
"""

from __future__ import annotations

import struct
import sys
import time
from array import array
from itertools import count
from pathlib import Path
from typing import IO, Final

from txvbcast.errors import CorruptStore
from txvbcast.store.directory import START_ANEW

_HEADER = struct.Struct(">8I")  # magic, version, page size, checkpoint, two salts, two checksums
_FRAME = struct.Struct(">6I")  # page, pages of the database if it ends a transaction, two salts, two checksums
_MAGIC: Final = 0x377F0682  # and one more where checksums take the bytes in big-endian order
_MASK: Final = 0xFFFFFFFF
#: What a node is just writing looks damaged for a moment.
_LOOK_AGAIN_S: Final = 0.05


def check_wal(database: Path) -> None:
    """Read the write-ahead log of the database, if there is one; its node may run.

    :raises CorruptStore: it was damaged before its last transaction.
    """
    path = database.with_name(f"{database.name}-wal")
    found = _first_damage(path)
    if found is not None:
        time.sleep(_LOOK_AGAIN_S)
        if _first_damage(path) == found:
            raise CorruptStore(f"{path} was damaged, at byte {found[1]}: later transactions are lost; {START_ANEW}")


def _first_damage(path: Path) -> tuple[tuple[int, int], int] | None:
    """The salts, which tell this use of the file from others, and the place of damage that a transaction follows."""
    try:
        with path.open("rb") as file:
            return _find_damage(file)
    except FileNotFoundError:
        return None


def _find_damage(file: IO[bytes]) -> tuple[tuple[int, int], int] | None:
    header = file.read(_HEADER.size)
    if len(header) < _HEADER.size or not any(header):
        return None
    magic, _, page_bytes, _, salt1, salt2, *stored = _HEADER.unpack(header)
    is_foreign = (magic == _MAGIC) == (sys.byteorder == "big")  # written on a machine with the other byte order
    checksums = _sum(header[:24], (0, 0), is_foreign)
    if magic not in (_MAGIC, _MAGIC + 1) or checksums != tuple(stored):
        return (salt1, salt2), 0
    damaged_at = 0  # the first frame that does not match
    has_ended = False  # whether a transaction ends there, or behind it
    for place in count(_HEADER.size, _FRAME.size + page_bytes):
        frame = file.read(_FRAME.size + page_bytes)
        if len(frame) < _FRAME.size + page_bytes:
            return None
        _, pages, *salts, checksum1, checksum2 = _FRAME.unpack_from(frame)
        now = _sum(frame[_FRAME.size :], _sum(frame[:8], checksums, is_foreign), is_foreign)
        checksums = (checksum1, checksum2)
        matches = salts == [salt1, salt2] and now == checksums
        if matches and has_ended:
            return (salt1, salt2), damaged_at
        if not matches and not damaged_at:
            damaged_at = place
        has_ended = has_ended or (damaged_at > 0 and pages > 0 and salts == [salt1, salt2])
    return None


def _sum(data: bytes, before: tuple[int, int], is_swapped: bool) -> tuple[int, int]:
    words = array("I", data)
    if is_swapped:
        words.byteswap()
    first, second = before
    for even, odd in zip(words[::2], words[1::2], strict=True):
        first = (first + even + second) & _MASK
        second = (second + odd + first) & _MASK
    return first, second
