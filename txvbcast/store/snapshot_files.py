"""The files that hold the state on disk, in a directory of their own beside the log.

Which of them count is said in the database, in one transaction: a file that it does not name is not finished, or needed
no longer.  A thread writes and reads them, so that neither the reactor nor a transaction waits for that.
"""

from __future__ import annotations

import errno
import os
import queue
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from txvbcast.errors import CorruptStore, StoreError
from txvbcast.node.snapshot_storage import StoredSnapshot
from txvbcast.runtime.threads import start_thread
from txvbcast.store import direct_io
from txvbcast.store.base import Answer
from txvbcast.store.database import explain, refusals
from txvbcast.store.deleter import others
from txvbcast.store.directory import sync_directory

#: Of the data directory.
DIRECTORY_NAME = "states"
#: How much is read at once at start.
_PIECE_BYTES = 1 << 20
#: One file of such a size that is needed no longer is written over by the next large run: to free its space and to take
#: other space keeps a disk busy, and commits wait.  None is kept while a large run is written: that leaves one over.
SPARE_BYTES = range(1 << 20, 64 << 20)
#: Errors of a read which mean that the data is gone.
_DATA_LOST = frozenset({errno.ENOENT, errno.EIO, errno.EBADMSG})


class SnapshotFiles:
    """Does what it is asked for one after the other.

    :param directory: where they are; made when it is needed.
    :param delete: is given each that is needed no longer.
    :param answer, fail: told, in another thread, that something is done, or why nothing can be.
    """

    def __init__(
        self,
        directory: Path,
        delete: Callable[[Path], object],
        answer: Callable[[list[Answer]], object],
        fail: Callable[[Exception], object],
    ) -> None:
        self._directory = directory
        self._delete = delete
        self._answer = answer
        self._fail = fail
        self._spare: Path | None = None
        self._growing: set[str] = set()
        self._writer = direct_io.Writer()
        self._asked: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="txvbcast-states", daemon=True)
        start_thread(self._thread)

    def write(
        self, name: str, offset: int, data: bytes | bytearray, done: Callable[[], None], ends: bool = True
    ) -> None:
        """Write ``data`` at ``offset``; what comes at 0 begins the file anew.  ``done`` once it is durable.

        :param ends: False: more is to follow, and until then anything may stand behind ``data``.
        """
        self._asked.put(partial(self._write, name, offset, data, done, ends))

    def read(self, name: str, offset: int, count: int, done: Callable[[bytes], None]) -> None:
        """Read up to ``count`` bytes; none if the file is missing or the disk cannot read them."""
        self._asked.put(partial(self._read, name, offset, count, done))

    def keep(self, names: Collection[str]) -> None:
        """Give up all files but these."""
        self._asked.put(partial(self._keep, frozenset(names)))

    def stop(self) -> None:
        """Wait until everything is done."""
        self._asked.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (act := self._asked.get()) is not None:
            try:
                act()
            except OSError as error:
                self._fail(explain(self._directory, error))

    def _keep(self, names: Collection[str]) -> None:
        self._growing.intersection_update(names)
        for path in others(self._directory, names):
            if self._spare is None and not self._growing and _may_be_spare(path):
                self._spare = path
            elif path != self._spare:
                self._delete(path)

    def _write(self, name: str, offset: int, data: bytes | bytearray, done: Callable[[], None], ends: bool) -> None:
        path = self._directory / name
        if not offset:
            self._begin(path, is_large=not ends)
        if ends:
            self._growing.discard(name)
        else:
            self._growing.add(name)
        descriptor = os.open(path, os.O_WRONLY | os.O_CLOEXEC | (0 if offset else os.O_CREAT), 0o600)
        try:
            self._writer.write(descriptor, data, offset)
            if ends and os.fstat(descriptor).st_size > offset + len(data):
                os.ftruncate(descriptor, offset + len(data))
            os.fdatasync(descriptor)
        finally:
            os.close(descriptor)
        if not offset:
            sync_directory(self._directory)
        self._answer([done])

    def _begin(self, path: Path, is_large: bool) -> None:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        sync_directory(self._directory.parent)
        if self._spare is not None and (is_large or self._spare == path):
            spare, self._spare = self._spare, None
            if _may_be_spare(spare):  # by now, too
                spare.rename(path)
            else:
                self._delete(spare)

    def _read(self, name: str, offset: int, count: int, done: Callable[[bytes], None]) -> None:
        self._answer([partial(done, _read_part(self._directory / name, offset, count))])


def _read_part(path: Path, offset: int, count: int) -> bytes:
    """Read up to ``count`` bytes.  Lost data gives none, which the caller's checksums report as corruption."""
    try:
        with open(path, "rb", buffering=0) as file:
            return os.pread(file.fileno(), count, offset)
    except OSError as error:
        if error.errno in _DATA_LOST:
            return b""
        raise


def _may_be_spare(path: Path) -> bool:
    """Whether it is worth keeping, and no copy of the directory shares it."""
    with suppress(FileNotFoundError):
        found = path.lstat()
        return found.st_size in SPARE_BYTES and found.st_nlink == 1
    return False


def read_all(directory: Path, names: Collection[str]) -> Iterator[tuple[str, Iterator[bytes]]]:
    """The files of these names, each with what it holds in pieces.

    :raises StoreError: one cannot be read.
    """
    return ((name, _pieces(directory / name)) for name in names)


def read_verified(directory: Path, snapshot: StoredSnapshot, chunk_bytes: int) -> Iterator[bytes]:
    """Read a snapshot of a running node in chunks, and verify each.

    :raises CorruptStore: a chunk differs from what was written.
    :raises StoreError: a file cannot be read for another reason.
    """
    offset = 0
    while offset < snapshot.size:
        name, begin, left = snapshot.find(offset)
        checksums, count = snapshot.checksums[name], min(left, chunk_bytes)
        with refusals(directory / name):
            data = _read_part(directory / name, *checksums.blocks(begin, count))
        yield checksums.verified(begin, count, data)
        offset += count


def _pieces(path: Path) -> Iterator[bytes]:
    try:
        with open(path, "rb") as file:
            while piece := file.read(_PIECE_BYTES):
                yield piece
    except OSError as error:
        kind = CorruptStore if error.errno == errno.ENOENT else StoreError
        raise kind(f"{path}: {error.strerror}") from error
