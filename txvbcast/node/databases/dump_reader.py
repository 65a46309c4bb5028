"""Read a database's dump from a snapshot's files, without holding it in memory."""

from collections.abc import AsyncIterator, Callable
from typing import Final

import msgspec
from twisted.internet.defer import Deferred
from zope.interface import implementer

from txvbcast.interfaces import ISnapshotReader
from txvbcast.node.formats.snapshot_format import Delta, Loaded, PackedRows

_decode_chunk: Final = msgspec.msgpack.Decoder(tuple[bytes]).decode


@implementer(ISnapshotReader)
class DumpReader:
    """Reads the latest dump of resource manager ``name`` in the snapshot ``loaded``, whose files must stay on disk.

    :param frames: reads the frames of a delta, except those of the named parts.
    """

    def __init__(
        self, frames: Callable[[Delta, set[str]], AsyncIterator[PackedRows]], loaded: Loaded, name: str
    ) -> None:
        self._frames = frames
        self._name = name
        self._delta = next(delta for delta in reversed(loaded.deltas) if name in delta.header.whole)
        self.rewind()

    def read(self) -> Deferred[bytes]:
        """Return the next chunk, or empty bytes at the end."""
        return Deferred.fromCoroutine(self._next())

    def rewind(self) -> None:
        """Start again with the first chunk."""
        self._chunks = self._all_chunks()
        self._error: Exception | None = None

    async def _next(self) -> bytes:
        chunks = self._chunks
        if self._error is not None:  # the iterator has ended, which must not look like the end of the dump
            raise self._error
        try:
            return await anext(chunks, b"")
        except Exception as error:
            if chunks is self._chunks:
                self._error = error
            raise

    async def _all_chunks(self) -> AsyncIterator[bytes]:
        others = {each.part for each in self._delta.frame_ranges} - {self._name}
        async for frame in self._frames(self._delta, others):
            for row in frame.rows.values():
                yield _decode_chunk(row)[0]
