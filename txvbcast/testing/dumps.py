"""Hold the dump of a streaming resource manager in memory, so that it can be read without waiting."""

import io
import itertools
from collections.abc import Iterator
from typing import Any, Final

from twisted.internet.defer import Deferred, succeed
from zope.interface import implementer

from txvbcast.interfaces import ISnapshotReader, ISnapshotView, IStreamingResourceManager

#: The sizes of the chunks that a manager restores from. The first ones split whatever the dump begins with.
_FIRST_CHUNK_BYTES: Final = (1, 2, 5, 13, 34)
_CHUNK_BYTES: Final = 65521


@implementer(ISnapshotView)
class MemoryView:
    """A view of a dump that has already been read."""

    def __init__(self, dump: bytes) -> None:
        self._file = io.BytesIO(dump)

    def read(self) -> bytes:
        """Return the next chunk."""
        return self._file.read(_CHUNK_BYTES)

    def close(self) -> None:
        """Do nothing, because the manager's own view is closed already."""


@implementer(ISnapshotReader)
class MemoryReader:
    """Reads a dump in other chunks than it was written in, as a node may."""

    def __init__(self, dump: bytes) -> None:
        self._file = io.BytesIO(dump)
        self._sizes: Iterator[int] = itertools.chain(_FIRST_CHUNK_BYTES, itertools.repeat(_CHUNK_BYTES))

    def read(self) -> Deferred[bytes]:
        """Return the next chunk."""
        return succeed(self._file.read(next(self._sizes)))

    def rewind(self) -> None:
        """Start again with the first byte."""
        self._file.seek(0)


def snapshot_method(manager: object) -> str:
    """Name the method with which a manager's snapshot begins, for a message."""
    return "open_snapshot() or its view" if IStreamingResourceManager.providedBy(manager) else "snapshot()"


def take_snapshot(manager: Any) -> Any:
    """Return the snapshot or the whole dump of a manager whose calls are synchronous."""
    if not IStreamingResourceManager.providedBy(manager):
        return manager.snapshot()
    view: Any = manager.open_snapshot()
    try:
        return b"".join(iter(view.read, b""))
    finally:
        view.close()


def restore_snapshot(manager: Any, state: bytes, seq: int) -> None:
    """Pass a result of :func:`take_snapshot` to a manager whose calls are synchronous."""
    if IStreamingResourceManager.providedBy(manager):
        manager.restore_stream(MemoryReader(state), seq)
    else:
        manager.restore(state, seq)
