"""The snapshot files, which are kept in a subdirectory of the data directory.

The database lists the current files, and changes that list atomically. An unlisted file is either unfinished or
obsolete. A dedicated thread reads and writes the files, so that neither the reactor nor a transaction waits for them.

The node deletes or reuses unlisted files. It writes its own snapshots in 256 KiB blocks, bypassing the page cache if
the file system allows it.

A received file can hold several deltas, some of which the node may later merge into a new file. The merged deltas
always extend to the end of the received file, so the part that remains in use is a prefix of that file.
"""

import errno
import os
import queue
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

from txvbcast.errors import CorruptStore, StoreError
from txvbcast.node.snapshots.free_space import FreeSpace
from txvbcast.node.snapshots.snapshot_storage import StoredSnapshot
from txvbcast.runtime.files import sync_directory
from txvbcast.runtime.paths import is_dir
from txvbcast.runtime.threads import start_thread
from txvbcast.store import direct_io
from txvbcast.store.base import Completion
from txvbcast.store.database import explain, store_errors
from txvbcast.store.deleter import files_except
from txvbcast.store.space import Space

#: The subdirectory of the data directory that holds the snapshot files.
DIRECTORY_NAME = "states"
#: The size of each read when a snapshot is loaded at startup.
_CHUNK_BYTES = 1 << 20
#: One obsolete file in this size range is kept as a spare for the next large delta snapshot to overwrite, because
#: freeing and allocating space keeps the disk busy and delays commits. No spare is kept while a large delta is being
#: written, because finishing that delta will make another file obsolete.
SPARE_BYTES = range(1 << 20, 64 << 20)
#: The errno values of a failed read that mean that the data is permanently lost.
_DATA_LOST = frozenset({errno.ENOENT, errno.EIO, errno.EBADMSG})


class SnapshotFiles:
    """Reads, writes and deletes snapshot files in a dedicated thread, in the order of the requests.

    :param directory: the directory of the files, which is created when needed.
    :param delete: called with each file that is no longer needed.
    :param deliver: called in that thread with the callback of each completed operation.
    :param fail: called in that thread with an error that fails the store.
    :param pending_bytes: returns the space that ``delete`` has yet to free.
    """

    def __init__(
        self,
        directory: Path,
        delete: Callable[[Path], object],
        deliver: Callable[[list[Completion]], object],
        fail: Callable[[Exception], object],
        pending_bytes: Callable[[], int] = lambda: 0,
    ) -> None:
        self._pending_bytes = pending_bytes
        self._directory = directory
        self._delete = delete
        self._deliver = deliver
        self._fail = fail
        self._spare: Path | None = None
        self._growing: set[str] = set()
        self._unlisted: set[str] = set()  # written by this object, and in no transaction of the database
        self._writer = direct_io.Writer()
        self._requests: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="txvbcast-states", daemon=True)
        start_thread(self._thread)

    def write(
        self,
        name: str,
        offset: int,
        data: bytes | bytearray,
        done: Callable[[], None],
        ends: bool = True,
        syncs: bool = True,
    ) -> None:
        """Write ``data`` at ``offset``, and call ``done`` once it is durable. A write at offset 0 starts a new file.

        :param ends: whether this is the file's last write. Until then, stale bytes may follow ``data``.
        :param syncs: if False, the data is only durable after a later write to the file that syncs.
        """
        self._requests.put(partial(self._write, name, offset, data, done, ends, syncs))

    def read(self, name: str, offset: int, count: int, done: Callable[[bytes], None]) -> None:
        """Read up to ``count`` bytes, and pass them to ``done``. A missing or unreadable file gives empty bytes."""
        self._requests.put(partial(self._read, name, offset, count, done))

    def keep(self, names: Collection[str]) -> None:
        """Delete or recycle all files that are not in ``names``."""
        self._requests.put(partial(self._keep, frozenset(names)))

    def discard(self, name: str) -> None:
        """Delete a file that will never be finished, or is obsolete."""
        self._requests.put(partial(self._discard, name))

    def measure(self, done: Callable[[FreeSpace], None]) -> None:
        """Measure the disk's free space, and pass it to ``done``."""
        self._requests.put(partial(self._measure, done))

    def mark_listed(self, names: Collection[str]) -> None:
        """Protect files from :meth:`discard_unlisted`.

        Call this before the transaction that lists them, because even a failed transaction may have reached the disk.
        """
        self._requests.put(partial(self._unlisted.difference_update, names))

    def discard_unlisted(self) -> None:
        """Delete the spare file, and every file that was written but not marked as listed."""
        self._requests.put(self._discard_unlisted)

    def stop(self) -> None:
        """Finish all queued operations, and stop the thread."""
        self._requests.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (operation := self._requests.get()) is not None:
            try:
                operation()
            except OSError as error:
                self._fail(explain(self._directory, error))

    def _measure(self, done: Callable[[FreeSpace], None]) -> None:
        space = Space.at(self._directory if is_dir(self._directory) else self._directory.parent)
        spare_bytes = self._spare.stat().st_size if self._spare and _may_be_spare(self._spare) else 0
        self._deliver([partial(done, FreeSpace(space.free, space.reserve, spare_bytes + self._pending_bytes()))])

    def _discard(self, name: str) -> None:
        self._growing.discard(name)
        self._unlisted.discard(name)
        self._delete(self._directory / name)

    def _discard_unlisted(self) -> None:
        if self._spare is not None:
            self._unlisted.add(self._spare.name)
            self._spare = None
        for name in tuple(self._unlisted):
            with suppress(OSError):  # the disk may have failed; the next start tries again
                self._discard(name)

    def _keep(self, names: Collection[str]) -> None:
        self._unlisted.intersection_update(names)
        self._growing.intersection_update(names)
        for path in files_except(self._directory, names):
            if self._spare is None and not self._growing and _may_be_spare(path):
                self._spare = path
            elif path != self._spare:
                self._delete(path)

    def _write(
        self, name: str, offset: int, data: bytes | bytearray, done: Callable[[], None], ends: bool, syncs: bool
    ) -> None:
        path = self._directory / name
        if not offset:
            self._unlisted.add(name)
            self._begin(path, is_large=not ends)
        if ends:
            self._growing.discard(name)
        else:
            self._growing.add(name)
        descriptor = os.open(path, os.O_WRONLY | os.O_CLOEXEC | (0 if offset else os.O_CREAT), 0o600)
        try:
            write = self._writer.write if syncs else _write_cached
            write(descriptor, data, offset)
            if ends and os.fstat(descriptor).st_size > offset + len(data):
                os.ftruncate(descriptor, offset + len(data))
            if syncs:
                os.fdatasync(descriptor)
        finally:
            os.close(descriptor)
        if not offset:
            sync_directory(self._directory)
        self._deliver([done])

    def _begin(self, path: Path, is_large: bool) -> None:
        self._directory.mkdir(mode=0o700, exist_ok=True)
        sync_directory(self._directory.parent)
        if self._spare is not None and (is_large or self._spare == path):
            spare, self._spare = self._spare, None
            if _may_be_spare(spare):  # it may have been hard-linked since
                spare.rename(path)
            else:
                self._delete(spare)

    def _read(self, name: str, offset: int, count: int, done: Callable[[bytes], None]) -> None:
        self._deliver([partial(done, _read_part(self._directory / name, offset, count))])


def _write_cached(descriptor: int, data: bytes | bytearray, offset: int) -> None:
    """Write to the page cache, without waiting for the disk."""
    rest = memoryview(data)
    while rest:
        written = os.pwrite(descriptor, rest, offset)
        rest, offset = rest[written:], offset + written


def _read_part(path: Path, offset: int, count: int) -> bytes:
    """Read up to ``count`` bytes.

    If the data is missing or unreadable, return empty bytes, so that the caller's checksum verification fails.
    """
    try:
        with open(path, "rb", buffering=0) as file:
            return os.pread(file.fileno(), count, offset)
    except OSError as error:
        if error.errno in _DATA_LOST:
            return b""
        raise


def _may_be_spare(path: Path) -> bool:
    """Return whether a file can be recycled: it is worth reusing, and has no other hard links."""
    with suppress(FileNotFoundError):
        found = path.lstat()
        return found.st_size in SPARE_BYTES and found.st_nlink == 1
    return False


def read_all(directory: Path, names: Collection[str]) -> Iterator[tuple[str, Iterator[bytes]]]:
    """Yield the name and the chunks of each file in ``names``.

    :raises StoreError: a file cannot be read.
    """
    return ((name, _chunks(directory / name)) for name in names)


def read_verified(directory: Path, snapshot: StoredSnapshot, chunk_bytes: int) -> Iterator[bytes]:
    """Read a snapshot of a running node in chunks, and verify each.

    :raises CorruptStore: a chunk differs from what was written.
    :raises StoreError: a file cannot be read for another reason.
    """
    offset = 0
    while offset < snapshot.size:
        name, begin, left = snapshot.find(offset)
        checksums, count = snapshot.checksums[name], min(left, chunk_bytes)
        with store_errors(directory / name):
            data = _read_part(directory / name, *checksums.blocks(begin, count))
        yield checksums.verified(begin, count, data)
        offset += count


def _chunks(path: Path) -> Iterator[bytes]:
    try:
        with open(path, "rb") as file:
            while chunk := file.read(_CHUNK_BYTES):
                yield chunk
    except OSError as error:
        kind = CorruptStore if error.errno == errno.ENOENT else StoreError
        raise kind(f"{path}: {error.strerror}") from error
