"""Write files in whole blocks, bypassing the page cache where the file system allows it.

Direct I/O must be block-aligned, both in the file and in memory: see O_DIRECT in open(2). Everything here may raise
:class:`OSError`.
"""

import contextlib
import fcntl
import mmap
import os
from pathlib import Path
from typing import Final

BLOCK_BYTES: Final = 4096
#: The maximum size of one append.
BUFFER_BYTES: Final = 4 << 20
#: A write that extends a file costs extra metadata writes. An append of up to SMALL_BYTES therefore also writes zeros
#: ahead, which later appends overwrite. The amount of zeros equals the file's size, up to AHEAD_BYTES.
SMALL_BYTES: Final = 64 << 10
AHEAD_BYTES: Final = 256 << 10
#: The size of each write to a file that is not on the commit path, such as a snapshot.
CHUNK_BYTES: Final = 256 << 10
#: The minimum size of a read. It doubles with each sequential read, up to the maximum.
READ_BYTES: Final = 32 << 10
READ_AHEAD_BYTES_MAX: Final = 256 << 10


def _bypass_cache(descriptor: int) -> None:
    with contextlib.suppress(OSError):  # this file system does not support direct I/O
        if BLOCK_BYTES % os.fstat(descriptor).st_blksize == 0:
            fcntl.fcntl(descriptor, fcntl.F_SETFL, fcntl.fcntl(descriptor, fcntl.F_GETFL) | getattr(os, "O_DIRECT", 0))


def write_fully(descriptor: int, data: memoryview, offset: int) -> None:
    """Write all of ``data`` at ``offset``, continuing after short writes."""
    while data:
        written = os.pwritev(descriptor, (data,), offset)
        data, offset = data[written:], offset + written


class Writer:
    """Writes at any offset of a file. Only block-aligned writes bypass the page cache."""

    def __init__(self) -> None:
        self._buffer = memoryview(mmap.mmap(-1, CHUNK_BYTES))

    def write(self, descriptor: int, data: bytes | bytearray, offset: int) -> None:
        """Write ``data`` at ``offset``. The descriptor may be switched to O_DIRECT, so use it for nothing else."""
        if offset % BLOCK_BYTES == len(data) % BLOCK_BYTES == 0:
            _bypass_cache(descriptor)
        for begin in range(0, len(data), CHUNK_BYTES):
            chunk = memoryview(data)[begin : begin + CHUNK_BYTES]
            self._buffer[: len(chunk)] = chunk
            write_fully(descriptor, self._buffer[: len(chunk)], offset + begin)


class Appender:
    """Writes a file sequentially from its start, overwriting any old contents.

    Each append rewrites the last, partial block.

    :ivar size: the number of bytes appended so far.
    """

    def __init__(self, path: Path) -> None:
        self.size = 0
        self._path = path
        # Starts with a copy of the file's last, partial block.
        self._buffer = memoryview(mmap.mmap(-1, BUFFER_BYTES + AHEAD_BYTES))
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DSYNC, 0o600)
        _bypass_cache(self._descriptor)
        found = os.fstat(self._descriptor)
        self._file_bytes = min(found.st_size, found.st_blocks * 512)  # a hole costs as much to fill as a new block

    def extend(self, size: int) -> None:
        """Durably make the file at least ``size`` bytes long, without allocating space for them."""
        try:
            if os.fstat(self._descriptor).st_size < size:
                os.ftruncate(self._descriptor, size)
            os.fsync(self._descriptor)
        except OSError as error:
            error.filename = self._path
            raise

    def append(self, data: bytes) -> None:
        """Durably append ``data``."""
        rest = memoryview(data)
        while rest:
            available = BUFFER_BYTES - self.size % BLOCK_BYTES
            self._append(rest[:available])
            rest = rest[available:]

    def _append(self, data: memoryview) -> None:
        buffer, begun = self._buffer, self.size % BLOCK_BYTES
        offset, end = self.size - begun, begun + len(data)
        count = end + -end % BLOCK_BYTES
        if offset + count > self._file_bytes:
            count += min(offset, AHEAD_BYTES) if count <= SMALL_BYTES else 0
            self._file_bytes = offset + count
        buffer[begun:end] = data
        buffer[end:count] = bytes(count - end)
        self._write(buffer[:count], offset)
        self.size = offset + end
        begun = end % BLOCK_BYTES
        buffer[:begun] = buffer[end - begun : end]

    def _write(self, blocks: memoryview, offset: int) -> None:
        try:
            write_fully(self._descriptor, blocks, offset)
        except OSError as error:
            error.filename = self._path
            raise

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)


class FileWindow:
    """A buffered reader of a file to which another thread or process may be appending.

    :ivar size: the size of the file when it was opened.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor = os.open(path, os.O_RDONLY)
        self.size = os.fstat(self._descriptor).st_size
        self._offset, self._data = 0, b""

    def read(self, offset: int, count: int) -> bytes:
        """Return ``count`` bytes from ``offset``, or fewer at the end of the file."""
        if not self._offset <= offset <= self._offset + len(self._data) - count:
            self._move(offset, count)
        begin = offset - self._offset
        return self._data[begin : begin + count]

    def find(self, wanted: bytes, begin: int, end: int) -> int:
        """Return the first offset in ``[begin, end)`` at which ``wanted`` starts, or -1 if there is none."""
        for offset in range(begin, end, READ_BYTES):
            found = self.read(offset, min(READ_BYTES, end - offset) + len(wanted) - 1).find(wanted)
            if found >= 0:
                return offset + found
        return -1

    def invalidate(self, offset: int) -> None:
        """Drop cached data from ``offset`` on, because the page cache may have missed a direct write."""
        self._data = b""
        if hasattr(os, "posix_fadvise"):
            os.posix_fadvise(self._descriptor, offset - offset % mmap.PAGESIZE, 0, os.POSIX_FADV_DONTNEED)

    def _move(self, offset: int, count: int) -> None:
        if self._offset < offset <= self._offset + len(self._data):
            count = max(count, min(2 * len(self._data), READ_AHEAD_BYTES_MAX))
        try:
            self._offset, self._data = offset, os.pread(self._descriptor, max(count, READ_BYTES), offset)
        except OSError as error:
            error.filename = self._path
            raise

    def close(self) -> None:
        """Close the file."""
        os.close(self._descriptor)
