"""In-memory checksums of a file's blocks, to verify any part of it when it is read back."""

from array import array
from typing import Final

from zlib_ng.zlib_ng import crc32

from txvbcast.errors import CorruptStore

BLOCK_BYTES: Final = 32 << 10


class BlockChecksums:
    """The CRC-32 of each block of one snapshot file, computed while the file is written, received or loaded.

    The checksums in the file cover frames, which cannot be verified from an arbitrary offset.

    :ivar corruption: the error from the first failed call of :meth:`verified` in any thread, or None.
    :ivar size: the size of the file.
    """

    def __init__(self, name: str) -> None:
        self.corruption: CorruptStore | None = None
        self._name = name
        self.size = 0
        self._checksums = array("I")

    def add(self, data: bytes | bytearray) -> None:
        """Update the block checksums with the next bytes of the file."""
        rest = memoryview(data)
        while rest:
            used = self.size % BLOCK_BYTES
            part, rest = rest[: BLOCK_BYTES - used], rest[BLOCK_BYTES - used :]
            self._checksums.append(crc32(part, self._checksums.pop() if used else 0))
            self.size += len(part)

    def blocks(self, offset: int, count: int) -> tuple[int, int]:
        """Expand a byte range to block boundaries, and return the resulting offset and length."""
        begin, end = offset - offset % BLOCK_BYTES, offset + count
        return begin, min(end + -end % BLOCK_BYTES, self.size) - begin

    def verified(self, offset: int, count: int, data: bytes) -> bytes:
        """Verify whole blocks read from the file, and return the ``count`` bytes that start at file offset ``offset``.

        :param data: the bytes of the range that :meth:`blocks` returns for the same ``offset`` and ``count``.
        :raises CorruptStore: the data differs from what was written.
        """
        begin, length = self.blocks(offset, count)
        if len(data) < length:
            end = begin + len(data)
            raise self._corrupt(f"snapshot file {self._name} is missing, unreadable or truncated at byte {end}")
        for at in range(0, length, BLOCK_BYTES):
            if crc32(memoryview(data)[at : at + BLOCK_BYTES]) != self._checksums[(begin + at) // BLOCK_BYTES]:
                raise self._corrupt(f"snapshot file {self._name} is corrupt in the block at byte {begin + at}")
        return data[offset - begin : offset - begin + count]

    def _corrupt(self, message: str) -> CorruptStore:
        # Store a separate exception, because the traceback of the raised one would keep the file data in memory.
        self.corruption = self.corruption or CorruptStore(message)
        return CorruptStore(message)
